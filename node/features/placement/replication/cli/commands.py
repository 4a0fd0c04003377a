"""The commands `meridian region transfers` and `meridian image replicate`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, NoReturn

import click

from consensus.system import clock
from node.client.api import NOT_READY, ApiClient
from node.client.connection import connect, pass_client
from node.client.options import Duration
from node.client.output import format_age, json_option, row_of, short_digest, show_json, show_table
from node.client.references import parse_image
from node.features.placement.replication.api import get_cluster_replication, get_replication
from node.features.placement.replication.cli.progress import (
    member_label,
    member_row,
    platforms_suffix,
    policy_lines,
    render_statuses,
    show_lines,
    store_lines,
    transfer_row,
    uncached_platforms_line,
)
from node.features.placement.replication.cli.wait import ImageWaiter, print_timeout_report
from node.features.placement.replication.schemas import MemberStatuses
from node.schemas.api import ApiRequest
from node.schemas.replication import MemberStatus
from node.units import format_size

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

POLL_SECONDS = 1.0
COMPLETION_TIMEOUT_SECONDS = 1.0
_MEMBER_COLUMNS = ["member", "region", "state", "active", "waiting", "backlog", "failed", "received", "lag p99"]
_TRANSFER_COLUMNS = ["member", "digest", "received", "rate", "from", "source errors"]
_FAILURE_COLUMNS = ["member", "last failure", "attempts", "digest", "cause", "reason"]


class RegionNotKnownYet(click.ClickException):
    """No known member is in the requested region, but some members have not reported their region yet."""

    exit_code = NOT_READY


def complete_regions(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete region and member names from the node. Return nothing if the node does not respond quickly."""
    from click.shell_completion import CompletionItem

    prefix, comma, last = incomplete.rpartition(",")
    names: set[str] = set()
    with suppress(Exception), closing(connect(ctx)) as client:
        client.timeout = COMPLETION_TIMEOUT_SECONDS
        for member in client.call(get_cluster_replication, ApiRequest()).members:
            names |= {member.region, member.member}
    return [CompletionItem(f"{prefix}{comma}{name}") for name in sorted(names) if name and name.startswith(last)]


@click.command("transfers")
@pass_client
@click.option("--all", "all_members", is_flag=True, help="Show all members instead of only the node that responds.")
@click.option("--region", metavar="NAME", shell_complete=complete_regions, help="Show only this region or member.")
@click.option("--watch", is_flag=True, help="Follow the transfers of all members, or of --region, until Ctrl-C.")
@json_option
def show_transfers(client: ApiClient, all_members: bool, region: str | None, watch: bool, as_json: bool) -> None:
    """Show the transfers between regions, with their lag and failures.

    Totals count from the start of each member's replicator.

    Exits with code 3 if a listed member does not respond, or if --region matches no member while the region of some
    member is still unknown.

    \b
    Examples:
      meridian region transfers
      meridian region transfers --all
      meridian region transfers --region us --watch
    """
    if watch and as_json:
        raise click.UsageError("--watch cannot be combined with --json")
    if watch:
        _watch(client, region)
        return

    statuses = _get_statuses(client, all_members=all_members, region=region)
    if as_json:
        show_json(MemberStatuses(members=tuple(statuses)))
    else:
        _show_statuses(statuses)
    all_respond = all(member.state in {"ok", "standalone"} for member in statuses)
    click.get_current_context().exit(0 if all_respond else NOT_READY)


def _watch(client: ApiClient, region: str | None) -> None:
    """Show progress bars until Ctrl-C, or plain lines if the output is not a terminal."""
    from rich.console import Console
    from rich.live import Live

    console = Console()
    with suppress(KeyboardInterrupt):
        first = _get_statuses(client, all_members=True, region=region)
        if not console.is_terminal:
            _watch_lines(client, region, first)
        with Live(render_statuses(first), console=console, auto_refresh=False) as live:
            while True:
                time.sleep(POLL_SECONDS)
                live.update(_render_next_frame(client, region), refresh=True)


@click.command("replicate")
@click.argument("image", metavar="REF")
@pass_client
@click.option(
    "--region",
    "regions",
    metavar="NAMES",
    shell_complete=complete_regions,
    help="Comma-separated regions or members to wait for. Defaults to all members.",
)
@click.option(
    "--timeout",
    type=Duration(),
    default="60s",
    show_default=True,
    help="Maximum time to wait, such as 90s, 5m or 1h.",
)
@click.option("--no-fetch", is_flag=True, help="Only wait. Do not trigger fetches of the missing blobs.")
@click.option("--all-platforms", is_flag=True, help="Include the platforms that a region's rules do not select.")
@json_option
def replicate(
    client: ApiClient,
    *,
    image: str,
    regions: str | None,
    timeout: float,
    no_fetch: bool,
    all_platforms: bool,
    as_json: bool,
) -> None:
    """Copy an image to other regions, and wait until they have all of it.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. For an image index, all child images are included, unless the
    replication rules of a region select only some of its platforms. The regions start fetching their missing blobs,
    unless --no-fetch is given.

    Exits with code 0 once the selected regions have every blob. On a timeout, lists the missing blobs of each member
    with the reason, and exits with code 3. A region that a residency rule denies is skipped. If --region names it,
    the command exits with code 1.

    \b
    Examples:
      meridian image replicate team/app:1.0
      meridian image replicate team/app:1.0 --region us,ap --timeout 5m
    """
    deadline = clock.monotonic() + timeout
    repository, reference = parse_image(client, image)
    client.linearizable = True  # A stale tag could point to an older image that is already complete.
    waiter = ImageWaiter(client, repository, reference, _parse_names(regions), all_platforms)
    done = waiter.run(deadline, fetch=not no_fetch)
    if as_json:
        show_json(waiter.status)
    elif done:
        for member in waiter.selected:
            blobs = member.present_blobs - member.extra_blobs
            size_bytes = member.present_bytes - member.extra_bytes
            click.echo(
                f"{member_label(member)}: {image} is complete{platforms_suffix(member.platforms)}: "
                f"{blobs} blobs, {format_size(size_bytes)}"
            )
        for member in waiter.skipped:
            click.echo(f"{member_label(member)}: skipped, because a residency rule denies {repository} there")
        if waiter.status and waiter.status.uncached_platforms:
            click.echo(uncached_platforms_line(waiter.status.uncached_platforms))
    if not done:
        print_timeout_report(waiter, image, timeout)
        click.get_current_context().exit(NOT_READY)


def _show_statuses(statuses: Sequence[MemberStatus]) -> None:
    show_table(_MEMBER_COLUMNS, [member_row(member) for member in statuses])
    for member in statuses:
        if member.reason:
            click.echo(f"{member_label(member)}: {member.reason}")
        for line in (*policy_lines(member), *store_lines(member)):
            click.echo(line)

    transfers = []
    failures = []
    for member in statuses:
        if report := member.replication:
            transfers += [transfer_row(member.member, transfer) for transfer in report.transfers]
            failures += [
                row_of(failure, digest=short_digest(failure.digest), member=member.member)
                | {"last failure": format_age(failure.at_ms)}
                for failure in report.failures
            ]

    if transfers:
        click.echo()
        show_table(_TRANSFER_COLUMNS, transfers)
    if failures:
        click.echo()
        show_table(_FAILURE_COLUMNS, failures)


def _get_statuses(client: ApiClient, *, all_members: bool, region: str | None) -> list[MemberStatus]:
    """Fetch the replication status of the selected members.

    Raises:
        UsageError: there is no such region or member.
        RegionNotKnownYet: the region may belong to a member that has not been reached yet.
    """
    if not all_members and region is None:
        return [client.call(get_replication, ApiRequest())]
    result = client.call(get_cluster_replication, ApiRequest()).members
    statuses = [member for member in result if region in (None, member.region, member.member)]
    not_reached = [member.member for member in result if not member.region]
    if not statuses and not_reached:
        raise RegionNotKnownYet(
            f"no known member is in region {region}; members not reached yet: {', '.join(not_reached)}"
        )
    if not statuses:
        known = sorted({member.region or member.member for member in result})
        raise click.BadParameter(
            f"unknown region or member {region}; choose from {', '.join(known)}", param_hint="'--region'"
        )
    return statuses


def _watch_lines(client: ApiClient, region: str | None, statuses: Sequence[MemberStatus]) -> NoReturn:
    previous: dict[str, str] = {}
    while True:
        show_lines(statuses, previous)
        time.sleep(POLL_SECONDS)
        try:
            statuses = _get_statuses(client, all_members=True, region=region)
        except click.ClickException as error:  # Keep polling, because the node may be back soon.
            click.echo(f"meridian: {error.format_message()}", err=True)


def _render_next_frame(client: ApiClient, region: str | None) -> Any:
    """Render the next frame, or the error if the node does not respond, so that watching continues."""
    from rich.text import Text

    try:
        return render_statuses(_get_statuses(client, all_members=True, region=region))
    except click.ClickException as error:
        return Text(error.format_message(), style="bold red")


def _parse_names(regions: str | None) -> list[str] | None:
    if regions is None:
        return None
    names = [name.strip() for name in regions.split(",") if name.strip()]
    if not names:
        raise click.BadParameter("specify at least one region or member", param_hint="'--region'")
    return names
