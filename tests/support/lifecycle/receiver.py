"""A real HTTP server on the loopback interface that records the webhook requests it receives."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


class ReceivedRequest(NamedTuple):
    """A request, the client port of its connection, and the status with which it was answered."""

    headers: dict[str, str]
    body: bytes
    port: int
    status: int
    path: str

    @property
    def event(self) -> dict[str, Any]:
        return dict(json.loads(self.body))


class WebhookReceiver(ThreadingHTTPServer):
    """A receiver that answers with `status` once `gate` is set. `observe` is called with each event first."""

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hook"
        self.requests: list[ReceivedRequest] = []
        self.status, self.location, self.has_endless_body = 204, "", False
        self.response_headers: dict[str, str] = {}
        self.observe: Callable[[dict[str, Any]], object] = lambda _: None
        self.gate = threading.Event()
        self.gate.set()

    def accepted(self) -> list[dict[str, Any]]:
        """Return the events that were answered with a 2xx status, including repeated ones."""
        return [each.event for each in list(self.requests) if each.status // 100 == 2]

    def subjects(self) -> list[str]:
        return [each["subject"] for each in self.accepted()]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: WebhookReceiver

    def handle(self) -> None:
        with suppress(ConnectionError, json.JSONDecodeError):  # The sender may be killed at any point.
            super().handle()

    def do_POST(self) -> None:
        body, status = self.rfile.read(int(self.headers["content-length"])), self.server.status
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.observe(json.loads(body))
        self.server.requests.append(ReceivedRequest(headers, body, self.client_address[1], status, self.path))
        self.server.gate.wait()
        self.send_response(status)
        self.send_header("location", self.server.location)
        for name, value in self.server.response_headers.items():
            self.send_header(name, value)
        self.send_header("content-length", str(1 << 50 if self.server.has_endless_body else 0))
        self.end_headers()
        while self.server.has_endless_body:
            self.wfile.write(bytes(4096))

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def running_receiver(port: int = 0) -> Iterator[WebhookReceiver]:
    """Serve in a thread for the duration of the block."""
    with WebhookReceiver(port) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.gate.set()
            server.shutdown()
