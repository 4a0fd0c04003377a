"""The `meridian status` command."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress

import click
import msgspec

from node.access import Action
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, RequestFailed
from node.client.connection import pass_client
from node.client.output import MAX_COLUMNS, format_table, json_option, printable, row_of, show_json, show_table
from node.features.identity.access.sessions import get_identity
from node.features.operations.members.diagnosis import QUORUM_GUIDE, check_access, member_problems
from node.features.operations.members.status import ClusterStatus, MemberRow, get_cluster_status, get_cluster_summary
from node.features.operations.regions.api import RegionStatus, list_regions
from node.features.placement.copies.api import BlobSafety, get_blob_safety
from node.health.checks import Check
from node.health.effects import faults
from node.schemas.api import ApiRequest
from node.units import format_count, format_duration, format_size

SCREEN_LINES = 23  # The prompt needs one more.
MAX_SHOWN_MEMBERS = 9
MAX_SHOWN_IMAGES = 3
_COLUMNS = ["member", "region", "role", "state", "healthz", "blobs", "single copy"]
_DETAILS = "For details, add --json, or run `meridian doctor` or `meridian node list`."
_ETCD_GUIDE = "docs/how-to/run-on-etcd.md#troubleshoot"


@click.command("status")
@pass_client
@json_option
def status(client: ApiClient, as_json: bool) -> None:
    """Show the health of the cluster and its regions.

    Every user sees the regions, and whether writes work. The permission inspect adds the members, the number of
    failures that the cluster can tolerate, and the images that cannot be pulled. Long lists are complete in --json.

    STATE is "busy" if requests wait at a healthy member, and "degraded" if one of its health checks has a fault. It is
    "waiting" if the member has no leader, "timeout" if it did not answer in time, and "refused" if it refused the
    connection. HEALTHZ is the check that DNS uses. BLOBS shows whether its store, its replicator and its connections to
    the other members work. SINGLE COPY counts the blobs that no other reachable member has.

    This works without a quorum, and on a halted or joining node. Exits with code 3 if it finds no quorum.

    \b
    Examples:
      meridian status
      meridian status --json | jq .blobs.images
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    # A refused request would put a denial into the audit trail.
    may_inspect = client.socket or Action.INSPECT in client.call(get_identity, ApiRequest()).actions
    has_quorum = _show_status(client, as_json) if may_inspect else _show_summary(client, as_json)
    click.get_current_context().exit(0 if has_quorum else NOT_READY)


def _show_summary(client: ApiClient, as_json: bool) -> bool:
    """Print the part that every user may see, and return whether there is a quorum."""
    summary = client.call(get_cluster_summary, ApiRequest())
    if as_json:
        show_json(summary)
    else:
        show_table(["region", "reachable", "drained"], [row_of(region) for region in summary.regions])
        condition = "has a quorum" if summary.has_quorum else "cannot reach a quorum, so its writes fail"
        click.echo(f"\n{client.server} {condition}.\nTo see the members, you need the permission inspect.")
    return summary.has_quorum


def _show_status(client: ApiClient, as_json: bool) -> bool:
    """Print the whole status, and return whether there is a quorum."""
    result = client.call(get_cluster_status, ApiRequest())
    blobs = None
    with suppress(ApiError, RequestFailed):
        blobs = client.call(get_blob_safety, ApiRequest()) if result.has_quorum else None
    regions: Sequence[RegionStatus] = ()
    with suppress(ApiError, RequestFailed):
        regions = client.call(list_regions, ApiRequest()).regions

    if as_json:
        show_json(msgspec.structs.asdict(result) | {"blobs": blobs, "regions": regions})
    else:
        click.echo("\n".join(format_status(result, blobs, regions)))
    return result.has_quorum


def format_status(result: ClusterStatus, blobs: BlobSafety | None, regions: Sequence[RegionStatus]) -> list[str]:
    """Return the lines of one screen. The problems are shortened to the room that the other parts leave."""
    if result.removed:
        return [f"{result.reported_by} has been removed from the cluster: run this command on a current member"]

    name = f"cluster {result.cluster_id}" if result.cluster_id else "standalone node"
    name += " on etcd" if result.engine == "etcd" else ""
    title = "the known nodes" if result.joining_reason else name
    heading = _wrap([f"{title}, as seen from {result.reported_by}"])
    table = _member_table(result, blobs, regions)
    totals = _wrap([*_quorum_lines(result), _blob_line(blobs)])
    lines = [*heading, "", *table, "", *totals]

    room = max(1, SCREEN_LINES - len(lines) - 1)
    problems = [*_image_lines(blobs), *_problem_lines(result)]
    if len(problems) > room:
        omitted = problems[room - 1 :]
        problems[room - 1 :] = [f"and {len(omitted)} more problems"]
    shown = _wrap(problems)
    if len(shown) > room:
        shown = _wrap(problems, max_lines=room // len(problems))
    return [*lines, *shown, _DETAILS]


def _wrap(paragraphs: Sequence[str], max_lines: int | None = None) -> list[str]:
    wrapper = textwrap.TextWrapper(MAX_COLUMNS, subsequent_indent="  ", break_on_hyphens=False, max_lines=max_lines)
    return [line for paragraph in paragraphs for line in wrapper.wrap(printable(paragraph))]


def member_state(member: MemberRow) -> str:
    """Return the word for a member in the column STATE."""
    if member.alarm:
        return "halted"
    if member.up:
        is_busy = any(check.name == Check.LOAD and check.state != "ok" for check in member.checks)
        healthy_state = "busy" if is_busy else "up"
        return "degraded" if faults(member.checks) else healthy_state
    if faults(member.checks, [Check.METADATA, Check.STATE]):
        return "failed"
    if member.failure:
        return "waiting" if member.failure == "no_leader" else member.failure
    return "waiting" if member.release else "unreachable"


def _is_running(member: MemberRow) -> bool:
    state = member_state(member)
    return state in {"up", "busy", "degraded", "waiting"} or (state == "timeout" and bool(member.release))


def _blob_state(member: MemberRow) -> str | None:
    if member.role == "witness":
        return None
    if member.blobs_reachable is False:
        return "unreachable"
    if faults(member.checks, [Check.STORE, Check.REPLICATOR]):
        return "failing"
    if faults(member.checks, [Check.DISK]):
        return "read-only"
    return "ok" if member.blobs_reachable else None


def _member_table(result: ClusterStatus, blobs: BlobSafety | None, regions: Sequence[RegionStatus]) -> list[str]:
    """Return the table of the members, starting with those that have a problem."""
    health = {member.member: "ok" if member.healthy else "failing" for region in regions for member in region.members}
    single_copies = {
        store.member: f"{store.single_copy_blobs} ({format_size(store.single_copy_bytes)})"
        for store in (blobs.members if blobs else ())
        if store.single_copy_blobs
    }

    rows = []
    for member in sorted(result.members, key=lambda member: member_state(member) == "up"):
        healthz = "drained" if member.region in result.drained_regions else health.get(member.member)
        row = row_of(member, state=member_state(member), healthz=healthz, blobs=_blob_state(member))
        rows.append(row | {"single copy": single_copies.get(member.member)})

    shown = rows[:MAX_SHOWN_MEMBERS]
    while len(format_table(_COLUMNS, shown)) > MAX_SHOWN_MEMBERS + 1:  # A row with long names takes several lines.
        shown.pop()
    lines = format_table(_COLUMNS, shown)
    if len(rows) > len(shown):
        lines.append(f"and {format_count(len(rows) - len(shown), 'more member')}")
    return lines


def _image_lines(blobs: BlobSafety | None) -> Iterator[str]:
    """Yield a line for each of the first images that cannot be pulled."""
    if blobs is None or not blobs.images:
        return

    count = f"{len(blobs.images)} or more" if blobs.truncated else len(blobs.images)
    is_any_lost = any(image.state == "lost" for image in blobs.images)
    advice = "Push them again: see docs/how-to/repair-blobs.md" if is_any_lost else "Start the members that have them"
    yield f"images that cannot be pulled: {count}. {advice}"
    for image in blobs.images[:MAX_SHOWN_IMAGES]:
        reference = f":{image.tags[0]}" if image.tags else f"@{image.digest}"
        yield f"  {image.repository}{reference} is {image.state} ({', '.join(image.members)})"


def _blob_line(blobs: BlobSafety | None) -> str:
    if blobs is None:
        return "blobs: not checked"
    single = f"{blobs.single_copy_blobs} with one copy"
    if blobs.single_copy_blobs:
        single += f" ({format_size(blobs.single_copy_bytes)}, oldest: {format_duration(blobs.oldest_seconds)})"
    missing = f"{blobs.unreachable_blobs} unreachable, {blobs.lost_blobs} lost"
    return f"blobs: {single}, {missing}; default_copies: {blobs.default_copies}"


def _problem_lines(result: ClusterStatus) -> Iterator[str]:
    """Yield a line for each problem of the members, their connections and their settings."""

    for member in result.members:
        if member.alarm or member.reason:
            yield f"{member.member}: {member.alarm or member.observation}"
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
    if result.is_quorum_unknown and not result.engine_problem:
        yield f"{result.quorum_problem}, although most voters are running. Run this again"
        return
    if not result.has_quorum and result.engine == "etcd":
        yield f"{result.reported_by} cannot use the log in etcd, so its writes fail: see {_ETCD_GUIDE}"
        return
    if result.joining_reason:
        yield f"{result.reported_by} has not joined, so it cannot tell whether there is a quorum: run this on a member"
        return
    if not result.has_quorum and result.voters_that_may_have_a_quorum:
        yield f"writes fail here, but the others may have a quorum: see {QUORUM_GUIDE}"
        return
    if not result.has_quorum:
        running = sum(_is_running(member) for member in voters)
        yield f"voters running: {running} of {len(voters)}. There is no quorum for writes: see {QUORUM_GUIDE}"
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
