"""Exactly-once proposals over a channel that may lose responses.

Every command gets a request id, which consists of a session id and a sequence number. While the result is unknown, the
proposer retries with the same id, and the state machine returns the stored result instead of applying the command
twice. Each proposal also carries a watermark up to which all sequence numbers are settled, so that the state machine
can delete those results.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Protocol

from consensus.errors import LogFull, LogPartitioned, LogUnavailable
from consensus.state.commands import SYSTEM, Actor, Command, CommandResult, ResultReason
from consensus.system import tracing
from consensus.system.backoff import Backoff

DEFAULT_DEADLINE_SECONDS = 10.0
MAX_IN_FLIGHT = 1024
MAX_SEQUENCE_WINDOW = 32_768  # Maximum distance from the watermark, half of the limit in consensus.state.sessions.

_MAX_SESSIONS = 3  # Sessions to try for one command.
_MIN_BACKOFF_SECONDS = 0.02
_MAX_BACKOFF_SECONDS = 1.0
_NOT_APPLIED = {ResultReason.PROPOSER_UNKNOWN, ResultReason.ALREADY_ACKNOWLEDGED}

current_actor: ContextVar[Actor] = ContextVar("current_actor", default=SYSTEM)
"""The actor that is recorded for the commands of the current request or controller."""


class ProposalChannel(Protocol):
    """A route to a replica: either the replica itself, or a connection to the process that owns it."""

    async def register(self, name: str) -> int:
        """Open a client session and return its proposer id.

        Raises:
            InvalidCommand: the name is invalid.
            LogFull: the disk is full.
            LogUnavailable: the log is unavailable.
        """

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        """Propose a command and return its result.

        Raises:
            InvalidCommand, LogFull: the command was not applied and never will be.
            LogUnavailable: the command may have been applied, or may still be.
            LogPartitioned: the same, but there is no quorum, so an immediate retry will not help.
        """


class Proposer:
    """The client through which a process changes the state. Use it from one event loop. It needs no closing."""

    def __init__(
        self, channel: ProposalChannel, name: str, *, deadline_seconds: float = DEFAULT_DEADLINE_SECONDS
    ) -> None:
        self._channel = channel
        self._name = name
        self._deadline_seconds = deadline_seconds
        self._slots = asyncio.Semaphore(MAX_IN_FLIGHT)
        self._register_lock = asyncio.Lock()
        self._session: _Session | None = None

    async def propose(self, command: Command) -> CommandResult:
        """Apply a command exactly once and return its result, registering a session first if necessary.

        After `LogUnavailable`, `LogPartitioned` or cancellation, the command may or may not be applied. Read the state
        before deciding what to do next.

        Raises:
            InvalidCommand, LogFull: the command was not applied and never will be.
            LogUnavailable: no result was received before the deadline.
            LogPartitioned: there is no quorum. This is raised immediately.
        """
        with tracing.child_span(f"commit {type(command).__name__}", tracing.traceparent()):
            return await self._propose(command)

    async def _propose(self, command: Command) -> CommandResult:
        try:
            async with asyncio.timeout(self._deadline_seconds), self._slots:
                for _ in range(_MAX_SESSIONS):
                    session = await self._get_session()
                    result = await self._propose_in_session(session, command)
                    if result is not None:
                        return result
                    self._drop_session(session)
        except TimeoutError as error:
            raise LogUnavailable(f"the proposal got no response within {self._deadline_seconds:g} s") from error
        raise LogUnavailable("every new client session expired immediately; the command was not applied")

    async def _propose_in_session(self, session: _Session, command: Command) -> CommandResult | None:
        """Return the command's result, or None if the session was unknown and the command was not applied."""
        sequence = await session.next_sequence()
        try:
            result, maybe_applied = await self._propose_with_retries(session, sequence, command)
        finally:
            # This sequence number is never retried, whether the proposal got a result or was abandoned.
            session.settle(sequence)
        if result.reason not in _NOT_APPLIED:
            return result
        if maybe_applied:
            self._drop_session(session)
            raise LogUnavailable("the client session expired during a retry; the command may or may not be applied")
        return None

    async def _propose_with_retries(
        self, session: _Session, sequence: int, command: Command
    ) -> tuple[CommandResult, bool]:
        """Retry until a result is received. Also return whether an earlier attempt may have been applied."""
        maybe_applied = False
        backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        while True:
            try:
                result = await self._channel.propose(
                    session.proposer, sequence, session.acknowledged, command, current_actor.get()
                )
            except LogFull:
                # This attempt definitely failed, but an earlier attempt may still have been applied.
                if not maybe_applied:
                    raise
            except LogPartitioned:
                raise
            except LogUnavailable:
                maybe_applied = True
            else:
                return result, maybe_applied
            await asyncio.sleep(backoff.next_delay())

    async def _get_session(self) -> _Session:
        async with self._register_lock:
            backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
            while self._session is None:
                try:
                    self._session = _Session(await self._channel.register(self._name))
                except LogPartitioned:
                    raise
                except LogUnavailable:
                    await asyncio.sleep(backoff.next_delay())
            return self._session

    def _drop_session(self, session: _Session) -> None:
        if self._session is session:
            self._session = None


class _Session:
    """A client session: the proposer id and the sequence numbers issued under it.

    `acknowledged` is the highest sequence number up to which every proposal is settled, meaning that it got a result or
    was abandoned permanently.
    """

    def __init__(self, proposer: int) -> None:
        self.proposer = proposer
        self.acknowledged = 0
        self._last = 0
        self._settled: set[int] = set()  # Settled sequence numbers above `acknowledged`.
        self._window_open = asyncio.Event()

    async def next_sequence(self) -> int:
        """Return the next sequence number, waiting while it would be too far above the watermark."""
        while self._last - self.acknowledged >= MAX_SEQUENCE_WINDOW:
            self._window_open.clear()
            await self._window_open.wait()
        self._last += 1
        return self._last

    def settle(self, sequence: int) -> None:
        self._settled.add(sequence)
        while self.acknowledged + 1 in self._settled:
            self.acknowledged += 1
            self._settled.remove(self.acknowledged)
        self._window_open.set()
