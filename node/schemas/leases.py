"""The read lease status that the metadata server reports to the admin API and the CLI.

All durations are in seconds and are relative to the time at which the report was built.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from consensus.leases import NEVER, read_rules
from consensus.log.port import Transition as Transition  # noqa: PLC0414  # Part of the report.

if TYPE_CHECKING:
    from consensus.leases.grantor import MemberLeaseStatus
    from consensus.leases.service import LeaseServiceReport


class HolderReport(msgspec.Struct, frozen=True, kw_only=True):
    """The leader's view of one member's read lease.

    Attributes:
        member: The name of the member.
        in_roster: Whether the member is allowed to hold a lease.
        applied: The applied index that the member sent in its last lease request.
        last_request_seconds_ago: The age of that request, or null if the member has sent none in this term.
        lease_seconds: The remaining time for which the leader treats the member's lease as valid.
        suspended_seconds: The remaining time for which the member is not granted a new lease.
        delays_writes: Whether writes wait for the member for longer than its round-trip time explains.
        reason: The reason why the member has no lease. Empty if it has one.
    """

    member: str
    in_roster: bool
    applied: int
    last_request_seconds_ago: float | None
    lease_seconds: float
    suspended_seconds: float
    delays_writes: bool
    reason: str


class LeadershipReport(msgspec.Struct, frozen=True, kw_only=True):
    """The part of the lease status that only the leader reports.

    Attributes:
        confirmed_seconds_ago: The time since a quorum last confirmed the leadership.
        commit: The commit index at that confirmation.
        awaiting_old_leases: Whether the leader is new and must wait for the previous leader's leases to end before any
            write can complete.
        holders: The leader's view of each member's lease.
    """

    confirmed_seconds_ago: float
    commit: int
    awaiting_old_leases: bool
    holders: tuple[HolderReport, ...]


class LeaseReport(msgspec.Struct, frozen=True, kw_only=True):
    """The read lease status of one node.

    Attributes:
        leader: The name of the leader, or null if none is known.
        term: The Raft term.
        lease_seconds: The remaining time for which the node may serve reads under its lease, or 0 without a lease.
        reason: The reason why the node has no lease. Empty if it has one.
        stable: The highest index that, as far as this node knows, is applied by every member that might serve reads.
        applied: The highest index that this node has applied.
        confirmed_seconds_ago: The time since the node was last confirmed to be caught up, or null if it never was.
        partitioned: Whether the node has had no contact with a leader recently.
        draining: Whether the node is shutting down.
        leadership: The leader's own status. Null unless this node is the leader.
        transitions: The latest transitions that the node has seen, oldest first.
        log_problem: The reason why the node cannot use etcd or reach the leader, in a cluster that uses etcd.
    """

    leader: str | None
    term: int
    lease_seconds: float
    reason: str
    stable: int
    applied: int
    confirmed_seconds_ago: float | None
    partitioned: bool
    draining: bool
    leadership: LeadershipReport | None
    transitions: tuple[Transition, ...] = ()
    log_problem: str = ""


def lease_report(report: LeaseServiceReport, log_problem: str = "") -> LeaseReport:
    """Convert the lease service's report to its JSON form, with times relative to `report.now`."""
    status = report.lease_status
    now = report.now
    remaining = max(0.0, status.lease_until - now)
    return LeaseReport(
        leader=report.leader,
        term=status.term,
        lease_seconds=_round_seconds(remaining),
        reason="" if remaining else report.reason,
        stable=status.stable,
        applied=status.applied,
        confirmed_seconds_ago=_round_seconds(now - status.last_confirmed_at)
        if status.last_confirmed_at > NEVER
        else None,
        partitioned=read_rules.is_partitioned(status, now),
        draining=status.draining,
        leadership=_leadership_report(report),
        transitions=report.transitions,
        log_problem=log_problem,
    )


def _leadership_report(report: LeaseServiceReport) -> LeadershipReport | None:
    if report.leader_proof is None:
        return None
    return LeadershipReport(
        confirmed_seconds_ago=_round_seconds(report.now - report.leader_proof.confirmed_at),
        commit=report.leader_proof.commit,
        awaiting_old_leases=report.is_waiting_for_old_leases,
        holders=tuple(_holder_report(report.now, holder) for holder in report.member_statuses),
    )


def _holder_report(now: float, holder: MemberLeaseStatus) -> HolderReport:
    return HolderReport(
        member=holder.node,
        in_roster=holder.in_roster,
        applied=holder.applied,
        last_request_seconds_ago=_round_seconds(now - holder.requested_at) if holder.requested_at else None,
        lease_seconds=_round_seconds(max(0.0, holder.lease_until - now)),
        suspended_seconds=_round_seconds(max(0.0, holder.suspended_until - now)),
        delays_writes=holder.delays_writes,
        reason="" if holder.lease_until > now else holder.reason or "no lease requested in this term",
    )


def _round_seconds(seconds: float) -> float:
    return round(seconds, 3)
