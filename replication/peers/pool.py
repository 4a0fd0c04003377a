"""The pool of idle connections to the other members."""

import asyncio
import socket
import struct
from collections import defaultdict
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from aiohttp import ClientConnectionError, ClientRequest, ClientTimeout, TCPConnector
from aiohttp.connector import Connection
from aiohttp.tracing import Trace
from yarl import URL

from consensus.system import clock
from consensus.system.tasks import TaskSet

MAX_HANDSHAKES = 8  # In progress at the same time, per member.
HANDSHAKE_SECONDS = 8.0  # For TCP and TLS together. A request stops waiting sooner.

_ROUND_TRIPS = struct.Struct("=68xI76xI")  # The fields tcpi_rtt and tcpi_min_rtt of Linux's struct tcp_info.


class RoundTrips(NamedTuple):
    """The kernel's smoothed and lowest round-trip times on a connection, in seconds."""

    smoothed: float
    lowest: float


def round_trips_of(transport: asyncio.BaseTransport | None) -> RoundTrips | None:
    """Return the kernel's measurements, which do not grow when either process is busy, or None after a close."""
    with suppress(OSError, struct.error):
        if transport and not transport.is_closing() and (sock := transport.get_extra_info("socket")):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ROUND_TRIPS.size)
            return RoundTrips(*(microseconds / 1e6 for microseconds in _ROUND_TRIPS.unpack(info)))
    return None


# The connection that the current task has taken last, and its measurements at that time.
last_connection: ContextVar[tuple[asyncio.Transport | None, RoundTrips | None]] = ContextVar("last_connection")


class PeerConnector(TCPConnector):
    """A connector that reuses the most recently used connection first, and does not flood a member with handshakes.

    aiohttp takes the connection that has been idle for longest. In a large pool, each request of a long transfer would
    then restart TCP slow start, and the connections that a burst has opened would never expire. aiohttp has no option
    for the order, so this class uses its attribute `_conns`, which holds (protocol, time of release) pairs.

    A TLS handshake costs both sides more than a request. If every request to a slow member started a handshake and
    abandoned it at its timeout, the retries would keep that member overloaded. Therefore only MAX_HANDSHAKES run at a
    time for each member, and a handshake that outlasts its request adds its connection to the pool.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._handshake_slots = defaultdict[URL, asyncio.Semaphore](lambda: asyncio.Semaphore(MAX_HANDSHAKES))
        self._handshakes = TaskSet()

    async def connect(self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout) -> Connection:  # noqa: ASYNC109
        """Return the idle connection that was released last, or a new one. Raises TimeoutError and ClientError."""
        connection = await self._connect(req, traces, timeout)
        last_connection.set((connection.transport, round_trips_of(connection.transport)))
        return connection

    async def _connect(self, req: ClientRequest, traces: list[Trace], limits: ClientTimeout) -> Connection:
        idle = self._conns.get(req.connection_key, ())
        if any(protocol.is_connected() for protocol, _ in idle):
            return await self._reuse_or_open(req, traces, limits)

        async with asyncio.timeout(limits.connect):
            handshake = await self._start_handshake(req, traces)
            try:
                await asyncio.wait([handshake])  # Cancelling this wait does not cancel the task.
            except asyncio.CancelledError:
                handshake.add_done_callback(_release_to_pool)
                raise
        if handshake.cancelled():
            raise ClientConnectionError("the client has been closed")
        return handshake.result()

    async def cancel_handshakes(self) -> None:
        """Cancel the handshakes in progress, and wait for them to end."""
        while self._handshakes:
            await self._handshakes.cancel()

    async def _start_handshake(self, req: ClientRequest, traces: list[Trace]) -> asyncio.Task[Connection]:
        """Wait for a free slot, and start to connect. The task takes an idle connection if there is one by then."""
        slots = self._handshake_slots[req.url.origin()]
        await slots.acquire()
        handshake = self._handshakes.start(self._reuse_or_open(req, traces, ClientTimeout(connect=HANDSHAKE_SECONDS)))
        handshake.add_done_callback(lambda _: slots.release())
        return handshake

    async def _reuse_or_open(self, req: ClientRequest, traces: list[Trace], limits: ClientTimeout) -> Connection:
        if idle := self._conns.get(req.connection_key):
            idle.rotate()
        return await super().connect(req, traces, limits)

    def count_idle(self, address: str, max_idle_seconds: float) -> int:
        """Return the number of open, idle connections to `host:port` that were used within `max_idle_seconds`."""
        since = clock.monotonic() - max_idle_seconds
        return sum(released_at >= since for _, released_at in self._idle(address))

    def network_rtt_seconds(self, address: str) -> float:
        """Return the kernel's lowest round-trip time on the idle connections to `host:port`, or 0 if there are none."""
        measurements = (round_trips_of(transport) for transport, _ in self._idle(address))
        return min((measured.lowest for measured in measurements if measured), default=0.0)

    def _idle(self, address: str) -> list[tuple[asyncio.Transport, float]]:
        url = URL(f"https://{address}")
        connections = []
        for key, idle in self._conns.items():
            if (key.host, key.port) != (url.raw_host, url.port):
                continue
            for protocol, released_at in idle:
                if protocol.transport and protocol.is_connected():
                    connections.append((protocol.transport, released_at))
        return connections


def _release_to_pool(handshake: asyncio.Task[Connection]) -> None:
    if not handshake.cancelled() and handshake.exception() is None:
        handshake.result().release()
