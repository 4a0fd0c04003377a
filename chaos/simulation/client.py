"""Simulated clients of the log. They read, and they retry each proposal with the same request id.

With the real state machine, a client behaves like `consensus.proposer`: it registers a session, numbers its requests,
and reports which of them it will not retry. Otherwise a request is an opaque payload, and it does not matter if it is
committed twice.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from chaos.simulation.checker import RaftChecker
from chaos.simulation.machine import Machine
from chaos.simulation.trace import SimulationTrace
from consensus.errors import LogError
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode

_REPOSITORY = RepositoryName.parse("team/app")
_STORE = StoreId("0" * 32)
_RETRY_TIMEOUT_SECONDS = 20.0
_START_TIME_MS = 1_700_000_000_000


class ClientWorld(Protocol):
    """The parts of the simulated world that a client uses."""

    machines: dict[str, Machine]
    checker: RaftChecker
    trace: SimulationTrace
    now: float

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""


@dataclass(slots=True)
class PendingProposal:
    """A proposal that has not been acknowledged yet."""

    payload: bytes
    sequence: int
    started_at: float
    node: str | None = None  # If set, every attempt goes to this node.
    on_result: Callable[[], None] | None = None


class LogClient:
    """A client that proposes entries and requests read indexes. It may have several requests in flight."""

    def __init__(self, client_id: int, world: ClientWorld, seed: int, *, real_state: bool) -> None:
        self.key = f"client {client_id}"
        self.acknowledged = 0  # The number of acknowledged proposals.
        self.reads = 0
        self.stopped = False
        self._world = world
        self._rng = Random(f"client/{seed}/{client_id}")
        self._real_state = real_state
        self._last_sequence = 0
        self._session_id = 0
        self._finished: set[int] = set()
        self._watermark = 0

    def propose(self) -> None:
        """Send a new proposal to a random member."""
        if self.stopped:
            return
        if self._real_state and not self._session_id:
            self._submit(
                PendingProposal(self._envelope(0, RegisterProposer(self.key.replace(" ", "-"))), 0, self._world.now)
            )
            return
        self._last_sequence += 1
        self._submit(PendingProposal(self._payload(self._last_sequence), self._last_sequence, self._world.now))

    def read(self) -> None:
        """Request a read index from a random member."""
        if self.stopped:
            return
        min_index = self._world.checker.highest_acknowledged
        machine = self._random_machine()

        def on_result(result: int | LogError) -> None:
            if isinstance(result, int):
                self.reads += 1
                self._world.checker.check_read_index(machine.name, result, min_index)

        machine.read_index(on_result)

    def _random_machine(self) -> Machine:
        return self._world.machines[self._rng.choice(list(self._world.machines))]

    def _submit(self, request: PendingProposal) -> None:
        machine = self._world.machines[request.node] if request.node else self._random_machine()
        if self.stopped:
            return

        def on_result(result: int | LogError) -> None:
            if isinstance(result, int):
                self._on_committed(machine, request, result)
            else:
                self._retry(request)

        if self._real_state and request.sequence:
            request.payload = self._payload(request.sequence)
        machine.propose(request.payload, on_result)

    def _retry(self, request: PendingProposal) -> None:
        if self._world.now - request.started_at < _RETRY_TIMEOUT_SECONDS:
            self._world.schedule(self._rng.uniform(0.02, 1.0), self.key, lambda: self._submit(request))
        else:
            self._finish(request.sequence)

    def _on_committed(self, machine: Machine, request: PendingProposal, index: int) -> None:
        self._world.checker.on_client_ack(machine.name, request.payload, index)
        self._world.trace.add(self._world.now, "acknowledges", machine.name, index, request.payload)
        self.acknowledged += 1
        result = machine.applier.results.get(index)
        if self._real_state and result is not None and not request.sequence:
            self._session_id = self._session_id or result.index
        self._finish(request.sequence)

    def _finish(self, sequence: int) -> None:
        self._finished.add(sequence)
        while self._watermark + 1 in self._finished:
            self._watermark += 1

    def _payload(self, sequence: int) -> bytes:
        if not self._real_state:
            return f"{self.key}/{sequence}/".encode().ljust(self._rng.choice((20, 60, 400)), b".")
        digest = Digest("sha256", hashlib.sha256(f"{self.key}/{sequence}".encode()).hexdigest())
        return self._envelope(sequence, RecordBlobs(_REPOSITORY, _STORE, (BlobDescriptor(digest, 10 + sequence),)))

    def _envelope(self, sequence: int, command: Command) -> bytes:
        time_ms = _START_TIME_MS + int(1000 * self._world.now)
        return encode(Envelope(self._session_id, sequence, self._watermark, time_ms, command))
