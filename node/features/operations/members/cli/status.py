"""The `meridian status` command."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime

import click
import msgspec

from node.client.api import NOT_READY, REQUEST_TIMEOUT_SECONDS, SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, RequestFailed
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.features.operations.members.diagnosis import check_access, member_problems
from node.features.operations.members.status import ClusterStatus, MemberRow, get_cluster_status
from node.features.placement.copies.api import BlobSafety, get_blob_safety
from node.health.checks import Check
from node.health.effects import faults
from node.schemas.api import ApiRequest
from node.units import format_count, format_duration, format_size

_COLUMNS = ["member", "region", "role", "state", "release", "applied", "lag", "lease", "blobs", "certificate"]
_DETAILS = """
For details:
  problems and their fixes        meridian doctor
  blobs and images at risk        meridian cluster blobs
  read leases and delayed writes  meridian cluster leases
  transfers and lag               meridian region transfers --all
  the health that DNS sees        meridian region list
  the readiness of one node       meridian admin node-status"""
_GUIDE = "docs/how-to/troubleshoot.md"
_ETCD_GUIDE = "docs/how-to/run-on-etcd.md#troubleshoot"


@click.command("status")
@pass_client
@json_option
def status(client: ApiClient, as_json: bool) -> None:
    """Show the members, and how many failures the cluster can tolerate.

    STATE is "degraded" if a member is up, but one of its health checks has a fault. APPLIED is its position in the log,
    and LAG its distance from the highest one. BLOBS shows whether its store, its replicator and its peer API
    connections to and from the other members work. CERTIFICATE is the expiry date.

    This works without a quorum, and on a halted or joining node. Exits with code 3 if the cluster has no quorum.

    \b
    Example:
      meridian status
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(get_cluster_status, ApiRequest())
    client.timeout = REQUEST_TIMEOUT_SECONDS
    blobs = None
    with suppress(ApiError, RequestFailed):
        blobs = client.call(get_blob_safety, ApiRequest()) if result.has_quorum else None

    if as_json:
        show_json(msgspec.structs.asdict(result) | {"blobs": blobs})
    elif result.removed:
        click.echo(f"{result.reported_by} has been removed from the cluster: run this command on a current member")
    else:
        name = f"cluster {result.cluster_id}" if result.cluster_id else "standalone node"
        name += " on etcd" if result.engine == "etcd" else ""
        title = "the known nodes" if result.joining_reason else f"{name}, cluster version {result.cluster_version}"
        click.echo(f"{title}, as seen from {result.reported_by}\n")
        show_table(_COLUMNS, list(map(_row, result.members)))
        click.echo()
        for line in (*_problem_lines(result), *_quorum_lines(result), _blob_line(blobs)):
            click.echo(line)
        click.echo(_DETAILS)
    click.get_current_context().exit(0 if result.has_quorum else NOT_READY)


def _state(member: MemberRow) -> str:
    if member.alarm:
        return "halted"
    if member.up:
        return "degraded" if faults(member.checks) else "up"
    if faults(member.checks, [Check.METADATA, Check.STATE]):
        return "failed"
    return "waiting" if member.release else "unreachable"


def _blob_state(member: MemberRow) -> str | None:
    if member.blobs_reachable is False:
        return "unreachable"
    if faults(member.checks, [Check.STORE, Check.REPLICATOR]):
        return "failing"
    if faults(member.checks, [Check.DISK]):
        return "read-only"
    return "ok" if member.blobs_reachable else None


def _row(member: MemberRow) -> dict[str, object]:
    expires_ms = member.certificate_expires_ms
    return row_of(
        member,
        state=_state(member),
        blobs=_blob_state(member),
        certificate=expires_ms and datetime.fromtimestamp(expires_ms / 1000, UTC).date(),
    )


def _blob_line(blobs: BlobSafety | None) -> str:
    if blobs is None:
        return "blobs: not checked; see `meridian cluster blobs`"
    single = f"{blobs.single_copy_blobs} with one copy"
    if blobs.single_copy_blobs:
        single += f" ({format_size(blobs.single_copy_bytes)}, oldest: {format_duration(blobs.oldest_seconds)})"
    hint = "; see `meridian cluster blobs`" if blobs.images else ""
    return f"blobs: {single}, {blobs.unreachable_blobs} unreachable, {blobs.lost_blobs} lost{hint}"


def _problem_lines(result: ClusterStatus) -> Iterator[str]:
    """Yield a line for each problem of the members, their connections and their settings."""

    for member in result.members:
        if member.alarm or member.reason:
            yield f"{member.member}: {member.alarm or member.reason}"
        for check in member_problems(result, member):
            yield f"{member.member}: {check.name}: {check.cause}"
    if result.engine_problem and all(member.reason != result.engine_problem for member in result.members):
        yield f"{result.reported_by}: {result.engine_problem}"
    if result.engine == "migrating":
        yield "a migration to etcd is in progress: see `meridian admin migrate --status`"

    for region in result.drained_regions:
        yield f"region {region} is drained: end that with `meridian region undrain {region}`"
    up = {member.member for member in result.members if member.up}
    if failed := [link for link in result.links if link.problem and {link.source, link.target} <= up]:
        yield f"warning: connections between running members fail ({len(failed)}): run `meridian doctor`"
    yield from (f"warning: {warning}" for warning in result.warnings)
    yield from (f"warning: {finding.problem}. {finding.fix}" for finding in check_access(result))


def _quorum_lines(result: ClusterStatus) -> Iterator[str]:
    """Yield the lines about the failures that the cluster can tolerate."""
    voters = [member for member in result.members if member.voter]
    if not result.has_quorum and result.engine == "etcd":
        yield f"{result.reported_by} cannot use the log in etcd, so its writes fail: see {_ETCD_GUIDE}"
        return
    if result.joining_reason:
        yield f"{result.reported_by} has not joined, so it cannot tell whether there is a quorum: run this on a member"
        return
    if not result.has_quorum:
        running = sum(_state(member) in {"up", "degraded", "waiting"} for member in voters)
        yield f"voters running: {running} of {len(voters)}. There is no quorum, so writes fail: see {_GUIDE}"
        return

    up = sum(member.up for member in voters)
    if result.engine == "raft" and 2 * up <= len(voters):
        yield f"The cluster has a quorum, but only {up} of {len(voters)} voters responded in time. Run this again"
        return

    count = f"voters up: {up} of {len(voters)}"
    yield f"{count}. The cluster can tolerate {format_count(result.tolerated_failures, 'more voter failure')}"

    critical = [region for region, survives in result.survives_region_loss.items() if not survives]
    if critical:
        yield f"writes stop if any of these regions is lost: {', '.join(critical)}"
    else:
        condition = ", provided that etcd keeps its quorum" if result.engine == "etcd" else ""
        yield f"writes continue if any one region is lost{condition}"
