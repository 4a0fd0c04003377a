"""Compares this node's clock with those of the other members, and with the time since the machine booted."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime
from statistics import median_low

from consensus.system import clock
from consensus.system.ticks import next_tick
from node.health.clock_check import WARNING_SECONDS
from node.runtime.majority_time import MajorityTimeFile
from replication.peers.client import IDENTITY_PATH
from replication.peers.directory import PeerError
from replication.peers.messages import PeerRequest, PeerRequester

MAX_SKEW_SECONDS = clock.JUMP_SECONDS
RESPONSE_TIMEOUT_SECONDS = 4.0
MEASURE_SECONDS = 60.0  # The interval between measurements of the majority's time while this node's clock agrees.
POLL_SECONDS = 1.0  # The same interval while it disagrees, or while the majority's time is unknown.

log = logging.getLogger(__name__)


class ClockSkewCheck:
    """The clock-skew check of one node.

    `others` returns the names of the other members whose clocks count. `peers` may be None if there are none. Each
    clock is represented by the Unix time in milliseconds at which this machine booted according to that clock, because
    this value is constant. `is_plausible` is a further check for a node without other members.
    """

    def __init__(
        self,
        peers: PeerRequester | None,
        others: Callable[[], Collection[str]],
        is_plausible: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_plausible = is_plausible
        self._peers = peers
        self._others = others
        self._jumps = clock.ClockJumps()

    async def is_in_sync(self) -> bool:
        """Return whether a majority of all members, including this one, have about this node's time.

        A node without other members distrusts its clock after a jump, for an hour or until the jump is undone.
        """
        if not self._others():
            return abs(self._jumps.unsettled_seconds()) <= MAX_SKEW_SECONDS and self._is_plausible()
        clocks = await self._read_clocks()
        return self._is_confirmed(clock.booted_ms(), clocks, 1000 * MAX_SKEW_SECONDS)

    async def measure_majority(self) -> int | None:
        """Return when this machine booted by the majority's clocks, or None unless a majority responds and agrees."""
        clocks = await self._read_clocks()
        median_ms = median_low(clocks)
        return median_ms if self._is_confirmed(median_ms, clocks, clock.TOLERANCE_MS) else None

    async def publish_majority_time(self, file: MajorityTimeFile) -> None:
        """Keep the file up to date until cancelled. Without a majority, it keeps its last value."""
        measured_at = -math.inf
        was_wrong = False
        while True:
            majority_ms = file.now_ms()
            skew_ms = 0 if majority_ms is None else clock.wall_ms() - majority_ms
            is_wrong = abs(skew_ms) > 1000 * WARNING_SECONDS
            if is_wrong and not was_wrong:
                log.warning("clock_differs", extra={"seconds": skew_ms // 1000})
            was_wrong = is_wrong

            if majority_ms is None or is_wrong or clock.monotonic() - measured_at >= MEASURE_SECONDS:
                measured_at = clock.monotonic()
                booted_ms = await self.measure_majority()
                if booted_ms is not None:
                    with suppress(OSError):  # If the disk is full, the last value stays.
                        await asyncio.to_thread(file.write, booted_ms)
            await next_tick(POLL_SECONDS)

    def _is_confirmed(self, booted_ms: int, clocks: Sequence[int], tolerance_ms: float) -> bool:
        agreeing = sum(abs(other_ms - booted_ms) <= tolerance_ms for other_ms in clocks)
        return agreeing > (1 + len(self._others())) / 2

    async def _read_clocks(self) -> list[int]:
        """Return the clocks of this node and of the members that respond."""
        replies = await asyncio.gather(*map(self._read_clock, self._others()))
        return [clock.booted_ms(), *(reply for reply in replies if reply is not None)]

    async def _read_clock(self, member: str) -> int | None:
        """Read a member's clock from the Date header of any response, whose latency is well within the allowed skew."""
        assert self._peers
        request = PeerRequest("GET", IDENTITY_PATH, RESPONSE_TIMEOUT_SECONDS)
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                response = await self._peers.request(member, request)
            peer_time = parsedate_to_datetime(dict(response.headers).get("date", "")).timestamp()
        except PeerError, TimeoutError, ValueError:
            return None
        return int(1000 * (peer_time - clock.boottime()))
