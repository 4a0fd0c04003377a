"""Starts and controls the TCP relay that adds delay, bandwidth limits and partitions between members."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType
from typing import Self, cast

from chaos.network.relay import CutKind

_CLOSE_TIMEOUT_SECONDS = 5.0

Pair = tuple[str, str]  # (source, destination)


@dataclass(frozen=True, slots=True)
class LinkShape:
    """The delay and bandwidth of a link, which is one direction between two members.

    A random extra delay of up to `jitter_seconds` is added. A `bytes_per_second` of 0 means unlimited.
    """

    delay_seconds: float = 0.0
    jitter_seconds: float = 0.0
    bytes_per_second: float = 0.0


class Links:
    """A context manager that runs the relay and controls the links between members.

    `members` maps each member's name to the HOST:PORT addresses on which it listens. `addresses[a, b]` holds the relay
    addresses that member `a` must use to reach member `b`. A link is as fast as loopback until it is shaped.
    """

    def __init__(self, members: Mapping[str, Sequence[str]], *, seed: int = 1) -> None:
        self._members = {name: list(listening) for name, listening in members.items()}
        self._seed = seed
        self._process: subprocess.Popen[str] | None = None
        self._shapes: dict[Pair, LinkShape] = {}
        self._cuts: dict[Pair, CutKind] = {}
        self.addresses: dict[Pair, tuple[str, ...]] = {}

    def __enter__(self) -> Self:
        command = [sys.executable, "-m", "chaos.network.relay", json.dumps(self._members), str(self._seed)]
        # Use a new session, so that Ctrl+C in the terminal does not stop the relay before the nodes that use it.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
        )
        for name, addresses in self._read_response().items():
            source, _, sink = name.partition(">")
            self.addresses[source, sink] = tuple(map(str, cast(list[str], addresses)))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(_CLOSE_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        finally:
            self._process.stdout.close()

    @property
    def pid(self) -> int:
        """The pid of the relay process."""
        assert self._process is not None
        return self._process.pid

    @property
    def pairs(self) -> list[Pair]:
        """The (source, destination) pair of every link."""
        return list(self.addresses)

    def listen_on_socket(self, pair: Pair, path: Path) -> None:
        """Create a Unix socket at `path` that is equivalent to `addresses[pair][0]`."""
        self._send({"from": pair[0], "to": pair[1], "socket": str(path)})

    def shape(self, pairs: Iterable[Pair], shape: LinkShape) -> None:
        """Apply `shape` to all data that is sent on these links from now on."""
        for pair in pairs:
            self._shapes[pair] = shape
            self._configure(pair)

    def set_round_trip(self, one: str, other: str, round_trip_seconds: float, *, jitter: float = 0.0) -> None:
        """Give each direction between two members half of the round-trip time. `jitter` is a fraction of that delay."""
        delay = round_trip_seconds / 2
        self.shape([(one, other), (other, one)], LinkShape(delay, delay * jitter))

    def cut(self, pairs: Iterable[Pair], kind: CutKind = "hold") -> None:
        """Stop delivering data on these links. `chaos.network.relay` describes the kinds of cut."""
        for pair in pairs:
            self._cuts[pair] = kind
            self._configure(pair)

    def heal(self) -> None:
        """Restore all links that are cut."""
        for pair in list(self._cuts):
            del self._cuts[pair]
            self._configure(pair)

    def links_of(self, member: str) -> list[Pair]:
        """Return the links to and from a member."""
        return [pair for pair in self.pairs if member in pair]

    def total_delivered_bytes(self) -> int:
        """Return the total number of bytes delivered on all links."""
        return sum(self.delivered_bytes().values())

    def delivered_bytes(self) -> dict[Pair, int]:
        """Return the number of bytes delivered on each link."""
        counts = {name: int(str(count)) for name, count in self._send({}).items()}
        return {(source, sink): counts[f"{source}>{sink}"] for source, sink in self.pairs}

    def _configure(self, pair: Pair) -> None:
        shape = asdict(self._shapes.get(pair, LinkShape()))
        self._send({"from": pair[0], "to": pair[1], "cut": self._cuts.get(pair, ""), "shape": shape})

    def _send(self, command: dict[str, object]) -> dict[str, object]:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()
        return self._read_response()

    def _read_response(self) -> dict[str, object]:
        assert self._process is not None
        assert self._process.stdout is not None
        response = self._process.stdout.readline()
        if not response:
            raise RuntimeError(f"the relay exited with status {self._process.wait()}")
        return dict(json.loads(response))
