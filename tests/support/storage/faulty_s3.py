"""A proxy for an S3 server that injects faults: throttling, dropped connections and clock skew."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import formatdate
from io import BytesIO
from threading import Thread

from aiohttp import ClientSession, web

from consensus.system import clock

SLOW_DOWN_BODY = b"<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>"

DELETE_DENIED_BODY = """<DeleteResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">
<Error><Key>some</Key><Code>AccessDenied</Code><Message>Access Denied</Message></Error></DeleteResult>"""


class FaultyS3Proxy:
    """A fault-injecting proxy, which listens at `endpoint`.

    The next `busy_requests` requests get a 503 response. While `is_down` is set, all connections are dropped. PUT
    requests whose path contains `drop_path` are dropped too. While `denies_deletes` is set, batch deletes fail.
    Each request waits for `delay_seconds`. Response dates are `ahead_seconds` in the future.

    `sent_bytes` counts the bytes of request bodies, and `dropped_requests` counts the dropped requests. `ranges` has
    the path and the Range header of each request that has one. `listed_prefixes` has the prefix of each listing of
    more than one key.
    """

    def __init__(self, server: str) -> None:
        self.busy_requests = 0
        self.is_down = False
        self.denies_deletes = False
        self.ahead_seconds = 0
        self.delay_seconds = 0.0
        self.endpoint = ""
        self.drop_path = ""
        self.sent_bytes = 0
        self.dropped_requests = 0
        self.ranges: list[tuple[str, str]] = []
        self.listed_prefixes: list[str] = []
        self._server = server

    async def forward(self, request: web.Request) -> web.StreamResponse:
        if self.is_down or (request.method == "PUT" and self.drop_path and self.drop_path in request.path):
            self.dropped_requests += 1
            assert request.transport
            request.transport.abort()
            return web.Response()
        content = await request.read()
        await asyncio.sleep(self.delay_seconds)
        self.sent_bytes += len(content)
        if "Range" in request.headers:
            self.ranges.append((request.path, request.headers["Range"]))
        is_first_page = "list-type" in request.query and "continuation-token" not in request.query
        if is_first_page and request.query.get("max-keys") != "1":
            self.listed_prefixes.append(request.query.get("prefix", ""))
        if self.busy_requests:
            self.busy_requests -= 1
            return web.Response(status=503, body=SLOW_DOWN_BODY, content_type="application/xml")
        if self.denies_deletes and request.method == "POST" and "delete" in request.query:
            return web.Response(text=DELETE_DENIED_BODY, content_type="application/xml")  # Status 200, as S3 does.
        async with (
            ClientSession(auto_decompress=False) as session,
            session.request(
                request.method,
                f"{self._server}{request.raw_path}",
                headers=request.headers,  # Includes the Host header, which is signed.
                data=BytesIO(content),
                skip_auto_headers=("Content-Type",),  # Azure signs this header too.
            ) as response,
        ):
            headers = {name: value for name, value in response.headers.items() if name != "Transfer-Encoding"}
            headers["Date"] = formatdate(clock.wall_ms() / 1000 + self.ahead_seconds, usegmt=True)
            if request.method == "HEAD":
                return web.Response(status=response.status, headers=headers)
            headers.pop("Content-Length", None)
            return web.Response(status=response.status, headers=headers, body=await response.read())


@contextmanager
def faulty_s3_proxy(server: str) -> Iterator[FaultyS3Proxy]:
    """Run a proxy for `server` in its own thread."""
    proxy, loop = FaultyS3Proxy(server), asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def start() -> web.AppRunner:
        application = web.Application(client_max_size=1 << 30)
        application.router.add_route("*", "/{path:.*}", proxy.forward)
        runner = web.AppRunner(application, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        proxy.endpoint = f"http://127.0.0.1:{runner.addresses[0][1]}"
        return runner

    runner = asyncio.run_coroutine_threadsafe(start(), loop).result()
    try:
        yield proxy
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
