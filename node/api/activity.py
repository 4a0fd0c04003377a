"""Records when the node last served a registry client, so that a drain can wait until the clients have moved away."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from starlette.types import ASGIApp

from node.http.connection import FastPath
from node.http.cycle import RequestCycle
from node.http.head import RequestHead
from node.http.request import Receive, Scope, Send
from node.http.writer import SocketWriter
from node.telemetry.waits import waiters

TOUCH_SECONDS = 0.5


class ClientActivity:
    """A wrapper of the registry's application and fast path, which keeps touching `file` while they serve clients.

    All gateways use the same file. Only paths below /v2/ count. /v2/ itself does not, because many probes request it.
    """

    def __init__(self, app: ASGIApp, fast_path: FastPath, file: Path) -> None:
        self._app = app
        self._fast_path = fast_path
        self._file = file
        self._in_flight = 0
        self._is_fresh = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the application."""
        is_client = _is_client_path(scope.get("path", ""))
        if is_client and not self._is_fresh:
            self._touch()
        self._in_flight += is_client
        try:
            await self._app(scope, receive, send)
        finally:
            self._in_flight -= is_client

    def try_respond(
        self, method: bytes, head: RequestHead, writer: SocketWriter, client: str, date_line: bytes
    ) -> bool:
        """Pass a request to the fast path."""
        is_served = self._fast_path.try_respond(method, head, writer, client, date_line)
        if is_served and not self._is_fresh and _is_client_path(head.url.partition(b"?")[0].decode("latin-1")):
            self._touch()
        return is_served

    def try_hold(self, cycle: RequestCycle) -> bool:
        """Offer a request to the fast path."""
        is_held = self._fast_path.try_hold(cycle)
        if is_held and not self._is_fresh:
            self._touch()
        return is_held

    def _touch(self) -> None:
        with suppress(OSError):
            self._file.touch()
        self._is_fresh = True
        asyncio.get_running_loop().call_later(TOUCH_SECONDS, self._expire)

    def _expire(self) -> None:
        self._is_fresh = False
        if self._in_flight or waiters.total():
            self._touch()


def _is_client_path(path: str) -> bool:
    return path.startswith("/v2/") and path != "/v2/"
