"""The limits on the input that a server's connections may buffer."""

from __future__ import annotations

from node.runtime.fair_share import PerClientUsage

MAX_WAITING_BYTES = 32 * 1024 * 1024  # Buffered input of all clients of a process.
MAX_CLIENT_BYTES = MAX_WAITING_BYTES // 4
SMALL_READ_BYTES = 4096  # A connection that buffers no more than this is never throttled.
MAX_LARGE_READS = 32  # Under pressure, this many connections may hold the data of a full read.
_READ_BYTES = 256 * 1024


class InputBacklog:
    """A server's shared read buffer, and its accounting of buffered input.

    Buffered input consists of incomplete and pipelined request heads, of trailers, and of body data that the
    application has not consumed. Each connection reports its amount and learns whether a limit is exceeded.
    """

    __slots__ = ("_bytes", "_small_buffer", "_usage", "large_reads", "read_buffer")

    def __init__(self) -> None:
        self._bytes = 0
        self._usage = PerClientUsage()
        self.large_reads: set[object] = set()  # The connections that hold a full read that they made under pressure.
        self.read_buffer = memoryview(bytearray(_READ_BYTES))
        self._small_buffer = self.read_buffer[:SMALL_READ_BYTES]

    def is_under_pressure(self, client: str) -> bool:
        """Return whether half of the total limit or of the client's limit is used."""
        return 2 * self._bytes > MAX_WAITING_BYTES or 2 * self._usage.get(client) > MAX_CLIENT_BYTES

    def buffer_for(self, client: str, *, is_awaited: bool) -> memoryview:
        """Return the buffer for the client's next read: a prefix of `read_buffer`, which is parsed immediately.

        Under pressure, a read is small unless the application is waiting for its data (`is_awaited`). Otherwise a
        thousand uploads could each send a burst and then stall.
        """
        if not self.is_under_pressure(client) or (is_awaited and len(self.large_reads) < MAX_LARGE_READS):
            return self.read_buffer
        return self._small_buffer

    def update(self, client: str, before: int, after: int) -> bool:
        """Record a change in one connection's buffered input, and return whether it is within the limits."""
        self._bytes += after - before
        client_bytes = self._usage.add(client, after - before)
        return after <= SMALL_READ_BYTES or (self._bytes <= MAX_WAITING_BYTES and client_bytes <= MAX_CLIENT_BYTES)
