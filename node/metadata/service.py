"""The metadata server's front end to the replica, which handles the gateways' RPCs.

It rejects calls while there is no quorum, coalesces concurrent read-index requests, periodically confirms that the node
has caught up, and records metrics.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Protocol

from consensus.errors import LogPartitioned, LogUnavailable
from consensus.leases.read_rules import required_stable_index
from consensus.log.port import LogStatus
from consensus.replica import Replica
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult
from consensus.state.commands.codec import command_name
from consensus.system import clock
from consensus.system.coalesce import Coalescer
from consensus.system.ticks import next_tick, seconds_to_tick
from node.metadata.progress import HEARTBEAT_SECONDS, LeaderStatus, Progress
from node.metadata.quorum_health import QuorumHealth
from node.telemetry import metrics

STARTUP_GRACE_SECONDS = 5.0  # Time allowed for the first connections to the other members.
DISCONNECT_GRACE_SECONDS = 0.3  # A connection that is restored within this time does not count as lost.

_POLL_SECONDS = 0.25


class QuorumGuard:
    """A guard that fails operations immediately while a majority of the members is unreachable.

    Without a quorum a write cannot commit, so it is rejected instead of left to time out. If there is a quorum and only
    the leader is missing, the write waits for the election to finish.

    `has_quorum` returns whether a majority is reachable now, and `problem` the engine's own reason if it is not.
    `watch` must be running. Use an instance from one event loop only.
    """

    def __init__(self, has_quorum: Callable[[], bool], problem: Callable[[], str] = lambda: "") -> None:
        self._has_quorum = has_quorum
        self._problem = problem
        self._lost_at = clock.monotonic() + STARTUP_GRACE_SECONDS
        self._timeouts: set[asyncio.Timeout] = set()

    @asynccontextmanager
    async def required(self) -> AsyncIterator[None]:
        """Guard a block that needs a quorum.

        Raises:
            LogPartitioned: there is no quorum. If this is raised on entry, the block has not run. If the quorum is lost
                while the block is waiting, the block is cancelled.
        """
        self._refresh()
        if self._is_lost:
            raise self._error()
        timeout = asyncio.timeout(None)
        self._timeouts.add(timeout)
        try:
            async with timeout:
                yield
        except TimeoutError as error:
            if not timeout.expired():
                raise
            raise self._error() from error
        finally:
            self._timeouts.discard(timeout)

    async def watch(self) -> None:
        """Monitor the quorum until cancelled, and interrupt the guarded blocks when it is lost."""
        while True:
            self._refresh()
            if self._is_lost:
                for timeout in self._timeouts:
                    if timeout.when() is None and not timeout.expired():
                        timeout.reschedule(0.0)
            await next_tick(_POLL_SECONDS)

    def _error(self) -> LogPartitioned:
        return LogPartitioned(f"no quorum: {self._problem() or 'a majority of the members cannot be reached'}")

    def _refresh(self) -> None:
        if self._has_quorum():
            self._lost_at = float("inf")
        elif self._lost_at == float("inf"):
            self._lost_at = clock.monotonic() + DISCONNECT_GRACE_SECONDS

    @property
    def _is_lost(self) -> bool:
        return clock.monotonic() >= self._lost_at


SYNC_TIMEOUT_SECONDS = 4.0  # Shorter than a gateway's RPC timeout.
MAX_PROPOSAL_SECONDS = 20.0  # A proposal outlives its call for at most this long. Longer than a proposer's deadline.
CHECK_SECONDS = 1.0
MAX_HEARTBEAT_AGE_SECONDS = 1.5  # A lease that the heartbeats have renewed this recently replaces a check.
RETRY_SECONDS = 0.1
HEALTH_SECONDS = 0.25  # The interval between updates of the state behind /healthz.
CAUGHT_UP_TTL_SECONDS = 6.0  # Long enough that an election between nearby members does not clear the caught-up flag.

# Each gateway makes one read-index request at a time and shares it among its own readers. If the gateways also had to
# wait for each other's requests here, a read could take four round trips. So a few requests run concurrently, and they
# are shared only when there are more gateways than that.
_MAX_CONCURRENT_SYNCS = 4

log = logging.getLogger(__name__)


class StableIndexTracker(Protocol):
    """A tracker of the stable index: the highest index applied by every member that may serve reads.

    This is a stronger condition than being committed.
    """

    @property
    def heartbeat_age_seconds(self) -> float:
        """The time since the log's own messages last confirmed the node's lease, or infinity."""

    async def stable_at(self, index: int) -> None:
        """Wait until the stable index has reached `index`."""

    def on_read_index(self, requested_at: float, index: int) -> None:
        """Record that the node has applied `index`, which covers all writes acknowledged before `requested_at`.

        `requested_at` is the time of the read-index request, in seconds on CLOCK_BOOTTIME.
        """


class MetadataService:
    """The implementation of `node.metadata.rpc.MetadataBackend`.

    A standalone node has no `stability`, because everything that it has applied is stable. `require_space` raises
    LogFull for a command that must not enter the log.
    """

    def __init__(
        self,
        replica: Replica,
        stability: StableIndexTracker | None = None,
        *,
        sync_seconds: float = SYNC_TIMEOUT_SECONDS,
        require_space: Callable[[Command], None] = lambda _: None,
    ) -> None:
        self._require_space = require_space
        self._replica = replica
        self._stability = stability
        self._quorum = QuorumGuard(lambda: replica.status.quorum, lambda: replica.status.problem)
        self._sync_seconds = sync_seconds
        self._coalescer = Coalescer(self._sync_once, max_concurrent=_MAX_CONCURRENT_SYNCS)
        self._confirmed_at = float("-inf")
        self._health = QuorumHealth()
        self._progress_waiters: dict[asyncio.Timeout, LeaderStatus] = {}  # With the leadership that each has seen.
        self._proposals: dict[tuple[int, int], asyncio.Task[CommandResult]] = {}  # By proposer and sequence number.
        self._is_stopping = False
        self._last_logged: tuple[bool, str | None] | None = None  # The last logged (caught up, leader) pair.

    @property
    def caught_up(self) -> bool:
        """Whether the server has recently confirmed that it has applied every acknowledged write."""
        return clock.monotonic() - self._confirmed_at < CAUGHT_UP_TTL_SECONDS

    def check_health(self) -> str:
        """Return the reason why DNS should not send clients to this node, or "" (see `QuorumHealth`)."""
        return self._health.update(
            clock.monotonic(),
            is_connected=self._replica.status.quorum,
            caught_up=self.caught_up,
            confirmed_at=self._confirmed_at,
        )

    @property
    def applied(self) -> int:
        """The index of the last applied log entry."""
        return self._replica.applied

    @property
    def status(self) -> LogStatus:
        """The current status of the log."""
        return self._replica.status

    async def register(self, name: str) -> int:
        """Register a new client session and return its proposer id.

        Raises:
            LogPartitioned: there is no quorum. Errors from `Replica.register` also propagate.
        """
        async with self._quorum.required():
            return await self._replica.register(name)

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        """Propose `command`, and return its outcome once reads on every member are certain to reflect it.

        The proposal continues if the call is cancelled, and a retry waits for it. A slow cluster would otherwise get
        every command several times, and become slower still.

        Raises:
            LogPartitioned: there is no quorum. Errors from `Replica.propose` also propagate.
        """
        request_id = proposer, sequence
        proposal = self._proposals.get(request_id)
        if proposal is None:
            self._require_space(command)
            proposal = asyncio.create_task(self._propose(proposer, sequence, acknowledged, command, actor))
            proposal.add_done_callback(partial(self._forget_proposal, request_id))
            self._proposals[request_id] = proposal

        await asyncio.wait([proposal])  # Unlike `await proposal`, this does not pass on a cancellation.
        return proposal.result()

    async def _propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor
    ) -> CommandResult:
        try:
            async with asyncio.timeout(MAX_PROPOSAL_SECONDS), self._quorum.required():
                result = await self._replica.propose(
                    proposer, sequence, acknowledged, command, actor, wait_until_visible=self._wait_until_visible
                )
        except TimeoutError as error:
            raise LogUnavailable(f"the proposal got no result within {MAX_PROPOSAL_SECONDS:g} s") from error
        metrics.COMMANDS.labels(command_name(command), result.status.value).inc()
        metrics.APPLIED_INDEX.set(self._replica.applied)
        return result

    async def _wait_until_visible(self, result: CommandResult) -> None:
        if self._stability:
            await self._stability.stable_at(required_stable_index(result.index, result.index, result.mod_index))
        else:
            self._replica.allow_tombstone_compaction(result.index)

    def _forget_proposal(self, request_id: tuple[int, int], proposal: asyncio.Task[CommandResult]) -> None:
        del self._proposals[request_id]
        if not proposal.cancelled():
            proposal.exception()  # Its caller may have left, and asyncio would then log the error.

    async def sync(self) -> int:
        """Wait until every write acknowledged before this call is applied, and return the read index.

        Raises:
            LogUnavailable: the read index was not applied in time. This takes at most twice SYNC_TIMEOUT_SECONDS.
            LogPartitioned: there is no quorum.
        """
        return await self._coalescer.join()

    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS.

        Raises:
            LogUnavailable: the replica has stopped, or the server is stopping.
        """
        if not self._progress().differs_from(seen, resources_only=resources_only) and not self._is_stopping:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds_to_tick(HEARTBEAT_SECONDS)) as timeout:
                    self._progress_waiters[timeout] = self._leadership()
                    try:
                        while not self._progress().differs_from(seen, resources_only=resources_only):
                            await self._replica.wait_applied(self.applied + 1)
                    finally:
                        del self._progress_waiters[timeout]

        if self._is_stopping:
            raise LogUnavailable("the metadata server is stopping")
        return self._progress()

    async def wait_stable(self, index: int) -> None:
        """Wait until reads on every member reflect the log up to `index`, which this member has applied."""
        if self._stability:
            await self._stability.stable_at(index)

    @asynccontextmanager
    async def track_caught_up(self, on_ready: Callable[[], None]) -> AsyncIterator[None]:
        """Keep `caught_up` and `check_health` accurate for the duration of the block.

        `on_ready` is called the first time that the node has caught up.
        """
        tasks = [
            asyncio.create_task(self._check_periodically(on_ready), name="caught-up"),
            asyncio.create_task(self._quorum.watch(), name="quorum"),
            asyncio.create_task(self._watch_health(), name="health"),
        ]
        try:
            yield
        finally:
            self._is_stopping = True
            self._report_leadership()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self._coalescer.close()

    def _leadership(self) -> LeaderStatus:
        status = self._replica.status
        return LeaderStatus(status.term, status.leader, self.caught_up)

    def _progress(self) -> Progress:
        return Progress(self.applied, self._leadership(), self._replica.applied_state.resources_mod_index)

    def _report_leadership(self) -> None:
        """End the calls of `next_progress` whose leadership is out of date. It can change without a log entry."""
        leadership = self._leadership()
        for timeout, seen in self._progress_waiters.items():
            if (seen != leadership or self._is_stopping) and not timeout.expired():
                timeout.reschedule(0.0)

    async def _watch_health(self) -> None:
        while True:
            self.check_health()
            self._report_leadership()
            await next_tick(HEALTH_SECONDS)

    async def _check_periodically(self, on_ready: Callable[[], None]) -> None:
        reported = False
        while True:
            reason = await self._check()
            if not reason and not reported:
                on_ready()
                reported = True
            self._publish_status(reason)
            self._report_leadership()
            await asyncio.sleep(RETRY_SECONDS if reason else seconds_to_tick(CHECK_SECONDS))

    async def _check(self) -> str:
        """Confirm that the node has caught up. Return "" on success, otherwise the reason for the failure."""
        started_at = clock.monotonic()
        age_seconds = self._stability.heartbeat_age_seconds if self._stability else float("inf")
        if age_seconds < MAX_HEARTBEAT_AGE_SECONDS and self.caught_up and self._replica.status.quorum:
            self._confirmed_at = max(self._confirmed_at, started_at - age_seconds)
            return ""

        try:
            await self.sync()
        except LogUnavailable as error:
            return self._replica.status.joining or str(error)
        if joining := self._replica.status.joining:
            return joining
        self._confirmed_at = started_at
        return ""

    def _publish_status(self, reason: str) -> None:
        status = self._replica.status
        caught_up = self.caught_up
        metrics.APPLIED_INDEX.set(self._replica.applied)
        metrics.COMMIT_INDEX.set(status.commit)
        metrics.TERM.set(status.term)
        metrics.IS_LEADER.set(status.is_leader)
        metrics.CAUGHT_UP.set(caught_up)
        metrics.STATE_BYTES.set(self._replica.state_bytes)
        history = self._replica.history_usage
        metrics.HISTORY_USAGE.set(history.events / history.policy.max_events)
        metrics.SLOWED_SHARES.set(len(history.slowed))
        metrics.VOTERS.set(status.voters)
        metrics.TOLERATED_FAILURES.set(status.tolerated_failures)

        if self._last_logged != (caught_up, status.leader):
            self._last_logged = (caught_up, status.leader)
            fields = {"caught_up": caught_up, "leader": status.leader, "term": status.term, "applied": self.applied}
            if not caught_up:
                fields["reason"] = reason
            log.info("metadata_status", extra=fields)

    async def _sync_once(self) -> int:
        requested_at = clock.boottime()
        try:
            async with asyncio.timeout(self._sync_seconds), self._quorum.required():
                index = await self._replica.sync()
        except TimeoutError as error:
            message = f"could not confirm within {self._sync_seconds:g} s that all committed entries are applied"
            raise LogUnavailable(message) from error
        if self._stability:
            self._stability.on_read_index(requested_at, index)
        return index
