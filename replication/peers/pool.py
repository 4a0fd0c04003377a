"""The pool of idle connections to the other members."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress

from aiohttp import ClientRequest, ClientTimeout, TCPConnector
from aiohttp.connector import Connection
from aiohttp.tracing import Trace
from yarl import URL

from consensus.system import clock

_MIN_RTT = struct.Struct("=148xI")  # The field tcpi_min_rtt of Linux's struct tcp_info.


class PeerConnector(TCPConnector):
    """A connector that reuses the most recently used connection first.

    aiohttp takes the connection that has been idle for longest. In a large pool, each request of a long transfer would
    then restart TCP slow start, and the connections that a burst has opened would never expire. aiohttp has no option
    for the order, so this class uses its attribute `_conns`, which holds (protocol, time of release) pairs.
    """

    async def connect(self, req: ClientRequest, traces: list[Trace], timeout: ClientTimeout) -> Connection:  # noqa: ASYNC109
        """Return the idle connection that was released last, or open a new one."""
        if idle := self._conns.get(req.connection_key):
            idle.rotate()
        return await super().connect(req, traces, timeout)

    def count_idle(self, address: str, max_idle_seconds: float) -> int:
        """Return the number of open, idle connections to `host:port` that were used within `max_idle_seconds`."""
        since = clock.monotonic() - max_idle_seconds
        return sum(released_at >= since for _, released_at in self._idle(address))

    def network_rtt_seconds(self, address: str) -> float:
        """Return the kernel's lowest round-trip time on the idle connections to `host:port`, or 0 if there are none.

        Unlike the duration of a request, this time does not grow when either process is busy.
        """
        microseconds: list[int] = []
        for transport, _ in self._idle(address):
            if sock := transport.get_extra_info("socket"):
                with suppress(OSError, struct.error):
                    microseconds += _MIN_RTT.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size))
        return min(microseconds, default=0) / 1e6

    def _idle(self, address: str) -> list[tuple[asyncio.Transport, float]]:
        url = URL(f"https://{address}")
        return [
            (protocol.transport, released_at)
            for key, idle in self._conns.items()
            if (key.host, key.port) == (url.raw_host, url.port)
            for protocol, released_at in idle
            if protocol.transport and protocol.is_connected()
        ]
