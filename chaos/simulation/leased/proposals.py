"""A metadata server's own proposals, which add and remove lease holders."""

from __future__ import annotations

from chaos.simulation.machine import Machine
from consensus.errors import LogError
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode


class RosterProposer:
    """The proposer of one process. It registers a session first, and then numbers its proposals.

    It never retries. A caller that still needs a change proposes it again.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._session_id = 0
        self._pending: list[Command] = []
        self._last_sequence = 0

    def propose(self, command: Command) -> None:
        """Propose a command without waiting for the result. The caller can observe its effect in the state."""
        self._pending.append(command)
        if self._session_id:
            self._submit_pending()
        elif len(self._pending) == 1:
            self._submit(Envelope(0, 0, 0, 1, RegisterProposer(f"server-{self._machine.name}")))

    def _submit_pending(self) -> None:
        commands = self._pending
        self._pending = []
        for command in commands:
            self._last_sequence += 1
            self._submit(Envelope(self._session_id, self._last_sequence, 0, 1, command))

    def _submit(self, envelope: Envelope[Command]) -> None:
        payload = encode(envelope)

        def on_result(result: int | LogError) -> None:
            if not isinstance(result, int):
                self._pending = []
            elif not self._session_id:
                self._session_id = result
                self._submit_pending()

        self._machine.propose(payload, on_result)
