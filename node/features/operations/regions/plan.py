"""Decides whether a region may be drained, and whether a drained region can be stopped. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from node.errors import Conflict
from node.management.member_health import MemberHealth
from node.metadata.drains import Drain

QUIET_SECONDS = 5.0  # The time without a client request after which DNS caches are assumed to have expired.


def next_drain(region: str, wanted: Drain, drains: Mapping[str, Drain], members: Sequence[MemberHealth]) -> Drain:
    """Return the drain to record for a region, given the active `drains`. An active drain is never shortened.

    Raises:
        Conflict: no other region is healthy, or a drain with an end would replace one without.
    """
    current = drains.get(region)
    if current and current.until_ms is None:
        if wanted.until_ms is not None:
            raise Conflict(f"region {region} is already drained without a time limit: undrain it first")
        return current

    remaining = [report for report in members if report.region != region and report.region not in drains]
    if all(report.reason for report in remaining):
        raise Conflict(f"cannot drain {region}: no other region is healthy, so clients would have nowhere to go")

    if current is None:
        return wanted
    until_ms = None if wanted.until_ms is None else max(wanted.until_ms, current.until_ms or 0)
    return Drain(current.cluster_id, current.since_ms, until_ms)


@dataclass(frozen=True, kw_only=True)
class DrainProgress:
    """The facts about a drained region.

    Attributes:
        drained: All drained regions. Their voters do not count, because they may be stopped at any time.
        leader: The leader, or None if no leader has just confirmed these facts.
        blobs: The number of blobs that depend on the region.
        stuck_blob: One of those that no other member may store, or "".
        intent_holders: The members that may have acknowledged blobs which the log does not have yet.
    """

    region: str
    drained: Collection[str]
    drained_seconds: float
    members: Sequence[MemberHealth]
    voters: Collection[str]
    needed_voters: int
    leader: str | None
    blobs: int = 0
    stuck_blob: str = ""
    intent_holders: Collection[str] = ()

    def waiting_for(self) -> Iterator[str]:
        """Yield a phrase for each condition that must still be met before the region can be stopped."""
        own = [report for report in self.members if report.region == self.region]
        if self.leader is None:
            yield "a leader: the cluster has no quorum, or is holding an election"
        elif any(report.member == self.leader for report in own):
            yield f"the leadership to move away from {self.leader}"

        others = (report for report in self.members if report.region not in self.drained)
        up = sum(report.caught_up and report.member in self.voters for report in others)
        needed = self.needed_voters
        if up < needed:
            yield (
                f"a quorum without {self.region}: it takes {needed} running voters in regions that are not drained, "
                f"and the cluster has {up}. Start or promote a member, or undrain another region"
            )

        if self.stuck_blob:
            yield (
                f"a member that may store {self.stuck_blob}: the other members are unreachable or drained, or "
                "their roles or the residency rules exclude them"
            )
        if self.blobs:
            yield f"{_count(self.blobs, 'blob')} to be copied to another region"

        if uploads := sum(report.uploads for report in own):
            yield f"{_count(uploads, 'upload')} to finish"
        for report in own:
            if report.member in self.intent_holders:
                yield f"{report.member} to record the blobs that it has acknowledged"
        for report in own:
            if not report.address:
                yield f"a response from {report.member}, which may still have clients"
        for report in own:
            if not report.reason:
                yield f"{report.member} to fail /healthz"

        idle_seconds = [report.idle_seconds for report in own if report.address]
        if min([self.drained_seconds, *idle_seconds]) < QUIET_SECONDS:
            yield f"{QUIET_SECONDS:g} s without a client request"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
