"""The queue in front of one member's log, through which the proposals of all of its processes pass.

It limits a share in three ways, and a proposal that has waited for too long is refused before it enters the log:

- **Proposals in flight**, by their cost (`Command.cost`). A share has one costly command in flight.
- **Time to apply.** Every member applies every entry, so each one measures what a share costs through all members. A
  share that has used more than its fraction of that time waits.
- **Events.** A share that is filling the history waits after each event (`consensus.state.read.rules.history_usage`).

The first two limits are far higher while no other share is writing.

The queue also protects the cluster from **overload**. All shares together have only as many proposals in flight as are
applied promptly by the cluster (`consensus.system.overload.ConcurrencyLimit`), so that they do not time out. The others
wait here.

The proposals of one share enter the log in the order of their arrival. The exceptions are that a costly command, or one
that waits because of its events, lets later ones pass, and that a refused proposal loses its place.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager

from consensus.errors import HistoryFull, LogBusy
from consensus.model.shares import is_access_share, is_limited
from consensus.state.commands.base import Actor, Command, Limit
from consensus.state.machine import ApplyCost
from consensus.state.read.rules.history_usage import HistoryUsage
from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import HOLD_SECONDS
from consensus.system.overload import ConcurrencyLimit

MAX_WAIT_SECONDS = 2.0  # Well below the timeout of a call to the metadata server. The proposer then tries again.
MAX_PROPOSALS = 1536  # Waiting or in flight. One share can have 1,024.
MAX_UNITS = 4096
CONTENDED_SHARE_UNITS = 256
MAX_COSTLY = 2

CONTENTION_SECONDS = 5.0  # How long a share counts as writing after its last command.
FREE_SECONDS = 0.002  # Of each command's time to apply. An ordinary push takes less, so it is never slowed down.
RECOMPILE_SECONDS = 0.01  # The charge for a change to resources, which every process has to compile.
IDLE_FRACTION = 0.5
CONTENDED_FRACTION = 0.05
# A cheap command takes longer than this only by chance, such as when Python collects garbage during it.
MAX_CHEAP_SECONDS = 0.05
# A costly command delays every other write, and the reads that wait for them. Under contention, the part of its time
# beyond LONG_SECONDS therefore counts LONG_WEIGHT times.
LONG_SECONDS = 0.01
LONG_WEIGHT = 10
BURST_SECONDS = 2.0  # A share may run this far ahead of its fraction.
MAX_DELAY_SECONDS = 10.0  # This bounds the effect of a member that applies a long backlog at once.

log = logging.getLogger(__name__)


class _Line:
    """The proposals of one share that wait to enter the log. Only the one that holds `front` may acquire capacity."""

    def __init__(self) -> None:
        self.front = FairQueue(1)
        self.length = 0


class ProposalQueue:
    """The queue of one replica. Use it from one event loop. See `OverloadDetector` for `is_overloaded`.

    Attributes:
        wan_seconds: The time that each proposal needs because this member is distant, which is no sign of overload.
    """

    def __init__(self, is_overloaded: Callable[[float], bool] = lambda _: False) -> None:
        self.history = HistoryUsage()
        self.wan_seconds = 0.0
        self._is_overloaded = is_overloaded
        self._proposals = FairQueue(MAX_PROPOSALS)
        self._units = FairQueue(MAX_UNITS)
        self._costly = FairQueue(MAX_COSTLY, share_limit=1)
        self._lines: dict[str, _Line] = {}  # Only of the shares that have proposals waiting.
        self._concurrency = ConcurrencyLimit(2 * MAX_PROPOSALS)
        self._in_flight = FairQueue(self._concurrency.value, share_limit=MAX_PROPOSALS)
        self._last_share = ""
        self._last_written_at = -math.inf
        self._contended_until = -math.inf
        # The monotonic times at which each share has made up for its time to apply, and for its events.
        self._time_paid_at: dict[str, float] = {}
        self._events_paid_at: dict[str, float] = {}

    @asynccontextmanager
    async def admit(self, command: Command, actor: Actor) -> AsyncIterator[None]:
        """Wait for the turn of the actor's share. The block must last until the command has been applied.

        Raises:
            LogBusy: the share's turn did not come within MAX_WAIT_SECONDS.
            HistoryFull: the share has to wait for longer than a request is held, because of its events.
        """
        share = actor.share
        if not is_limited(share):
            yield
            return

        if not self._proposals.try_acquire(share):
            raise _busy(share)
        try:
            with await self._wait_in_line(command, actor) as held:
                if actor.cheap_only:
                    held.callback(self._adjust_concurrency, clock.monotonic(), self._in_flight.used)
                yield
        finally:
            self._proposals.release(share)

    def charge(self, applied: Sequence[ApplyCost], history: HistoryUsage) -> None:
        """Account for entries that have been applied, whichever member proposed them."""
        now = clock.monotonic()
        self._set_history(history)
        for cost in applied:
            self._record_write(cost.share, now)
            if is_limited(cost.share):
                self._charge_time(cost, now)
                self._charge_events(cost, now)

    def _adjust_concurrency(self, admitted_at: float, concurrency: int) -> None:
        now = clock.monotonic()
        concurrency = max(concurrency, self._in_flight.used)
        is_overloaded = self._is_overloaded(now)
        self._concurrency.record(
            admitted_at, now, concurrency, is_overloaded=is_overloaded, wan_seconds=self.wan_seconds
        )
        self._in_flight.resize(self._concurrency.value)

    async def _wait_in_line(self, command: Command, actor: Actor) -> ExitStack:
        """Wait behind the share's earlier proposals, and then for the command's turn."""
        share = actor.share
        now = clock.monotonic()
        deadline = now + MAX_WAIT_SECONDS
        waits_for_events = self._events_paid_at.get(share, now) > now and Limit.EVENT_RATE in command.limits

        line = self._lines.setdefault(share, _Line())
        with ExitStack() as in_line:
            line.length += 1
            in_line.callback(self._leave_line, share)
            if not await line.front.acquire(share, seconds=MAX_WAIT_SECONDS):
                raise _busy(share)
            in_line.callback(line.front.release, share)

            if actor.cheap_only and not waits_for_events:
                return await self._wait_for_turn(command, actor, deadline)
        return await self._wait_for_turn(command, actor, deadline)

    def _leave_line(self, share: str) -> None:
        line = self._lines[share]
        line.length -= 1
        if not line.length:
            del self._lines[share]

    async def _wait_for_turn(self, command: Command, actor: Actor, deadline: float) -> ExitStack:
        """Acquire capacity for the command. Closing the result releases it."""
        share = actor.share
        needs = [(self._units, command.cost.units)]
        if not actor.cheap_only:
            needs.insert(0, (self._costly, 1))
        elif not is_access_share(share):
            needs.append((self._in_flight, 1))

        while True:
            if delay := self._delay_seconds(share, command):
                await asyncio.sleep(min(delay, deadline - clock.monotonic()))
                if clock.monotonic() >= deadline:
                    raise _busy(share)

            with ExitStack() as held:
                for queue, cost in needs:
                    if not await queue.acquire(share, cost, deadline - clock.monotonic()):
                        raise _busy(share)
                    held.callback(queue.release, share, cost)
                if not self._delay_seconds(share, command):  # Earlier commands may have been charged in the meantime.
                    return held.pop_all()

    def _delay_seconds(self, share: str, command: Command) -> float:
        now = clock.monotonic()
        time_delay = self._time_paid_at.get(share, -math.inf) - BURST_SECONDS - now
        events_delay = self._events_paid_at.get(share, now) - now
        if events_delay <= 0 or Limit.EVENT_RATE not in command.limits:
            return max(0.0, time_delay)

        if events_delay > HOLD_SECONDS:
            raise HistoryFull(
                f"the event history is nearly full and {share} has made too many of its changes, so it can make the "
                f"next one in {math.ceil(events_delay)} s. An administrator can raise max_events in ClusterSettings."
            )
        return max(time_delay, events_delay)

    def _record_write(self, share: str, now: float) -> None:
        if share != self._last_share:
            self._contended_until = self._last_written_at + CONTENTION_SECONDS
        self._last_share = share
        self._last_written_at = now
        self._units.share_limit = CONTENDED_SHARE_UNITS if now < self._contended_until else MAX_UNITS

    def _charge_time(self, cost: ApplyCost, now: float) -> None:
        is_bounded = not cost.is_costly and not cost.changed_resources
        cpu_seconds = min(cost.cpu_seconds, MAX_CHEAP_SECONDS) if is_bounded else cost.cpu_seconds
        seconds = max(0.0, cpu_seconds - FREE_SECONDS) + (RECOMPILE_SECONDS if cost.changed_resources else 0.0)
        if not seconds:
            return

        is_contended = now < self._contended_until
        if is_contended and cost.is_costly:
            seconds += (LONG_WEIGHT - 1) * max(0.0, cpu_seconds - LONG_SECONDS)

        fraction = CONTENDED_FRACTION if is_contended else IDLE_FRACTION
        self._time_paid_at = {share: paid_at for share, paid_at in self._time_paid_at.items() if paid_at > now}
        paid_at = self._time_paid_at.get(cost.share, now) + seconds / fraction
        self._time_paid_at[cost.share] = min(paid_at, now + BURST_SECONDS + MAX_DELAY_SECONDS)

    def _charge_events(self, cost: ApplyCost, now: float) -> None:
        if seconds_per_event := self.history.slowed.get(cost.share):
            paid_at = max(now, self._events_paid_at.get(cost.share, now))
            self._events_paid_at[cost.share] = paid_at + cost.events * seconds_per_event

    def _set_history(self, history: HistoryUsage) -> None:
        if history is self.history:
            return

        for share in history.slowed.keys() - self.history.slowed.keys():
            log.warning("share_slowed", extra={"share": share, "reason": "the event history is nearly full"})
        if history.policy != self.history.policy:
            self._events_paid_at.clear()
        for share in self._events_paid_at.keys() - history.slowed.keys():
            del self._events_paid_at[share]
        self.history = history


def _busy(share: str) -> LogBusy:
    return LogBusy(f"{share} is sending more changes than its share of the cluster allows. Retry shortly.")
