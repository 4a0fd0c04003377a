"""How much a region lacks of the blobs that replication rules require there."""

from __future__ import annotations

from consensus.state.read.view import ReadTxn
from node.cluster import calls
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.members import members
from node.schemas.base import NoArguments, Schema
from node.schemas.replication import MemberStatus
from node.units import format_duration, format_size


class RuleBacklog(Schema, frozen=True):
    """The backlog of the member of a region that lacks the most.

    Attributes:
        is_complete: Whether every member has reported a full count. Otherwise `missing_bytes` is a lower bound.
        eta_seconds: The time until the rules are met, or null if it is unknown.
    """

    missing_bytes: int
    is_complete: bool
    eta_seconds: float | None = None

    @property
    def is_met(self) -> bool:
        """Whether the region is known to lack nothing."""
        return self.is_complete and not self.missing_bytes

    def describe(self, region: str) -> str:
        """Return the backlog as a clause."""
        if self.is_met:
            return f"region {region} has everything that its replication rules require"
        if not self.missing_bytes:
            return f"region {region} has not reported how much its replication rules still lack"

        amount = ("" if self.is_complete else "at least ") + format_size(self.missing_bytes)
        estimate = f", which takes about {format_duration(self.eta_seconds)}" if self.eta_seconds else ""
        return f"region {region} still lacks {amount} that its replication rules require{estimate}"


async def rule_backlog(cluster: ClusterClient, region: str) -> RuleBacklog:
    """Ask the members of a region for their backlogs. Nobody is asked if no rule selects the region."""

    def read_targets(txn: ReadTxn) -> tuple[int, list[str]]:
        current = txn.policy()
        is_selected = region in current.policy.target_regions
        own = [member.name for member in members(txn) if member.region == region and member.is_full_region]
        return current.version, own if is_selected else []

    version, names = await cluster.this_member.read_local(read_targets)
    replies = await cluster.call_each(names, calls.replication, NoArguments())
    backlogs = [_member_backlog(reply, version) for reply in replies]
    largest = max(backlogs, key=lambda backlog: backlog.missing_bytes, default=RuleBacklog(0, is_complete=True))
    return RuleBacklog(largest.missing_bytes, all(backlog.is_complete for backlog in backlogs), largest.eta_seconds)


def _member_backlog(reply: MemberStatus | UnreachableMember, policy_version: int) -> RuleBacklog:
    report = reply.replication.backlog if isinstance(reply, MemberStatus) and reply.replication else None
    if report is None or report.policy < policy_version:
        return RuleBacklog(0, is_complete=False)
    if report.remaining_bytes is None:
        return RuleBacklog(report.size_bytes, is_complete=False)
    return RuleBacklog(report.remaining_bytes, is_complete=True, eta_seconds=report.eta_seconds)
