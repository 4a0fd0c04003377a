"""The etcd implementation of the log port."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress

from consensus.errors import InvalidCommand, LogCompacted, LogError, LogUnavailable, MembershipRefused
from consensus.etcd.client import changed_at, put
from consensus.etcd.election import CONFIRM_SECONDS, EtcdElection
from consensus.etcd.follower import LogFollower
from consensus.etcd.peers import ALIVE_SECONDS, MemberLinks
from consensus.etcd.writer import LogWriter
from consensus.log.port import MAX_PAYLOAD_BYTES, Entry, LeaderProof, LogStatus, Transition
from consensus.model.members import Membership
from consensus.system import clock
from consensus.transport.log_throttle import ThrottledLogger

LEADER_UNREACHABLE_SECONDS = 5.0  # Long enough for another member to replace a leader that has died.
TRIM_RETRY_SECONDS = 1.0

_RETRY_SECONDS = 0.2

_logger = logging.getLogger(__name__)


class EtcdLog:
    """The log of one member on etcd. It implements `Log`, `Leadership` and `MembershipLog` of `consensus.log.port`.

    Create it inside a running event loop, and use it only on that loop. It connects in the background, and needs no
    etcd to start. The caller passes the messages of the transport to `links`.
    """

    def __init__(self, follower: LogFollower, links: MemberLinks, transitions: deque[Transition]) -> None:
        self.links = links
        self.view = follower.view
        self._follower = follower
        self._writer = LogWriter(follower)
        self.election = EtcdElection(follower, self._writer, links, transitions)
        self._leader_linked_at = clock.monotonic()
        self._stopped = ""
        self._is_closed = False
        self._failed_trim: tuple[int, int] | None = None  # The arguments of `compact`.
        self._log = ThrottledLogger(_logger)
        follower.on_change = self._on_change
        links.on_take_over = self.election.take_over
        links.update()
        self._task = asyncio.create_task(self._run(), name="etcd")

    async def append(self, payload: bytes) -> int:
        """Append an entry and return its index once it is committed (see `Log.append`)."""
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise InvalidCommand(f"log entry too large: {len(payload)} bytes, the limit is {MAX_PAYLOAD_BYTES}")
        self._check_member()
        return await self._writer.append(payload)

    async def entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield batches of committed entries with index > `after`, waiting for new ones (see `Log.entries`)."""
        view = self.view
        while not self._is_closed:
            self._check_running()
            if after < view.floor.index:
                raise LogCompacted(
                    f"cannot read the entries after {after}: the log is trimmed up to {view.floor.index}"
                )
            if after >= view.commit:
                await self._follower.changed.wait()
                continue
            try:
                batch = view.tail.batch(after) or await self._follower.fetch(after)
            except LogError:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            after = batch[-1].index
            yield batch

    async def read_index(self) -> int:
        """Return the index of the last entry, after a barrier that goes through etcd's own log."""
        self._check_member()
        await self._follower.barrier()
        return self.view.commit

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Trim the entries that this member and a majority of the voters no longer need (see `Log.compact`)."""
        self._check_running()
        self._failed_trim = None
        try:
            if member := self.links.local_member:
                await self._writer.trim(member.id, min(upto, self.view.commit), keep_bytes)
        except LogError as error:
            self._failed_trim = upto, keep_bytes
            self._log.warning("etcd_trim_failed", "", reason=str(error))

    async def change_membership(self, membership: Membership) -> int:
        """Append the next version of the membership (see `MembershipLog.change_membership`). It needs no leader."""
        self._check_member()
        view = self.view
        key = self._follower.keys("members")
        if membership.version != view.membership.version + 1 or not view.revisions:
            raise LogUnavailable(self._follower.problem or "another membership change is in progress; try again")
        if reason := self.links.refusal(membership):
            raise MembershipRefused(reason)
        if membership.etcd != view.membership.etcd:
            raise MembershipRefused("the cluster already runs on etcd")

        leader = self.election.leader or ""
        old = view.membership.get(leader)
        new = membership.get(leader)
        if old and (new is None or (old.voter and not new.voter)):
            raise MembershipRefused(f"{old.name} is the leader: move the leadership to another voter first")

        payload = membership.encode()
        unchanged = changed_at(key, view.revisions["members"])
        batch = await self._writer.write("m", [payload], [unchanged], [put(key, payload)])
        return batch.last_index

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation, or None (see `Leadership.leader_proof`)."""
        return self.election.leader_proof

    async def leadership_changed(self) -> None:
        """Wait until the leadership confirmation, the term, the known leader or the quorum status changes."""
        self._check_running()
        await self.election.changed.wait()

    async def transfer_leadership(self, peer: str | None = None) -> bool:
        """Ask `peer`, or else the nearest voter, to take over. Return False if that is not possible."""
        successor = peer or next(iter(self.links.responding_voters()), "")
        return self.election.is_leader and self.links.send(successor, "take_over")

    async def move_leader(self, peer: str) -> None:
        """Make `peer` the leader. This works on any member, and repeats the request with no time limit."""
        while self.election.leader != peer:
            self._check_member()
            if peer == self.links.local_name:
                self.election.take_over(self.view.term.number)
            else:
                self.links.send(peer, "take_over")
            await self.election.changed.wait(_RETRY_SECONDS)

    @property
    def status(self) -> LogStatus:
        """The current status. Without etcd, or without a link to the leader, this member counts as having no quorum."""
        view = self.view
        election = self.election
        member = self.links.local_member
        problem = self._follower.problem or self._writer.problem
        if not self._follower.is_reachable:
            problem = problem or "etcd is unavailable: it has not answered for several seconds"

        reaches_leader = clock.monotonic() - self._leader_linked_at < LEADER_UNREACHABLE_SECONDS
        if not reaches_leader:
            problem = problem or f"this member cannot reach {election.leader}, which grants the read leases"
        return LogStatus(
            term=view.term.number,
            leader=election.leader,
            is_leader=election.is_leader,
            first_index=view.floor.index + 1,
            commit=max(view.commit, self._follower.applied),
            quorum=self._follower.is_reachable and reaches_leader and member is not None,
            joining="this learner is about to become a voter" if member and member.promote else "",
            members=len(view.membership.members),
            voters=len(view.membership.voters),
            tolerated_failures=len(self.links.responding_voters()) if election.is_leader else 0,
            problem=problem,
        )

    async def close(self) -> None:
        """Stop the engine. Pending calls fail with LogUnavailable."""
        self._is_closed = True
        self._task.cancel()
        await asyncio.wait([self._task])
        self._stop("the log is closed")

    async def _run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                for work in (self._follower.run, self._writer.run, self.election.run, self._maintain_membership):
                    tasks.create_task(work())
                await self._retry_trims()
        except Exception as error:
            _logger.exception("etcd_engine_failed")
            self._stop(f"the etcd engine failed: {error!r}")

    async def _retry_trims(self) -> None:
        """Repeat a failed trim. A full etcd accepts no entries, so no further checkpoint would start one."""
        while True:
            await asyncio.sleep(TRIM_RETRY_SECONDS)
            if self._failed_trim:
                upto, keep_bytes = self._failed_trim
                await self.compact(upto, keep_bytes=keep_bytes)

    def _stop(self, reason: str) -> None:
        self._stopped = self._stopped or reason
        self.election.resign()
        self.election.changed.notify()
        self._follower.changed.notify()

    def _on_change(self) -> None:
        self.links.update()
        self.election.on_change()

    async def _maintain_membership(self) -> None:
        """Report to the leader, or as the leader, make the membership changes that need no operator."""
        reported_at = 0.0
        had_quorum = True
        while True:
            now = clock.monotonic()
            leader = self.election.leader
            if leader in {None, self.links.local_name} or leader in self.links.connected:
                self._leader_linked_at = now

            has_quorum = self.status.quorum
            if has_quorum != had_quorum:
                had_quorum = has_quorum
                self.election.changed.notify()

            change = self.links.next_change() if self.election.is_leader else None
            if change:
                with suppress(LogError):
                    await self.change_membership(change)
            elif now - reported_at >= ALIVE_SECONDS and self.links.send(self.view.term.leader, "alive"):
                reported_at = now
            await asyncio.sleep(CONFIRM_SECONDS)

    def _check_running(self) -> None:
        if self._stopped:
            raise LogUnavailable(self._stopped)

    def _check_member(self) -> None:
        self._check_running()
        if self.links.local_member is None:
            raise LogUnavailable("this node has been removed from the cluster")
