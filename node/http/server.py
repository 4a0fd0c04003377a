"""An HTTP server on an inherited listening socket, with resource limits, TLS and graceful shutdown."""

from __future__ import annotations

import asyncio
import logging
import math
import ssl
import struct
from collections.abc import Callable, Mapping
from email.utils import formatdate
from functools import partial
from socket import AF_INET, AF_INET6, IPPROTO_TCP, TCP_INFO, TCP_NODELAY, socket
from typing import Any

from consensus.system import clock
from consensus.system.ticks import seconds_to_tick
from node.config.addresses import client_key
from node.config.schema import HttpConfig, LimitsConfig
from node.http.backlog import InputBacklog
from node.http.batch import Batch
from node.http.connection import FastPath, HttpConnection
from node.http.cycle import RequestCycle
from node.http.forwarded import TrustedProxies
from node.http.proxy_protocol import read_proxy_header
from node.http.request import SEND_FILE, AsgiApp
from node.http.writer import SocketWriter
from node.runtime.fair_share import PerClientUsage

VerifyPeer = Callable[[Mapping[str, Any]], bool]

SPARE_CONNECTIONS = 512  # Allowed above the limit, to receive an error response or to finish a TLS handshake.
SPARE_CONNECTIONS_PER_CLIENT = 16  # Allowed above the per-client limit, to receive an error response.
# Above this total of unsent response data, stalled clients get the shorter timeout below.
MAX_UNSENT_BYTES = 128 * 1024 * 1024
OVERLOAD_STALL_SECONDS = 3.0
MAX_SWEEP_SECONDS = 1.0
IDLE_GRACE_SECONDS = 1.0  # While draining, a request may already be in transit on an idle connection.
DRAIN_SWEEP_SECONDS = 0.05
MAX_ANONYMOUS_CONNECTIONS = 64
MAX_ANONYMOUS_CONNECTIONS_PER_CLIENT = 8
ANONYMOUS_SECONDS = 30.0  # The lifetime of a connection to `anonymous_app`.
ACCEPT_BATCH_DIVISOR = 8  # Each wake-up accepts this fraction (1/n) of the queued connections.
ACCEPT_DELAY_SECONDS = 0.005  # After a longer round of the loop, it also accepts those that the others have left.

# struct tcp_info up to tcpi_unacked, which for a listening socket is the length of the accept queue.
_ACCEPT_QUEUE_LENGTH = struct.Struct("24xI")

log = logging.getLogger(__name__)


class HttpServer:
    """An HTTP/1.1 server for the ASGI application `app`. A single timer checks the timeouts of all connections."""

    def __init__(
        self,
        app: AsgiApp,
        limits: LimitsConfig,
        *,
        tls: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None,
        verify_peer: VerifyPeer | None = None,
        anonymous_app: AsgiApp | None = None,
        fast_path: FastPath | None = None,
        proxies: TrustedProxies | None = None,
    ) -> None:
        """Create a server.

        `verify_peer` receives the client certificate, in the format of `ssl.SSLSocket.getpeercert`, and returns whether
        to accept the connection. It is called again for open connections, about once a second. `anonymous_app` serves a
        few short connections without a client certificate instead. If `tls` is callable, each connection calls it.
        """
        self.app = app
        self.anonymous_app = anonymous_app
        self.verify_peer = verify_peer
        self.fast_path = fast_path
        self.proxies = proxies or TrustedProxies(HttpConfig())
        self.limits = limits
        self.scheme = "https" if tls else "http"
        self.extensions: Mapping[str, Any] = {SEND_FILE: {}}
        self.address: tuple[str, int] | None = None
        self.connections: set[HttpConnection] = set()
        self.held: set[HttpConnection] = set()  # They only wait for the fast path, so no timeout applies to them.
        self.cycles: set[RequestCycle] = set()
        self.draining_since: float | None = None
        self.date_line = b""
        self._tls = tls
        self._listener: socket | None = None
        self._accepting = False
        self._left_queued = 0  # By the last wake-up, at `_accepted_at`.
        self._accepted_at = 0.0
        self._opening: set[asyncio.Task[None]] = set()  # Connections being set up, including TLS handshakes.
        self._usage = PerClientUsage()  # Connections per client, including those being set up.
        self.backlog = InputBacklog()
        self.writes = Batch()  # The responses of the fast path.
        self.large_buffers: set[SocketWriter] = set()
        self._timer: asyncio.TimerHandle | None = None
        timeouts = (limits.header_seconds, limits.idle_seconds, limits.body_stall_seconds)
        self._sweep_seconds = min(MAX_SWEEP_SECONDS, min(timeouts) / 4)

    @property
    def draining(self) -> bool:
        """Whether the server is shutting down, so that every response closes its connection."""
        return self.draining_since is not None

    @property
    def _has_capacity(self) -> bool:
        """Whether another connection can be accepted.

        Handshakes may use every free slot, so a few hundred clients that send nothing cannot lock out the others.
        """
        return len(self._opening) + len(self.connections) < self.limits.connections + SPARE_CONNECTIONS

    async def start(self, listener: socket) -> None:
        """Start accepting connections. The server takes ownership of the socket.

        Raises:
            OSError: the socket is not usable.
        """
        name = listener.getsockname()
        self.address = (name[0], name[1]) if isinstance(name, tuple) else None
        listener.setblocking(False)
        self._listener = listener
        self._sweep()

    async def drain(self, seconds: float) -> bool:
        """Shut down gracefully, and return whether all connections ended within `seconds`.

        The server stops accepting and lets in-flight requests finish. It closes idle connections after a short grace
        period in which a request may still be received. Connections that remain after `seconds` are aborted.
        """
        loop = asyncio.get_running_loop()
        self.draining_since = loop.time()
        self.stop_accepting()
        if self._timer:
            self._timer.cancel()

        while (self.connections or self.cycles or self._opening) and loop.time() - self.draining_since < seconds:
            self._check_connections()
            await asyncio.sleep(DRAIN_SWEEP_SECONDS)
        clean = not (self.connections or self.cycles or self._opening)

        for task in list(self._opening):
            task.cancel()
        for cycle in list(self.cycles):
            cycle.cancel()
        for connection in list(self.connections):
            connection.abort()
        await asyncio.sleep(0)
        return clean

    def idle_seconds(self, now: float) -> float:
        """Return how long a connection may stay idle between two requests."""
        if self.draining_since is None:
            return self.limits.idle_seconds
        return 0.0 if now - self.draining_since > IDLE_GRACE_SECONDS else IDLE_GRACE_SECONDS

    def app_for(self, connection: HttpConnection) -> AsgiApp | None:
        """Return the application that serves a new connection, or None if the connection must be closed."""
        if self.anonymous_app and not connection.certificate:
            clients = [other.client_key for other in self.connections if not other.certificate]
            has_room = clients.count(connection.client_key) < MAX_ANONYMOUS_CONNECTIONS_PER_CLIENT
            return self.anonymous_app if has_room and len(clients) < MAX_ANONYMOUS_CONNECTIONS else None
        return self.app if not self.verify_peer or self.verify_peer(connection.certificate) else None

    def reserve(self, connection: HttpConnection, address: str) -> int:
        """Count the connection against the limit of the client at an IP address, and return the excess over it."""
        connection.client_key = client_key(address)
        return self._usage.add(connection.client_key) - self.limits.connections_per_client

    def release(self, connection: HttpConnection) -> None:
        """Stop counting the connection against its client's limit. Idempotent."""
        if connection.client_key:
            self._usage.subtract(connection.client_key)
            connection.client_key = ""

    def stop_accepting(self) -> None:
        """Leave new connections to the other processes that share the socket, and keep serving open ones.

        Idempotent.
        """
        self._stop_accepting()
        if self._listener:
            self._listener.close()
            self._listener = None

    # Each wake-up accepts only part of the queue. The gateways that share the socket wake up together, so each gets
    # some of the connections. The event loop's built-in server accepts the whole queue, which would put all of a busy
    # client's work on one gateway. Accepting one at a time is no better: a client queued behind a thousand others would
    # wait for a thousand iterations of a busy loop.

    def _start_accepting(self) -> None:
        if self._listener and not self._accepting:
            self._accepting = True
            asyncio.get_running_loop().add_reader(self._listener, self._accept_batch, self._listener)

    def _stop_accepting(self) -> None:
        if self._listener and self._accepting:
            self._accepting = False
            asyncio.get_running_loop().remove_reader(self._listener)

    def _accept_batch(self, listener: socket) -> None:
        queued = 0
        if self.address:
            tcp_info = listener.getsockopt(IPPROTO_TCP, TCP_INFO, _ACCEPT_QUEUE_LENGTH.size)
            (queued,) = _ACCEPT_QUEUE_LENGTH.unpack(tcp_info)

        now = asyncio.get_running_loop().time()
        overdue = min(queued, self._left_queued) if now - self._accepted_at > ACCEPT_DELAY_SECONDS else 0
        count = max(1, queued // ACCEPT_BATCH_DIVISOR, overdue)
        self._left_queued = queued - count
        self._accepted_at = now
        for _ in range(count):
            if self._accepting:
                self._accept(listener)

    def _accept(self, listener: socket) -> None:
        try:
            accepted, peer = listener.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError as error:
            log.warning("accept_failed", extra={"reason": str(error)})
            self._stop_accepting()  # The next sweep resumes accepting.
            return

        accepted.setblocking(False)
        connection = HttpConnection(self, asyncio.get_running_loop(), accepted)
        if isinstance(peer, tuple) and not self._take_slot(connection, (peer[0], peer[1])):
            accepted.close()
            return

        task = connection.loop.create_task(self._open(accepted, connection))
        self._opening.add(task)
        task.add_done_callback(partial(self._finish_opening, accepted))
        if not self._has_capacity:
            self._stop_accepting()

    def _finish_opening(self, accepted: socket, task: asyncio.Task[None]) -> None:
        self._opening.discard(task)
        if task.cancelled():  # The task may not even have started, so it cannot close the socket itself.
            accepted.close()

    def _take_slot(self, connection: HttpConnection, peer: tuple[str, int]) -> bool:
        """Count the connection against its client's limit, and return whether to open it.

        The limit prevents one client from using all slots. A few connections above it are opened just to send a 429.
        With TLS they are closed immediately, because sending the error would cost a handshake. A trusted proxy has no
        limit, because each of its requests counts against the client that sent it.
        """
        connection.peer = peer
        connection.is_proxy = self.proxies.includes(peer[0])
        if connection.is_proxy:
            connection.is_via_proxy = True
            return True

        excess = self.reserve(connection, peer[0])
        connection.is_over_limit = excess > 0
        if excess > (0 if self._tls else SPARE_CONNECTIONS_PER_CLIENT):
            self.release(connection)
            return False
        return True

    async def _open(self, accepted: socket, connection: HttpConnection) -> None:
        timeouts: dict[str, Any] = {}
        if self._tls:
            timeouts["ssl_handshake_timeout"] = self.limits.header_seconds
            # This timer would drop data that a slow client is still receiving. `SocketWriter.is_stalled` replaces it.
            timeouts["ssl_shutdown_timeout"] = math.inf
        try:
            if accepted.family in (AF_INET, AF_INET6):
                accepted.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
            if connection.is_proxy and self.proxies.use_proxy_protocol:
                await self._read_proxy_header(accepted, connection)
            tls = self._tls() if callable(self._tls) else self._tls
            await connection.loop.connect_accepted_socket(lambda: connection, accepted, ssl=tls, **timeouts)
        except (OSError, TimeoutError) as error:
            log.debug("connection_setup_failed", extra={"reason": str(error)})
            accepted.close()
            self.release(connection)

    async def _read_proxy_header(self, accepted: socket, connection: HttpConnection) -> None:
        """Attribute the connection to the client that its PROXY protocol header names, if it has such a header.

        Raises:
            OSError: the connection must be closed.
        """
        try:
            async with asyncio.timeout(self.limits.header_seconds):
                header = await read_proxy_header(accepted)
        except ValueError as error:
            client = connection.peer[0] if connection.peer else ""
            log.info("request_refused", extra={"reason": str(error), "client": client})
            raise ConnectionError(error) from error
        if header.size_bytes:
            connection.is_proxy = False  # The proxy relays the HTTP headers as an unknown client may have sent them.
        if header.client and not self._take_slot(connection, header.client):
            raise ConnectionError(f"{header.client[0]} has too many open connections")

    def _sweep(self) -> None:
        self._check_connections()
        if self._has_capacity:
            self._start_accepting()
        self._timer = asyncio.get_running_loop().call_later(seconds_to_tick(self._sweep_seconds), self._sweep)

    def _check_connections(self) -> None:
        self.date_line = b"date: %b" % formatdate(clock.wall_ms() // 1000, usegmt=True).encode()
        now = asyncio.get_running_loop().time()
        stall_seconds = self.limits.body_stall_seconds
        checked = self.connections - self.held
        if sum(connection.writer.unsent_bytes for connection in checked) > MAX_UNSENT_BYTES:
            stall_seconds = min(stall_seconds, OVERLOAD_STALL_SECONDS)
        for connection in checked:
            connection.check_timeouts(now, stall_seconds)
        if self.verify_peer:
            self._check_peers(self.verify_peer, now)

    def _check_peers(self, verify_peer: VerifyPeer, now: float) -> None:
        """Close the connections whose certificate is no longer accepted, and the anonymous ones that are too old."""
        verdicts: dict[str, bool] = {}
        for connection in list(self.connections):
            if not connection.certificate:
                is_accepted = now - connection.opened_at < ANONYMOUS_SECONDS
            elif (key := repr(connection.certificate)) in verdicts:
                is_accepted = verdicts[key]
            else:
                is_accepted = verdicts[key] = verify_peer(connection.certificate)
            if not is_accepted:
                connection.abort()
