"""Refuses connections while no gateway accepts them, so that clients do not wait in the listen backlog.

The supervisor keeps the listening sockets open across gateway restarts, so the kernel completes connections even when
no process will serve them. The response is a constant, and requests are not parsed.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket

GRACE_SECONDS = 1.5  # Connections queue for this long first, which hides an ordinary restart of a gateway.
LINGER_SECONDS = 5.0  # The time that a client has to send its request and to read the response.
MAX_CONNECTIONS = 128  # For each listener. Above this number, the oldest connection is closed.

_READ_BYTES = 256 * 1024
_BODY = (
    b'{"errors":[{"code":"UNAVAILABLE","message":"this node is starting, or its gateways cannot start. '
    b'Retry, or use another region. The log of the node has the reason."}]}'
)
_HEAD = (
    b"HTTP/1.1 503 Service Unavailable\r\n"
    b"content-type: application/json\r\n"
    b"content-length: %d\r\n"
    b"docker-distribution-api-version: registry/2.0\r\n"
    b"retry-after: 1\r\n"
    b"connection: close\r\n\r\n"
) % len(_BODY)


class Refuser:
    """Refuses the connections of one listening socket between `start` and `stop`.

    A client gets 503. If `is_tls` is set, its connection is closed instead.
    """

    def __init__(self, listener: socket.socket, *, is_tls: bool = False) -> None:
        self.is_tls = is_tls
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._grace: asyncio.TimerHandle | None = None
        self._connections: dict[socket.socket, asyncio.TimerHandle] = {}  # The oldest is first.
        listener.setblocking(False)

    def start(self) -> None:
        """Start refusing connections after GRACE_SECONDS. Idempotent."""
        if self._grace is None:
            self._grace = self._loop.call_later(GRACE_SECONDS, self._loop.add_reader, self._listener, self._accept)

    def stop(self) -> None:
        """Leave new connections to the gateways. Idempotent."""
        if self._grace is not None:
            self._grace.cancel()
            self._grace = None
            self._loop.remove_reader(self._listener)

    def close(self) -> None:
        """Stop, and close the accepted connections. The listening socket stays open."""
        self.stop()
        for connection in list(self._connections):
            self._close(connection)

    def _accept(self) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            self._close(next(iter(self._connections)))
        try:
            connection, _ = self._listener.accept()
        except OSError:  # The client has left, or a gateway was faster.
            return
        if self.is_tls:
            connection.close()
            return
        connection.setblocking(False)
        self._connections[connection] = self._loop.call_later(LINGER_SECONDS, self._close, connection)
        self._loop.add_reader(connection, self._respond, connection)

    def _respond(self, connection: socket.socket) -> None:
        """Respond once the request starts to arrive. Go's HTTP client discards a response that comes earlier."""
        if request := self._read(connection):
            with contextlib.suppress(OSError):
                connection.send(_HEAD if request.startswith(b"HEAD ") else _HEAD + _BODY)
                connection.shutdown(socket.SHUT_WR)
            # Closing a socket with unread input resets it, and the client could lose the response.
            self._loop.add_reader(connection, self._read, connection)

    def _read(self, connection: socket.socket) -> bytes:
        """Return the next input. At its end, close the connection and return no bytes."""
        with contextlib.suppress(OSError):
            if content := connection.recv(_READ_BYTES):
                return content
        self._close(connection)
        return b""

    def _close(self, connection: socket.socket) -> None:
        self._connections.pop(connection).cancel()
        self._loop.remove_reader(connection)
        connection.close()
