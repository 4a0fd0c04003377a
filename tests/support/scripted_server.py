"""An HTTP server that replays scripted responses, for tests of commands."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from click.testing import CliRunner, Result

from node.cli.main import cli


class ScriptedServer(HTTPServer):
    """A server that sends `responses` in order, closes the connection after each, and records the requests."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.responses: list[str] = []
        self.requests: list[_Handler] = []

    def add(self, body: object, status: int = 200, header: str = "X: 1") -> None:
        text = body if isinstance(body, str) else json.dumps(body)
        self.responses.append(f"HTTP/1.0 {status} Reason\r\n{header}\r\n\r\n{text}")

    def run(self, arguments: str, stdin: str = "") -> Result:
        return CliRunner().invoke(cli, [*arguments.split(), "--server", self.address], stdin, catch_exceptions=False)


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedServer

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append(self)
        self.wfile.write(self.server.responses.pop(0).encode())

    do_POST = do_GET


@pytest.fixture
def server() -> Iterator[ScriptedServer]:
    with ScriptedServer() as scripted:
        thread = threading.Thread(target=scripted.serve_forever, args=(0.005,))
        thread.start()
        yield scripted
        scripted.shutdown()
        thread.join()


def error(message: str) -> object:
    return {"errors": [{"code": "ANY", "message": message}]}
