"""A proxy in front of a real registry, which records requests and injects faults."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from typing import Literal

from tests.support.distribution.servers import QuietHandler, serving

Fault = Literal["", "down", "hang", "401", "429", "500", "503", "corrupt", "pause", "break"]

_NOT_FORWARDED = ("connection", "transfer-encoding", "content-length", "server", "date")


@dataclass
class FaultyProxy:
    """The controls of a proxy. `fault` applies to the requests whose path contains `only`.

    "corrupt" changes the last byte of a body. "pause" sends half of a body and waits for `resume`, after which the
    fault may be another. "break" closes the connection halfway through a body, unless a range was requested.
    """

    address: str = ""
    fault: Fault = ""
    only: str = ""
    retry_after: str = "7"  # The header of the faults that are a status.
    requests: list[tuple[str, str, int]] = field(default_factory=list)  # The method, path and status of each response.
    unrecorded: set[object] = field(default_factory=set)  # The forwarded requests that are not in `requests` yet.
    resume: threading.Event = field(default_factory=threading.Event)

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    def count(self, method: str, text: str = "") -> int:
        """Return the number of successful requests whose path contains `text`."""
        return sum(used == method and text in path and status < 300 for used, path, status in self.requests)


@contextmanager
def faulty_proxy(target: str) -> Iterator[FaultyProxy]:
    """Forward requests to the registry at `host:port`. The proxy buffers each body."""
    proxy = FaultyProxy()

    class Handler(QuietHandler):
        def forward(self) -> None:
            fault, body = proxy.fault if proxy.only in self.path else "", self.read_body()
            if fault in ("down", "hang"):
                proxy.resume.wait(60 if fault == "hang" else 0)
                self.close_connection = True
            elif fault.isdigit():
                proxy.requests.append((self.command, self.path, int(fault)))
                self.respond(int(fault), b'{"errors":[{"message":"injected fault"}]}', Retry_After=proxy.retry_after)
            else:
                with closing(HTTPConnection(target, timeout=60)) as connection:
                    headers = {key: text for key, text in self.headers.items() if key.lower() not in _NOT_FORWARDED}
                    proxy.unrecorded.add(self)
                    try:
                        connection.request(self.command, self.path, body, headers)
                        self.relay(connection, fault)
                    finally:
                        proxy.unrecorded.discard(self)

        def relay(self, connection: HTTPConnection, fault: str) -> None:
            response = connection.getresponse()
            content = response.read()
            proxy.requests.append((self.command, self.path, response.status))
            proxy.unrecorded.discard(self)
            self.send_response(response.status)
            for name, value in response.getheaders():
                if name.lower() not in _NOT_FORWARDED:
                    self.send_header(name, value)
            self.send_header("Content-Length", response.headers["Content-Length"] or str(len(content)))
            self.end_headers()
            fault, half = fault if content and response.status == 200 else "", len(content) // 2
            self.wfile.write(content[:half])
            if fault == "break":
                self.close_connection = True
                return
            if fault == "pause":
                proxy.resume.wait(60)
                fault = proxy.fault
            self.wfile.write(content[half:-1] + bytes([content[-1] ^ 1]) if fault == "corrupt" else content[half:])

        do_GET = do_HEAD = do_PUT = do_POST = do_PATCH = do_DELETE = forward  # noqa: N815

    with serving(Handler) as proxy.address:
        try:
            yield proxy
        finally:
            proxy.resume.set()
