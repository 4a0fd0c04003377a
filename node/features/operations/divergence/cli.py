"""The commands that compare the members' states, and recover the writes that only a halted member has."""

from __future__ import annotations

import asyncio
import tempfile
import time
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from consensus.system import clock, sqlite
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import open_client, pass_client, use_outbound_settings
from node.client.options import Duration, config_option, find_config
from node.client.output import format_age, json_option, row_of, show_json, show_table, warn
from node.config.addresses import reachable_address
from node.config.loader import environment, load
from node.config.schema import Config
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.schemas.api import ApiRequest

if TYPE_CHECKING:
    import httpx

    from consensus.model.members import Membership
    from node.features.operations.divergence.salvage import SalvageReport

POLL_SECONDS = 0.25
TIMEOUT_SECONDS = 15.0


@click.command("check")
@click.option("--timeout", type=Duration(), default="10m", show_default=True, help="How long to wait for the hashes.")
@pass_client
@json_option
def check(client: ApiClient, timeout: float, as_json: bool) -> None:
    """Check that all members have the same metadata.

    Every member searches its database for damage and hashes its whole state at one log index, while it keeps serving
    clients. A damaged member repairs itself, and any other whose hash differs from that of a majority of the voters
    halts. The leader also starts a check every six hours.

    Exits with code 1 if hashes differ or a member is halted or damaged, and with code 3 if a member did not take
    part.

    \b
    Example:
      meridian admin check
    """
    from node.features.operations.divergence.check import CheckIndex, get_check, start_check

    client.timeout = SLOW_TIMEOUT_SECONDS
    deadline = clock.monotonic() + timeout
    report = client.call(start_check, ApiRequest())
    previous = None
    # A member that has only just reached the index can appear to have skipped it, so a report must be seen twice.
    while clock.monotonic() < deadline:
        statuses = [member.status for member in report.members]
        if statuses == previous and "pending" not in statuses:
            break
        time.sleep(POLL_SECONDS)
        report = client.call(get_check, CheckIndex(index=report.index))
        previous = statuses

    if as_json:
        show_json(report)
    else:
        rows = [row_of(member, hash=member.hash[:16]) for member in report.members]
        show_table(["member", "region", "status", "hash", "reason"], rows)
        advice = "; see docs/how-to/recover-a-node.md" if report.result == "mismatch" else ""
        click.echo(f"state at log index {report.index}: {report.result}{advice}")
    click.get_current_context().exit({"consistent": 0, "mismatch": 1, "incomplete": NOT_READY}[report.result])


@click.command("salvage")
@config_option
@click.option(
    "--from-dir",
    "source",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="A directory in previous/, which has the log and the state from before a rejoin.",
)
@click.option(
    "--server",
    metavar="MEMBER|URL",
    help="The member to compare with, or the URL of a tunnel to its registry address. By default, any healthy member. "
    "A URL needs an administrator's login if the cluster has authentication.",
)
@click.option(
    "--export",
    "layout",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the images of the lost writes to this directory, as an OCI layout.",
)
@json_option
def salvage(*, path: Path | None, source: Path | None, server: str | None, layout: Path | None, as_json: bool) -> None:
    """List the writes that only this halted member has, and export their images.

    Run this on the member's machine, with the node running or stopped. It reaches the cluster with the member's
    certificate, and changes nothing there. Load the exported images with `meridian image import oci:DIRECTORY`, and
    repeat the other writes yourself.

    Exits with code 1 if an image cannot be exported completely.

    \b
    Examples:
      meridian admin salvage --config /etc/meridian/meridian.toml
      meridian admin salvage --config /etc/meridian/meridian.toml --export salvaged
    """
    import httpx

    from node.features.operations.divergence.salvage import SalvageError
    from node.runtime.identity import IdentityError
    from replication.stores import StoreError

    config = load(find_config(path), environment())
    use_outbound_settings(config)
    if not config.is_member:
        raise click.ClickException("this node is not configured as a cluster member: give its file with --config")
    if not ((source or config.data) / "state").is_dir():
        raise click.ClickException(f"{source or config.data} has no state: give --from-dir a directory in previous/")

    try:
        report = asyncio.run(_salvage(config, source or config.data, server, layout))
    except (SalvageError, IdentityError, StoreError, httpx.HTTPError, httpx.InvalidURL, sqlite.Error) as error:
        raise click.ClickException(str(error) or repr(error)) from error

    if as_json:
        show_json(report)
    elif report.writes:
        _show_report(report, layout)
    elif not source and (earlier := sorted((config.data / PREVIOUS_DIRECTORY).glob("*/state"))):
        click.echo("the cluster has all writes in this member's current log")
        click.echo(f"its log from before the last rejoin was not checked: add --from-dir {earlier[-1].parent}")
    else:
        click.echo("the cluster has all of this member's writes")
    if not as_json:
        click.echo(f"this member was compared with the one at {report.server}")

    if report.not_exported:
        failures = [f"  {name}: {reason}" for name, reason in report.not_exported.items()]
        heading = "these images could not be exported completely, so push or tag them again:"
        raise click.ClickException("\n".join([heading, *failures]))


def _show_report(report: SalvageReport, layout: Path | None) -> None:
    rows = [
        row_of(write, time=format_age(write.time), digest="" if "@" in write.name else write.digest)
        for write in report.writes
    ]
    show_table(["type", "name", "digest", "time", "actor", "detail"], rows)
    click.echo("repeat the writes other than pushes on the cluster, starting with revocations and rules")
    if layout is None:
        click.echo("to save the pushed images, run this command again with --export DIRECTORY")
    elif report.exported:
        click.echo(f"then load the exported images: meridian image import oci:{layout} --keep-existing-tags")


async def _salvage(config: Config, source: Path, server: str | None, layout: Path | None) -> SalvageReport:
    """Compare the history in `source` with the cluster's, and export the lost images if `layout` is given."""
    from consensus.state.read.cluster import get_membership
    from consensus.state.read.view import StateReader
    from node.features.operations.divergence.salvage import (
        SalvageReport,
        describe_write,
        export_images,
        last_common_cursor,
        writes_after,
    )
    from node.metadata import offline
    from node.runtime.identity import NodeIdentity
    from node.storage.factory import open_store

    identity = NodeIdentity.from_config(config)
    async with AsyncExitStack() as stack:
        copy = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="salvage-", dir=config.data)))
        if problem := offline.copy_history(source, copy, identity):
            warn(f"the newest writes may be missing, because the log cannot be applied: {problem}")

        reader = stack.enter_context(closing(StateReader(copy / "state")))
        txn = stack.enter_context(reader.snapshot())
        http = await _connect(config, get_membership(txn), server, stack)
        cursor = await last_common_cursor(txn, http)
        lost = writes_after(txn, cursor)
        if lost and cursor == 0 and not server:
            raise click.ClickException(
                f"the node at {http.base_url} has no event in common with this member, so it is in another cluster. "
                "Choose the member to compare with by using --server"
            )

        writes = [describe_write(event) for event in lost]
        if layout is None:
            return SalvageReport(str(http.base_url), writes, exported=[], not_exported={})

        blobs = await open_store(config, identity, stack)
        exported, not_exported = await export_images(txn, blobs, lost, layout)
        return SalvageReport(str(http.base_url), writes, exported, not_exported)


async def _connect(
    config: Config, membership: Membership | None, server: str | None, stack: AsyncExitStack
) -> httpx.AsyncClient:
    """Return a client for `server`, or for the first other member that can confirm a read."""
    import httpx

    from node.management.operation import PREFIX
    from node.pki.peer_tls import client_context

    headers = {"meridian-consistency": "linearizable"}
    new_client = partial(httpx.AsyncClient, headers=headers, timeout=TIMEOUT_SECONDS, trust_env=False)
    addresses = dict(config.cluster.peer_api_addresses)
    for member in membership.members if membership else ():
        addresses[member.name] = reachable_address(member, member.peer_address, config.cluster.peer_api_addresses)
    if server and server not in addresses:
        with closing(open_client(server)) as api:
            headers |= api.credentials()
        return await stack.enter_async_context(new_client(base_url=api.server, verify=api.tls))

    client = await stack.enter_async_context(new_client(verify=client_context(config)()))
    problems = []
    candidates = [server] if server else sorted(addresses.keys() - {config.node.name})
    for name in candidates:

        async def set_host_name(request: httpx.Request, name: str = name) -> None:
            request.extensions["sni_hostname"] = f"{name}.{config.cluster.id}.meridian"

        client.base_url = httpx.URL(f"https://{addresses[name]}")
        client.event_hooks = {"request": [set_host_name]}
        try:
            response = await client.get(f"{PREFIX}/events", params={"after": "latest"})
        except httpx.HTTPError as error:
            problems.append(f"{name}: {error!r}")
            continue
        if response.is_success:
            return client
        problems.append(f"{name}: HTTP status {response.status_code}")

    raise click.ClickException(
        f"cannot reach a member that has a quorum ({'; '.join(problems)}). Retry, or use --server"
    )
