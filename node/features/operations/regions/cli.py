"""The `meridian region` commands, which drain regions for maintenance."""

from __future__ import annotations

import time

import click
from msgspec.structs import replace

from consensus.system import clock
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, RequestFailed
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, show_json
from node.features.operations.regions import api

POLL_SECONDS = 0.25


@click.group("region")
def region() -> None:
    """Drain and warm regions, watch their transfers, and route clients to them with DNS."""


@region.command("drain")
@click.argument("name", metavar="REGION")
@click.option("--timeout", type=Duration(), default="10m", show_default=True, help="How long to wait.")
@click.option("--no-wait", is_flag=True, help="Start the drain, and do not wait until it is safe to stop the region.")
@pass_client
@json_option
def drain(client: ApiClient, name: str, timeout: float, no_wait: bool, as_json: bool) -> None:
    """Take a region out of DNS, and wait until it is safe to stop it.

    The region fails /healthz but keeps serving the requests that still arrive. The leadership moves away, and the blobs
    that only this region has are copied elsewhere. The last healthy region cannot be drained.

    Exits with code 3 on a timeout. The region stays drained until you undrain it, even if you interrupt the command.

    \b
    Example:
      meridian region drain eu --timeout 30m
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    deadline = clock.monotonic() + timeout
    status = client.call(api.drain_region, api.DrainRequest(region=name))
    if not no_wait:
        status = _wait(client, status, deadline)

    if as_json:
        show_json(status)
    elif status.safe_to_stop:
        click.echo(f"region {name} is drained, and it is safe to stop its members")
    else:
        click.echo(f"region {name} stays drained, but do not stop it yet. It is waiting for:")
        click.echo("\n".join(f"  {condition}" for condition in status.waiting_for))
    click.get_current_context().exit(0 if status.safe_to_stop or no_wait else NOT_READY)


def _wait(client: ApiClient, status: api.DrainStatus, deadline: float) -> api.DrainStatus:
    """Poll until it is safe to stop the region or the deadline has passed. Print each change on standard error."""

    shown: tuple[str, ...] = ()
    while status.drained and not status.safe_to_stop and clock.monotonic() < deadline:
        if status.waiting_for != shown:
            shown = status.waiting_for
            click.echo(f"waiting for {'; '.join(shown)}", err=True)

        started_at = clock.monotonic()
        try:
            status = client.call(api.get_drain, api.RegionRequest(region=status.region))
        except (ApiUnavailable, RequestFailed) as error:
            status = replace(status, waiting_for=(f"a response from {client.server}: {error.message}",))
        if not status.safe_to_stop:
            request_seconds = clock.monotonic() - started_at  # A busy node is asked less often.
            time.sleep(POLL_SECONDS + min(5.0, request_seconds))

    if not status.drained:
        raise click.ClickException(f"another client has undrained region {status.region}")
    return status


@region.command("undrain")
@click.argument("name", metavar="REGION")
@pass_client
@json_option
def undrain(client: ApiClient, name: str, as_json: bool) -> None:
    """End the drain of a region, so that DNS sends clients to it again.

    The command reports how much the region still lacks of what replication rules require there. The leadership does
    not move back.

    \b
    Example:
      meridian region undrain eu
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    status = client.call(api.undrain_region, api.RegionRequest(region=name))
    if as_json:
        show_json(status)
    else:
        click.echo(f"region {name} is not drained, and takes clients whenever it is healthy")
        if status.rules:
            click.echo(status.rules.describe(name))
