"""Exactly-once proposals over a channel that may lose responses.

Every command gets a request id, which consists of a session id and a sequence number. While the result is unknown, the
proposer retries with the same id, and the state machine returns the stored result instead of applying the command
twice. Each proposal also carries a watermark up to which all sequence numbers are settled, so that the state machine
can delete those results.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from consensus.errors import HistoryFull, LogBusy, LogError, LogFull, LogPartitioned, LogUnavailable
from consensus.model.shares import access_share, is_access_share, is_limited
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult, ResultReason
from consensus.state.commands.resources import WriteResources
from consensus.system import clock, tracing
from consensus.system.backoff import Backoff
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import is_held_request, remaining_hold

DEFAULT_DEADLINE_SECONDS = 10.0
MAX_IN_FLIGHT = 1024  # For one share. All shares together can have half as many more.
MAX_SEQUENCE_WINDOW = 32_768  # Maximum distance from the watermark, half of the state machine's limit.

# Sending a command again costs CPU time, which an overloaded member lacks. Only a few more of the commands that were
# refused are therefore on their way again than the log can take soon. The others wait in the proposer.
_MIN_RESENT = 16
_RESENT_PER_RESULT = 2  # For each result of the last _RESULTS_SECONDS.
_RESULTS_SECONDS = 5.0

_MAX_SESSIONS = 3  # Sessions to try for one command.
_MIN_BACKOFF_SECONDS = 0.02
_MAX_BACKOFF_SECONDS = 1.0
_NOT_APPLIED = {ResultReason.PROPOSER_UNKNOWN, ResultReason.ALREADY_ACKNOWLEDGED}

current_actor: ContextVar[Actor] = ContextVar("current_actor", default=SYSTEM)
"""The actor that is recorded for the commands of the current request or controller."""

before_proposal: ContextVar[Callable[[Command], None] | None] = ContextVar("before_proposal", default=None)
"""The function that sees each command of the current request before it is proposed."""


@contextmanager
def acting_as(actor: Actor) -> Iterator[None]:
    """Record `actor` for the commands of the block, and then restore the actor of the surrounding request."""
    token = current_actor.set(actor)
    try:
        yield
    finally:
        current_actor.reset(token)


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
            InvalidCommand, LogFull, LogBusy: the command was not applied and never will be.
            LogUnavailable: the command may have been applied, or may still be.
            LogPartitioned: the same, but there is no quorum, so an immediate retry will not help.
        """


class Proposer:
    """The client through which a process changes the state. Use it from one event loop. It needs no closing.

    Without `deadline_seconds`, a proposal gets DEFAULT_DEADLINE_SECONDS, or the rest of its request's hold if that is
    longer. A client therefore waits for an election.
    """

    def __init__(self, channel: ProposalChannel, name: str, *, deadline_seconds: float | None = None) -> None:
        self._channel = channel
        self._name = name
        self._deadline_seconds = deadline_seconds
        self._slots = FairQueue(MAX_IN_FLIGHT * 3 // 2, MAX_IN_FLIGHT)
        self._resend_slots = FairQueue(_MIN_RESENT, MAX_IN_FLIGHT)
        self._results_at = deque[float](maxlen=MAX_IN_FLIGHT)
        self._register_lock = asyncio.Lock()
        self._session: _Session | None = None

    async def propose(self, command: Command) -> CommandResult:
        """Apply a command exactly once and return its result, registering a session first if necessary.

        After `LogUnavailable`, `LogPartitioned` or cancellation, the command may or may not be applied. Read the state
        before deciding what to do next.

        Raises:
            InvalidCommand, LogFull: the command was not applied and never will be.
            LogBusy: the same, because the turn of the actor's share did not come within the hold.
            LogUnavailable: no result was received before the deadline.
            LogPartitioned: there is no quorum. This is raised immediately.
        """
        if observe := before_proposal.get():
            observe(command)
        with tracing.child_span(f"commit {type(command).__name__}", tracing.traceparent()):
            actor = current_actor.get()
            if isinstance(command, WriteResources) and command.changes_access:
                actor = replace(actor, share=access_share(actor.share))
            if is_limited(actor.share) and command.cost.is_cheap:
                result = await self._propose_in_turn(command, replace(actor, cheap_only=True))
                if result.reason is not ResultReason.TOO_COSTLY:
                    return result
            return await self._propose_in_turn(command, actor)

    async def open_session(self) -> None:
        """Register a session as soon as the log allows it, so that the first command does not wait for that."""
        backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        while self._session is None:
            try:
                proposer = await self._channel.register(self._name)
            except LogError:
                await asyncio.sleep(backoff.next_delay())
            else:
                self._session = self._session or _Session(proposer)

    async def _propose_in_turn(self, command: Command, actor: Actor) -> CommandResult:
        give_up_at = clock.monotonic() + remaining_hold()
        if not await self._slots.acquire(actor.share, seconds=remaining_hold()):
            raise _too_many_waiting(actor)

        backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        attempt = partial(self._propose, command, actor)
        try:
            while True:
                try:
                    result = await attempt()
                except LogBusy as error:
                    if isinstance(error, HistoryFull) or clock.monotonic() >= give_up_at:
                        raise
                else:
                    self._results_at.append(clock.monotonic())
                    self._resize_resend_slots()
                    return result

                await asyncio.sleep(backoff.next_delay())
                if not is_access_share(actor.share):  # A revocation must not wait behind pushes.
                    attempt = partial(self._propose_again, command, actor, give_up_at)
        finally:
            self._slots.release(actor.share)

    async def _propose_again(self, command: Command, actor: Actor, give_up_at: float) -> CommandResult:
        self._resize_resend_slots()
        if not await self._resend_slots.acquire(actor.share, seconds=give_up_at - clock.monotonic()):
            raise _too_many_waiting(actor)
        try:
            return await self._propose(command, actor)
        finally:
            self._resend_slots.release(actor.share)

    def _resize_resend_slots(self) -> None:
        cutoff = clock.monotonic() - _RESULTS_SECONDS
        while self._results_at and self._results_at[0] < cutoff:
            self._results_at.popleft()
        self._resend_slots.resize(max(_MIN_RESENT, _RESENT_PER_RESULT * len(self._results_at)))

    async def _propose(self, command: Command, actor: Actor) -> CommandResult:
        held_seconds = remaining_hold() if is_held_request() else 0.0
        seconds = self._deadline_seconds or max(DEFAULT_DEADLINE_SECONDS, held_seconds)
        try:
            async with asyncio.timeout(seconds):
                for _ in range(_MAX_SESSIONS):
                    session = await self._get_session()
                    result = await self._propose_in_session(session, command, actor)
                    if result is not None:
                        return result
                    self._drop_session(session)
        except TimeoutError as error:
            raise LogUnavailable(f"the proposal got no response within {seconds:.2g} s") from error
        raise LogUnavailable("every new client session expired immediately; the command was not applied")

    async def _propose_in_session(self, session: _Session, command: Command, actor: Actor) -> CommandResult | None:
        """Return the command's result, or None if the session was unknown and the command was not applied."""
        sequence = await session.next_sequence()
        try:
            result, maybe_applied = await self._propose_with_retries(session, sequence, command, actor)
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
        self, session: _Session, sequence: int, command: Command, actor: Actor
    ) -> tuple[CommandResult, bool]:
        """Retry until a result is received. Also return whether an earlier attempt may have been applied."""
        maybe_applied = False
        backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        while True:
            try:
                result = await self._channel.propose(session.proposer, sequence, session.acknowledged, command, actor)
            except LogFull, LogBusy:
                # This attempt definitely failed, but an earlier attempt may still have been applied.
                if not maybe_applied:
                    raise
            except LogPartitioned:
                raise
            except LogUnavailable:
                if not maybe_applied and is_limited(actor.share):
                    # Only a retry can tell the outcome, so it must not wait behind the share's other commands.
                    actor = replace(actor, share=f"{actor.share} (retry)")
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


def _too_many_waiting(actor: Actor) -> LogBusy:
    return LogBusy(f"too many changes of {actor.share or actor.name} are waiting. Retry shortly.")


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
