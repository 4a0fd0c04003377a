"""A TCP relay process that adds delay, bandwidth limits and partitions between cluster members.

The relay has separate listeners for each ordered pair of members. A link is one direction between two members. Its
delay, bandwidth and cut apply to all data that `a` sends to `b`, regardless of which of the two opened the connection.

A link can be cut in three ways:

- `hold`: data is buffered and delivered when the link is healed, as if TCP had retransmitted it.
- `drop`: data is discarded, and the affected connections are aborted when the link is healed.
- `reset`: existing and new connections over the link are aborted immediately.

The relay reads one JSON command per line from standard input and writes one line in response. `chaos.network.control`
is the client.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from pathlib import Path
from random import Random
from typing import Literal, Protocol, cast

import uvloop

CutKind = Literal["", "hold", "drop", "reset"]
# The limit for each direction of a connection. Above it, the relay stops reading and the sender's buffers fill.
MAX_IN_FLIGHT_BYTES = 16 * 1024 * 1024
CONNECT_TIMEOUT_SECONDS = 5.0


class RelayStream(Protocol):
    """The interface through which a link controls one direction of one connection."""

    def resume(self) -> None:
        """Continue after the link was healed."""

    def abort(self) -> None:
        """Abort both directions of the connection immediately."""


@dataclass(eq=False)
class RelayLink:
    """The settings and state shared by all traffic from one member to another."""

    rng: Random
    delay_seconds: float = 0.0
    jitter_seconds: float = 0.0
    bytes_per_second: float = 0.0  # 0 means unlimited.
    cut: CutKind = ""
    delivered_bytes: int = 0
    streams: set[RelayStream] = field(default_factory=set)
    _busy_until: float = 0.0  # The time at which all data queued so far will have been transmitted.

    def schedule(self, now: float, size_bytes: int) -> float:
        """Reserve bandwidth for `size_bytes` sent at `now`, and return the time at which they arrive."""
        if self.bytes_per_second:
            self._busy_until = max(self._busy_until, now) + size_bytes / self.bytes_per_second
            now = self._busy_until
        return now + self.delay_seconds + self.rng.random() * self.jitter_seconds

    def configure(self, cut: CutKind, **shape: float) -> None:
        """Apply a new cut and shape, and abort or resume the link's streams accordingly."""
        healed = self.cut and not cut
        self.cut = cut
        for name, value in shape.items():
            setattr(self, name, value)
        for stream in list(self.streams):
            if cut == "reset":
                stream.abort()
            elif healed:
                stream.resume()


class _DelayedStream:
    """Copies chunks from `source` to `sink`, each at its arrival time. `None` in the queue ends the stream."""

    def __init__(self, link: RelayLink, source: asyncio.Transport, sink: asyncio.Transport) -> None:
        self._loop = asyncio.get_running_loop()
        self._link = link
        self._source = source
        self._sink = sink
        self._queue: deque[tuple[float, bytes | None]] = deque()
        self._queued_bytes = 0
        self._last_delivery_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._sink_full = False  # The sink's write buffer is full.
        self._dropped_data = False  # Data has been dropped, so the stream cannot continue.
        link.streams.add(self)

    def push(self, data: bytes | None) -> None:
        if self._link.cut == "drop":
            self._dropped_data = True
            return
        size = len(data or b"")
        self._last_delivery_at = max(self._last_delivery_at, self._link.schedule(self._loop.time(), size))
        self._queue.append((self._last_delivery_at, data))
        self._queued_bytes += size
        if self._queued_bytes > MAX_IN_FLIGHT_BYTES:
            self._source.pause_reading()
        self._schedule_delivery()

    def set_full(self, full: bool) -> None:
        self._sink_full = full
        self._schedule_delivery()

    def resume(self) -> None:
        if self._dropped_data:
            self.abort()
        else:
            self._schedule_delivery()

    def abort(self) -> None:
        self.close()
        self._source.abort()
        self._sink.abort()

    def close(self) -> None:
        self._link.streams.discard(self)
        self._queue.clear()
        if self._timer:
            self._timer.cancel()

    def _schedule_delivery(self) -> None:
        if self._queue and self._timer is None and not self._sink_full and not self._link.cut:
            self._timer = self._loop.call_at(self._queue[0][0], self._deliver)

    def _deliver(self) -> None:
        self._timer = None
        if self._sink.is_closing():  # Data in flight to a closed connection is lost.
            self.abort()
            return

        now = self._loop.time() + 0.0005  # Allow for the resolution of the event loop's timers.
        while self._queue and self._queue[0][0] <= now and not self._sink_full:
            if self._link.cut:
                if self._link.cut == "drop":  # The link was cut while this data was in flight.
                    self._queue.clear()
                    self._dropped_data = True
                return
            _, data = self._queue.popleft()
            if data is None:
                self.abort()
                return
            self._queued_bytes -= len(data)
            self._link.delivered_bytes += len(data)
            self._sink.write(data)
        if self._queued_bytes <= MAX_IN_FLIGHT_BYTES // 2 and not self._source.is_closing():
            self._source.resume_reading()
        self._schedule_delivery()


class _Endpoint(asyncio.Protocol):
    """One end of a relayed connection. Data received here is forwarded through the `outbound` stream."""

    def __init__(self) -> None:
        self.outbound: _DelayedStream | None = None
        self.inbound: _DelayedStream | None = None
        self.transport: asyncio.Transport | None = None
        self._early_data: list[bytes] = []  # Data received before `outbound` was attached.

    def attach(self, outbound: _DelayedStream) -> None:
        """Attach the outbound stream and forward the data that was received earlier."""
        self.outbound = outbound
        for data in self._early_data:
            outbound.push(data)
        self._early_data.clear()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self.outbound:
            self.outbound.push(data)
        else:
            self._early_data.append(data)

    def connection_lost(self, _: Exception | None) -> None:
        if self.outbound:
            self.outbound.push(None)  # The close travels like data, so it reaches the other end late or never.

    def pause_writing(self) -> None:
        if self.inbound:
            self.inbound.set_full(True)

    def resume_writing(self) -> None:
        if self.inbound:
            self.inbound.set_full(False)


class _AcceptedEndpoint(_Endpoint):
    """The end that accepts a member's connection. It waits one round trip before it connects to the target."""

    def __init__(self, forward: RelayLink, reverse: RelayLink, target: str) -> None:
        super().__init__()
        self._forward = forward
        self._reverse = reverse
        self._target = target
        self._dial_task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None
        if "reset" in {self._forward.cut, self._reverse.cut}:
            self.transport.abort()
            return
        self._dial_task = asyncio.create_task(self._dial(self.transport))

    async def _dial(self, client: asyncio.Transport) -> None:
        await asyncio.sleep(self._forward.delay_seconds + self._reverse.delay_seconds)
        host, _, port = self._target.rpartition(":")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                server_end: _Endpoint
                server, server_end = await asyncio.get_running_loop().create_connection(_Endpoint, host, int(port))
        except OSError, TimeoutError:
            client.abort()
            return

        forward = server_end.inbound = _DelayedStream(self._forward, client, server)
        reverse = self.inbound = _DelayedStream(self._reverse, server, client)
        self.attach(forward)
        server_end.attach(reverse)
        if client.is_closing():
            forward.abort()


class _Relay:
    def __init__(self, members: dict[str, list[str]], seed: int) -> None:
        self._members = members
        pairs = permutations(members, 2)
        self._links = {(source, sink): RelayLink(Random(f"{seed} {source} {sink}")) for source, sink in pairs}
        self._socket_servers: list[asyncio.Server] = []  # uvloop closes such a server if nothing refers to it.

    async def listen(self) -> dict[str, list[str]]:
        """Start the listeners. Return the addresses at which member `a` reaches member `b`, keyed by "a>b"."""
        addresses: dict[str, list[str]] = {}
        for (source, sink), link in self._links.items():
            for target in self._members[sink]:
                factory = partial(_AcceptedEndpoint, link, self._links[sink, source], target)
                server = await asyncio.get_running_loop().create_server(factory, "127.0.0.1", 0)
                address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
                addresses.setdefault(f"{source}>{sink}", []).append(address)
        return addresses

    async def _listen_on_socket(self, source: str, sink: str, path: Path) -> None:
        listener = socket.socket(socket.AF_UNIX)
        with contextlib.chdir(path.parent):  # The whole path may be too long for a Unix socket.
            listener.bind(path.name)
        factory = partial(
            _AcceptedEndpoint, self._links[source, sink], self._links[sink, source], self._members[sink][0]
        )
        self._socket_servers.append(await asyncio.get_running_loop().create_unix_server(factory, sock=listener))

    async def handle_command(self, command: dict[str, object]) -> object:
        if "socket" in command:
            await self._listen_on_socket(str(command["from"]), str(command["to"]), Path(str(command["socket"])))
        elif "from" in command:
            link = self._links[str(command["from"]), str(command["to"])]
            shape = cast(dict[str, float], command["shape"])
            link.configure(cast(CutKind, command["cut"]), **shape)
        return {f"{source}>{sink}": link.delivered_bytes for (source, sink), link in self._links.items()}


async def _serve(members: dict[str, list[str]], seed: int) -> None:
    relay = _Relay(members, seed)
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(partial(asyncio.StreamReaderProtocol, lines), sys.stdin)
    print(json.dumps(await relay.listen()), flush=True)
    while line := await lines.readline():
        print(json.dumps(await relay.handle_command(json.loads(line))), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(json.loads(sys.argv[1]), int(sys.argv[2])))
