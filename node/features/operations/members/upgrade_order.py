"""The decisions of a rolling upgrade: which member is next, whether it may be stopped, and whether it is back."""

from __future__ import annotations

from collections.abc import Collection

from node.features.operations.members.status import ClusterStatus, MemberRow
from node.health.effects import faults

MAX_LAG = 1000  # The members report their positions at slightly different times, so a busy cluster always has a lag.


def upgrade_order(status: ClusterStatus, pending: Collection[str]) -> list[MemberRow]:
    """Order the pending members: one that is unhealthy anyway, then the learners, the other voters, and the leader."""
    members = [member for member in status.members if member.member in pending]
    return sorted(members, key=lambda row: (not health_problem(row), row.role == "leader", row.voter, row.member))


def health_problem(member: MemberRow) -> str:
    """Return the reason why the cluster cannot rely on a member, or "" if it can."""
    name = member.member
    if member.alarm:
        return f"{name} has halted: {member.alarm}"
    if not member.up:
        return f"{name} {member.observation}"
    if not member.release or member.lag is None or member.blobs_reachable is False:
        return f"{name} does not respond to every member on its peer API"
    if member.role in ("joining", "leaving", "unknown"):
        return f"{name} has the role {member.role}"
    if failed := faults(member.checks):
        return f"{name} fails its check {failed[0].name}: {failed[0].cause}"
    if member.lag > MAX_LAG:
        return f"{name} is {member.lag} log entries behind"
    return ""


def stop_obstacles(status: ClusterStatus, name: str, *, allow_downtime: bool) -> list[str]:
    """Return the reasons, apart from its blobs, why a member may not be stopped now."""
    others = [member for member in status.members if member.member != name and not member.is_switched_off]
    obstacles = [problem for problem in map(health_problem, others) if problem]
    if allow_downtime:
        return obstacles

    is_running_voter = any(member.member == name and member.voter and member.up for member in status.members)
    if not status.has_quorum:
        obstacles.append(status.quorum_problem)
    elif is_running_voter and status.tolerated_failures < 1:
        # If every other member is healthy, waiting cannot help.
        remedy = "" if obstacles else " (add voters, or accept that with --allow-downtime)"
        obstacles.append(f"the cluster would have no quorum without {name}{remedy}")
    return obstacles


def return_obstacles(status: ClusterStatus, before: MemberRow, release: str | None) -> list[str]:
    """Return the reasons why a member does not count as upgraded. `before` is its status before the command ran."""
    name = before.member
    member = next((row for row in status.members if row.member == name), None)
    if member is None:
        return [f"{name} is no longer a member"]
    if problem := health_problem(member):
        return [problem]
    if release and member.release != release:
        return [f"{name} runs release {member.release}, not {release}"]

    # A command may return before the node stops.
    has_new_start = None not in (before.started_ms, member.started_ms) and member.started_ms != before.started_ms
    if member.release == before.release and not has_new_start:
        return [f"{name} has not restarted"]
    return [] if status.has_quorum else [status.quorum_problem]
