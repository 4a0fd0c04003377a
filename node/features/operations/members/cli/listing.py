"""The `meridian node list` command."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click
from msgspec.structs import asdict

from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import format_age, json_option, row_of, show_json, show_table
from node.features.operations.members.api import get_leases
from node.features.operations.members.cli.status import member_state
from node.features.operations.members.status import ClusterStatus, MemberRow, get_cluster_status
from node.features.operations.members.upgrade import get_cluster_version
from node.schemas.api import ApiRequest
from node.schemas.replication import MemberLeases
from node.units import format_duration

_COLUMNS = ["member", "region", "role", "state", "release", "lag", "lease", "links", "cert expires"]


@click.command("list")
@pass_client
@json_option
def list_members(client: ApiClient, as_json: bool) -> None:
    """List the members with their releases, read leases and links.

    LAG is the number of log entries by which a member is behind. A member with a LEASE serves reads without contacting
    the leader, and every write waits for it. LINKS counts its working connections to the ports of the other members.
    A second table lists the problems, such as a member that delays writes.

    Exits with code 3 if a member does not respond or has no lease, or if a new leader is still waiting for the previous
    leader's leases to expire. A witness or an edge needs no lease, and an edge may be switched off.

    \b
    Example:
      meridian node list
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    status = client.call(get_cluster_status, ApiRequest())
    versions = client.call(get_cluster_version, ApiRequest())
    leases = client.call(get_leases, ApiRequest())

    if as_json:
        members: dict[str, dict[str, object]] = {}
        for fields in map(asdict, (*leases.members, *versions.members, *status.members)):
            members.setdefault(fields["member"], {}).update(fields)
        show_json(asdict(versions) | asdict(leases) | {"members": list(members.values()), "links": status.links})
    else:
        show_table(_COLUMNS, [_row(member, status) for member in status.members])
        click.echo(f"\ncluster version {versions.cluster_version}{', held' if versions.held else ''}")
        lease_problems = [
            (name, text) for name, text in _lease_problems(leases.members) if name not in leases.ineligible
        ]
        problems = sorted({*_connection_problems(status), *lease_problems})
        if problems:
            click.echo()
            show_table(["member", "problem"], [{"member": name, "problem": problem} for name, problem in problems])

    switched_off = {member.member for member in status.members if member.is_switched_off}
    expected = [member for member in leases.members if member.member not in switched_off]
    is_healthy = all(_is_healthy(member, leases.ineligible) for member in expected)
    click.get_current_context().exit(0 if is_healthy else NOT_READY)


def _is_healthy(member: MemberLeases, ineligible: Sequence[str]) -> bool:
    report = member.leases
    if report is None:
        return member.state == "standalone"
    can_read = not report.partitioned if member.member in ineligible else report.lease_seconds > 0
    return can_read and not (report.leadership and report.leadership.awaiting_old_leases)


def _row(member: MemberRow, status: ClusterStatus) -> dict[str, object]:
    links = [link for link in status.links if link.source == member.member]
    working = sum(not link.problem for link in links)
    row = row_of(member, state=member_state(member), links=f"{working}/{len(links)}" if links else None)
    return row | {"cert expires": format_age(member.certificate_expires_ms)}


def _connection_problems(status: ClusterStatus) -> Iterator[tuple[str, str]]:
    """Yield the name and the problem of each member that is not up, or that cannot reach a responding member."""
    for member in status.members:
        if member.alarm or member.reason:
            yield member.member, member.alarm or member.observation
    for link in status.links:
        if link.problem and status.is_responding(link.target):
            yield link.source, f"cannot reach {link.target} at {link.address}: {link.problem}"


def _lease_problems(members: Sequence[MemberLeases]) -> Iterator[tuple[str, str]]:
    """Yield the name and the problem of each member that has no lease or delays writes."""
    for member in members:
        if member.leases and member.leases.reason:
            yield member.member, member.leases.reason
        leadership = member.leases.leadership if member.leases else None
        if leadership is None:
            continue

        if leadership.awaiting_old_leases:
            yield member.member, "is the new leader: writes wait until the old leases have expired"
        for holder in leadership.holders:
            if holder.delays_writes:
                yield holder.member, f"delays writes: it has applied index {holder.applied} of {leadership.commit}"
            if holder.suspended_seconds:
                yield holder.member, f"its lease is suspended for {format_duration(holder.suspended_seconds)}"
            if holder.reason:
                yield holder.member, holder.reason
