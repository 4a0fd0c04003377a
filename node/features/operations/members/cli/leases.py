"""The `meridian cluster leases` command, which shows read leases and the members that delay writes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click

from node.client.api import NOT_READY, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, show_json, show_table
from node.features.operations.members.api import get_leases
from node.schemas.api import ApiRequest
from node.schemas.leases import LeadershipReport
from node.schemas.replication import MemberLeases
from node.units import format_duration

_MEMBER_COLUMNS = ["member", "region", "state", "leader", "lease", "confirmed", "applied", "stable", "reason"]
_HOLDER_COLUMNS = ["holder", "last request", "lease", "applied", "behind", "delays writes", "suspended", "reason"]


@click.command("leases")
@pass_client
@json_option
def leases(client: ApiClient, as_json: bool) -> None:
    """Show each member's read lease and any member that is delaying writes.

    A member with a lease serves reads without contacting the leader. CONFIRMED shows when the member was last confirmed
    to be caught up.

    The second table is the leader's view of the lease holders. A write is acknowledged once every holder has applied
    it. A holder marked DELAYS WRITES is behind, and can block writes until its lease expires. A slow member is
    suspended for a while, and each of its reads then needs a round trip to the leader.

    Exits with code 3 if a member does not respond or has no lease, or if a new leader is still waiting for the previous
    leader's leases to expire. A member that is set to --no-lease needs only contact with the leader.

    \b
    Examples:
      meridian cluster leases
      meridian cluster leases --json
    """
    result = client.call(get_leases, ApiRequest())
    if as_json:
        show_json(result)
    else:
        _show(result.members)
    is_healthy = all(_is_healthy(member, result.ineligible) for member in result.members)
    click.get_current_context().exit(0 if is_healthy else NOT_READY)


def _is_healthy(member: MemberLeases, ineligible: Sequence[str]) -> bool:
    report = member.leases
    if report is None:
        return member.state == "standalone"
    can_read = not report.partitioned if member.member in ineligible else report.lease_seconds > 0
    return can_read and not (report.leadership and report.leadership.awaiting_old_leases)


def _show(members: Sequence[MemberLeases]) -> None:
    show_table(_MEMBER_COLUMNS, [_member_row(member) for member in members])
    for member in members:
        leadership = member.leases.leadership if member.leases else None
        if leadership is None:
            continue
        click.echo(
            f"\n{member.member} is the leader, last confirmed {format_duration(leadership.confirmed_seconds_ago)} ago"
        )
        if leadership.awaiting_old_leases:
            pending = ", ".join(
                holder.member for holder in leadership.holders if holder.last_request_seconds_ago is None
            )
            click.echo(f"new leader: writes wait until any old leases of {pending or 'all members'} have expired")
        show_table(_HOLDER_COLUMNS, list(_holder_rows(leadership)))


def _member_row(member: MemberLeases) -> dict[str, object]:
    row: dict[str, object] = {"member": member.member, "region": member.region or None, "state": member.state}
    report = member.leases
    if report is None:
        return {**row, "reason": member.reason}

    if report.partitioned:
        row["state"] = "partitioned"
    elif report.draining:
        row["state"] = "draining"
    return {
        **row,
        "leader": report.leader,
        "lease": format_duration(report.lease_seconds or None),
        "confirmed": _ago(report.confirmed_seconds_ago),
        "applied": report.applied,
        "stable": report.stable,
        "reason": report.reason,
    }


def _ago(seconds: float | None) -> str:
    return "never" if seconds is None else f"{format_duration(seconds)} ago"


def _holder_rows(leadership: LeadershipReport) -> Iterator[dict[str, object]]:
    for holder in leadership.holders:
        has_reported = holder.last_request_seconds_ago is not None
        yield {
            "holder": holder.member,
            "last request": _ago(holder.last_request_seconds_ago),
            "lease": format_duration(holder.lease_seconds or None),
            "applied": holder.applied,
            "behind": max(0, leadership.commit - holder.applied) if has_reported else None,
            "delays writes": holder.delays_writes,
            "suspended": format_duration(holder.suspended_seconds or None),
            "reason": holder.reason,
        }
