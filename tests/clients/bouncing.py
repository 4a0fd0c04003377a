"""A proxy that sends each request to a different region than the previous one, as DNS might in the worst case.

`python -m tests.clients.bouncing [HOST:PORT ...]` prints the proxy's address and runs until Ctrl-C. It forwards to the
regions at the given addresses, or starts three regions if none are given. `MERIDIAN_TEST_REGISTRY=HOST:PORT pytest
tests/clients` then runs every client through the proxy. To test across an emulated WAN, pass the addresses that
`meridian lab up` prints.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from chaos.harness.ports import free_ports
from tests.clients.security import TLS_HOST, Certificate
from tests.support.regions import isolated_regions

HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "te", "trailer", "upgrade", "expect", "host"}
CHUNK_BYTES = 256 * 1024


@dataclass
class ProxyStats:
    """The proxy's address, the number of requests sent to each region, and the 5xx responses received."""

    address: str
    requests: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)


class _Proxy:
    def __init__(self, regions: Sequence[str], stats: ProxyStats, seed: int, certificate: Certificate | None) -> None:
        self._certificate = certificate
        self._regions = regions
        self._stats = stats
        self._rng = Random(seed)
        self._last = ""

    async def serve(self, started: threading.Event, stop: asyncio.Event) -> None:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=5, sock_read=120)
        tls = self._certificate
        connector = aiohttp.TCPConnector(limit=0, ssl=tls.client_context() if tls else True)
        skipped = ("User-Agent", "Accept", "Accept-Encoding", "Content-Type")
        async with aiohttp.ClientSession(
            timeout=timeout, connector=connector, auto_decompress=False, skip_auto_headers=skipped, trust_env=False
        ) as self._session:
            runner = web.ServerRunner(web.Server(self._forward), access_log=None)
            await runner.setup()
            port = self._stats.address.rpartition(":")[2]
            await web.TCPSite(runner, "127.0.0.1", int(port), ssl_context=tls.server_context() if tls else None).start()
            started.set()
            await stop.wait()
            await runner.cleanup()

    def _next_region(self) -> str:
        self._last = self._rng.choice([region for region in self._regions if region != self._last])
        self._stats.requests[self._last] += 1
        return self._last

    async def _forward(self, request: web.BaseRequest) -> web.StreamResponse:
        region = self._next_region()
        headers = CIMultiDict(
            (name, value) for name, value in request.headers.items() if name.lower() not in HOP_BY_HOP
        )
        headers["Host"] = self._stats.address
        body = request.content.iter_chunked(CHUNK_BYTES) if request.body_exists else None
        url = URL(f"{request.scheme}://{region}{request.raw_path}", encoded=True)
        async with self._session.request(
            request.method, url, headers=headers, data=body, allow_redirects=False
        ) as upstream:
            if upstream.status >= 500:
                self._stats.failures.append(f"{request.method} {request.raw_path} at {region}: {upstream.status}")
            response = web.StreamResponse(status=upstream.status, reason=upstream.reason)
            for name, value in upstream.headers.items():
                if name.lower() not in HOP_BY_HOP:
                    response.headers.add(name, value)
            await response.prepare(request)
            if request.method != "HEAD":
                async for chunk in upstream.content.iter_chunked(CHUNK_BYTES):
                    await response.write(chunk)
            await response.write_eof()
            return response


@contextmanager
def region_switching_proxy(
    regions: Sequence[str], *, seed: int = 1, certificate: Certificate | None = None
) -> Iterator[ProxyStats]:
    """Run the proxy in a background thread, in front of the regions at these host:port addresses.

    With `certificate`, both the proxy and the regions use TLS.
    """
    stats = ProxyStats(f"{TLS_HOST if certificate else '127.0.0.1'}:{free_ports(1)[0]}")
    started = threading.Event()
    loop = asyncio.new_event_loop()
    stop = asyncio.Event()
    proxy = _Proxy(regions, stats, seed, certificate)
    thread = threading.Thread(target=loop.run_until_complete, args=(proxy.serve(started, stop),), daemon=True)
    thread.start()
    try:
        assert started.wait(60)
        yield stats
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(30)
        loop.close()


@contextmanager
def three_regions_behind_proxy(directory: Path) -> Iterator[ProxyStats]:
    """Start three regions in `directory` and run the proxy in front of them."""
    with (
        isolated_regions(directory) as regions,
        region_switching_proxy([region.address for region in regions.nodes]) as stats,
    ):
        yield stats


def main() -> None:
    """Run the proxy until Ctrl-C or SIGTERM, then print its statistics."""
    with ExitStack() as stack:
        if addresses := sys.argv[1:]:
            stats = stack.enter_context(region_switching_proxy(addresses))
        else:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="meridian-"))
            stats = stack.enter_context(three_regions_behind_proxy(Path(directory)))
        print(stats.address, flush=True)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            threading.Event().wait()
        except KeyboardInterrupt:
            print(dict(stats.requests), *stats.failures, sep="\n")


if __name__ == "__main__":
    main()
