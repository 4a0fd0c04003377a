"""Decides whether a region may be drained, and whether a drained region can be stopped. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from node.cluster.drains import Drain
from node.errors import Conflict
from node.features.operations.regions.report import MemberHealth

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
    if all(each.reason or each.region in (region, *drains) for each in members):
        raise Conflict(
            f"cannot drain {region}: no other region is healthy, so clients would have nowhere to go. "
            "See `meridian region list`"
        )
    if current is None:
        return wanted
    return Drain(current.cluster_id, current.since_ms, wanted.until_ms and max(wanted.until_ms, current.until_ms or 0))


@dataclass(frozen=True, kw_only=True)
class DrainProgress:
    """The facts about a drained region.

    Attributes:
        drained: All drained regions. Their voters do not count, because they may be stopped at any time.
        leader: The leader, or None if no leader has just confirmed these facts.
        blobs: The number of blobs that depend on the region.
        stuck_blob: One of those that no other member may store, or "".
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

    def waiting_for(self) -> Iterator[str]:
        """Yield a phrase for each condition that must still be met before the region can be stopped."""
        own = [each for each in self.members if each.region == self.region]
        if self.leader is None:
            yield "a leader: the cluster has no quorum, or is holding an election"
        elif any(each.member == self.leader for each in own):
            yield f"the leadership to move away from {self.leader}"
        others = (each for each in self.members if each.region not in self.drained)
        up = sum(each.caught_up and each.member in self.voters for each in others)
        if up < (needed := self.needed_voters):
            yield (
                f"a quorum without {self.region}: it takes {needed} running voters in regions that are not drained, "
                f"and the cluster has {up}. Start or promote a member, or undrain another region"
            )
        if self.stuck_blob:
            yield (
                f"a member that may store {self.stuck_blob}: the other members are unreachable or drained, or "
                "residency or pull-only rules exclude them"
            )
        if self.blobs:
            yield f"{_count(self.blobs, 'blob')} to be copied to another region"
        if uploads := sum(each.uploads for each in own):
            yield f"{_count(uploads, 'upload')} to finish"
        yield from (f"a response from {each.member}, which may still have clients" for each in own if not each.address)
        yield from (f"{each.member} to fail /healthz" for each in own if not each.reason)
        if min([self.drained_seconds, *(each.idle_seconds for each in own if each.address)]) < QUIET_SECONDS:
            yield f"{QUIET_SECONDS:g} s without a client request"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
