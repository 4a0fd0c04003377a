"""Selection and ordering of the members that may store durable copies of a repository's blobs.

The same order is used for a pushed manifest and for its layers while they are being uploaded.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping

from consensus.model.policy import ReplicationPolicy
from node.cluster.this_member import ThisMember
from replication.durability.quorum import QuorumCandidate
from replication.placement.rules import denied_regions, durability_of, filtered_regions, likely_regions
from replication.reports import MemberReport

LIMITED_ROLE_REASON = "the member is an edge or a witness, so its copies do not count"


def candidates(
    this_member: ThisMember,
    known_members: Mapping[str, MemberReport],
    policy: ReplicationPolicy,
    repository: str,
    drained: Container[str] = (),
    *,
    limited: Container[str] = (),
) -> Iterator[tuple[QuorumCandidate, str]]:
    """Yield this member and each known member, with the reason why its copies do not count (empty if they do).

    This member ranks first, followed by the regions in which the policy places the repository's images. Regions that
    want only some platforms follow the others, and the `drained` regions rank last. Within a group, nearer members
    rank first. `limited` has the names of the witnesses and the edges.
    """
    denied = denied_regions(policy, repository)
    likely = likely_regions(policy, repository)
    filtered = filtered_regions(policy, repository)

    def exclusion_reason(member: str, region: str) -> str:
        if region in denied:
            return "a residency rule denies the repository's blobs in this region"
        return LIMITED_ROLE_REASON if member in limited else ""

    own_candidate = QuorumCandidate(this_member.member, this_member.region, (0.0, 0.0))
    yield own_candidate, exclusion_reason(this_member.member, this_member.region)
    for name, report in sorted(known_members.items()):
        if not report.region:
            continue

        # The replicator reached this member earlier, but has lost contact with it.
        is_unreachable = bool(report.store) and report.round_trip_seconds is None
        group = 1.0 if report.region in likely else 2.0
        if report.region in filtered:
            group += 1
        if report.region in drained:
            group += 3
        # Round the round-trip time, so that members at a similar distance do not swap places from blob to blob.
        distance = round(report.round_trip_seconds or 0.0, 2)
        candidate = QuorumCandidate(name, report.region, (group, distance), is_unreachable)
        yield candidate, exclusion_reason(name, report.region)


def recipients(
    this_member: ThisMember,
    known_members: Mapping[str, MemberReport],
    policy: ReplicationPolicy,
    repository: str,
    drained: Container[str] = (),
    *,
    limited: Container[str] = (),
) -> tuple[str, ...]:
    """Return the other members that will probably have to store copies of a push to `repository`."""
    rule = durability_of(policy, repository)
    ranked = candidates(this_member, known_members, policy, repository, drained, limited=limited)
    eligible = [candidate for candidate, exclusion in ranked if not exclusion]
    eligible.sort(key=lambda candidate: (candidate.is_unreachable, candidate.rank))

    chosen = dict[str, str]()  # One member for each region.
    for candidate in eligible:
        if rule and len(chosen) < rule.copies:
            chosen.setdefault(candidate.region, candidate.member)
    return tuple(member for member in chosen.values() if member != this_member.member)
