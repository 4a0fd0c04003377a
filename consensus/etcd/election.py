"""The choice of the leader, which grants read leases. Writes to the log do not pass through it.

Safety rests on the key `term` alone. A member takes over with a compare-and-swap of that key, in the transaction that
appends the first entry of its term. The leader confirms its leadership with a barrier: if its view still has its own
term afterwards, no other member had taken over when the barrier started. Every entry that the view gains before another
term precedes that term's first entry, so the confirmed commit index follows the watch.

A member may therefore take over at any time, and the rest decides only when that is useful:

- The key `leader` has an etcd lease, and disappears when the leader dies or is cut off from etcd.
- A leader that reaches etcd may be cut off from the members. A voter that reaches more members replaces it.
- etcd extends all leases by several seconds when its own leader changes. A voter that has had to reconnect to etcd
  therefore does not wait for the key if it reaches a majority of the members, but not the leader.
- An operator, or a leader that stops, asks a member to take over.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextlib import suppress

import msgspec

from consensus.errors import LogError
from consensus.etcd.client import changed_at, put
from consensus.etcd.follower import LogFollower
from consensus.etcd.keys import Term
from consensus.etcd.peers import MemberLinks
from consensus.etcd.writer import LogWriter
from consensus.leases import LEASE_SECONDS
from consensus.log.port import LeaderProof, Transition, leader_transitions
from consensus.system import clock, entropy
from consensus.system.broadcast import Broadcast

CONFIRM_SECONDS = 0.25
TTL_SECONDS = 2  # Of the etcd lease. etcd raises it to 1.5 times its own election timeout if that is longer.
RENEW_SECONDS = 0.5
CHALLENGE_SECONDS = 2.0  # How long a voter must reach more members than the leader before it takes over.
UNREACHABLE_LEADER_SECONDS = 1.0  # How long a voter that has reconnected to etcd waits for its link to the leader.
MINORITY_DELAY_SECONDS = 1.5  # The head start of the voters that reach most members.
LEARNER_DELAY_SECONDS = 10.0  # A learner leads only if no voter does.

_logger = logging.getLogger(__name__)


class EtcdElection:
    """One member's part in the choice of the leader. `run` must be running.

    Attributes:
        can_lead: Set this to False while the member's state cannot follow the log.
        changed: Notified when the leader, the term or the confirmation may have changed.
    """

    def __init__(
        self, follower: LogFollower, writer: LogWriter, links: MemberLinks, transitions: deque[Transition]
    ) -> None:
        self.can_lead = True
        self.changed = Broadcast()
        self._follower = follower
        self._view = follower.view
        self._keys = follower.keys
        self._writer = writer
        self._links = links
        self._transitions = transitions
        self._nonce: str | None = None  # Of this member's newest attempt. None once it has given up that term.
        self._lease = 0
        self._confirmed_at: float | None = None
        self._requested_term = 0  # The term whose leader this member has been asked to replace.
        self._interrupted_term = -1  # The last term in which this member has lost its connection to etcd.
        self._followed: tuple[int, str | None] = (0, None)
        self._wake = asyncio.Event()

    @property
    def is_leader(self) -> bool:
        """Whether the view has this member as the leader. It may have been replaced without knowing it yet."""
        return self._view.term.nonce == self._nonce

    @property
    def leader(self) -> str | None:
        """The name of the leader, or None if there is none or etcd is unreachable."""
        name = self._view.term.leader
        is_alive = self._view.leader_reach is not None and self._follower.is_reachable
        return name if self.is_leader or (is_alive and name != self._links.local_name) else None

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation. Once it has been withdrawn, there is no other in the same term."""
        if not self.is_leader or self._confirmed_at is None:
            return None
        return LeaderProof(self._view.term.number, self._view.term_start_index, self._confirmed_at, self._view.commit)

    def take_over(self, term: int) -> None:
        """Try once to replace the leader of `term`."""
        self._requested_term = term
        self._wake.set()

    def resign(self) -> None:
        """Give up this member's term for good."""
        self._nonce = self._confirmed_at = None
        self.on_change()

    def on_change(self) -> None:
        """React to a change of the view or the connection."""
        if self._follower.problem and self._view.revisions:
            self._interrupted_term = self._view.term.number
        previous = self._followed
        self._followed = (self._view.term.number, self.leader)
        if previous != self._followed:
            _, old_leader = previous
            _, new_leader = self._followed
            self._transitions.extend(leader_transitions(clock.wall_ms(), old_leader, new_leader))
            self._wake.set()
        if previous != self._followed or self.is_leader:
            self.changed.notify()

    async def run(self) -> None:
        """Campaign and lead until cancelled."""
        while True:
            await self._wait_until_needed()
            try:
                await self._campaign()
            except LogError as error:
                _logger.debug("etcd_campaign_failed", extra={"reason": str(error)})
                await asyncio.sleep(CONFIRM_SECONDS)
            if self.is_leader:
                async with asyncio.TaskGroup() as tasks:
                    renewing = tasks.create_task(self._renew())
                    await self._confirm()
                    renewing.cancel()
            self.resign()

    async def _wait_until_needed(self) -> None:
        since = 0.0
        situation = None
        while True:
            self.on_change()
            delay = self._delay_seconds()
            now = clock.monotonic()
            current = (self._view.term.number, delay is None, self.leader)
            if current != situation:
                situation = current
                since = now
            if delay is not None and now >= since + delay:
                return
            self._wake.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(CONFIRM_SECONDS):
                    await self._wake.wait()

    def _delay_seconds(self) -> float | None:
        """Return how long the present situation must last before this member takes over, or None if it should not."""
        member = self._links.local_member
        view = self._view
        if member is None or not member.is_full_region or not self.can_lead or self._follower.problem:
            return None
        if self._requested_term == view.term.number:
            return 0.0

        has_majority = 2 * self._links.reach > sum(other.is_full_region for other in view.membership.members)
        if self.leader is not None:
            is_suspect = self._interrupted_term == view.term.number and self.leader not in self._links.connected
            if member.voter and has_majority and is_suspect:
                return UNREACHABLE_LEADER_SECONDS
            reaches_more = self._links.reach > (view.leader_reach or 0)
            return CHALLENGE_SECONDS if member.voter and reaches_more else None
        if not member.voter:
            return LEARNER_DELAY_SECONDS
        return 0.0 if has_majority else MINORITY_DELAY_SECONDS

    async def _campaign(self) -> None:
        keys = self._keys
        view = self._view
        self._requested_term = 0
        unchanged = changed_at(keys("term"), view.revisions["term"])
        number = view.term.number + 1
        self._lease = await self._follower.connection.grant_lease(TTL_SECONDS)
        self._nonce = entropy.token_bytes(8).hex()
        term = msgspec.json.encode(Term(number, self._links.local_name, self._nonce))
        operations = [put(keys("term"), term), put(keys("leader"), b"%d" % self._links.reach, self._lease)]
        await self._writer.write("n", [b""], [unchanged], operations)

    async def _confirm(self) -> None:
        """Confirm the leadership repeatedly. Return once it is lost, or too old to grant a lease."""
        succeeded_at = clock.boottime()
        while self.is_leader and self._view.leader_reach is not None and self.can_lead and self._links.local_member:
            started_at = clock.boottime()
            if started_at - succeeded_at > LEASE_SECONDS:
                return
            with suppress(LogError):
                await self._follower.barrier()
                self._confirmed_at = succeeded_at = started_at
                self.changed.notify()
            await asyncio.sleep(started_at + CONFIRM_SECONDS - clock.boottime())

    async def _renew(self) -> None:
        is_own_term = changed_at(self._keys("term"), self._view.revisions["term"])
        while True:
            started_at = clock.monotonic()
            with suppress(LogError):
                connection = self._follower.connection
                reach = self._links.reach
                await connection.renew_lease(self._lease, self._follower.timeout_seconds)
                if reach != self._view.leader_reach:
                    await connection.write([is_own_term], [put(self._keys("leader"), b"%d" % reach, self._lease)])
            await asyncio.sleep(started_at + RENEW_SECONDS - clock.monotonic())
