"""The pool of idle connections to the other members."""

from __future__ import annotations

from aiohttp import ClientRequest, ClientTimeout, TCPConnector
from aiohttp.connector import Connection
from aiohttp.tracing import Trace
from yarl import URL

from consensus.system import clock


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
        url, since = URL(f"https://{address}"), clock.monotonic() - max_idle_seconds
        return sum(
            protocol.is_connected() and released_at >= since
            for key, idle in self._conns.items()
            if (key.host, key.port) == (url.raw_host, url.port)
            for protocol, released_at in idle
        )
