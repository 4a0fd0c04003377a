"""The `meridian admin migrate` command."""

from __future__ import annotations

import time

import click

from consensus.system import clock
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, show_json, show_table, warn
from node.features.operations.etcd import api
from node.schemas.api import ApiRequest

_POLL_SECONDS = 0.25
_SUMMARIES = {
    "none": "the cluster runs on the embedded Raft",
    "preparing": "the cluster runs on the embedded Raft, and will change to etcd as soon as every member has reached "
    "it.\nRun the command again to wait for that, or abandon the migration with --abort",
    "holding": "the cluster runs on the embedded Raft, and not every member has reached etcd. The cut-over is on hold."
    "\nRun the command again to wait, or abandon the migration with --abort",
    "held": "every member has reached etcd. Run the command without --hold to make the cut-over, or use --abort",
    "done": "the cluster runs on etcd",
}


@click.command("migrate")
@click.option(
    "--etcd",
    "endpoints",
    metavar="URL[,URL...]",
    default="",
    help="The endpoints of etcd. A member that has etcd.endpoints in its configuration uses those instead.",
)
@click.option("--prefix", help="The prefix of the keys in etcd.  [default: etcd.prefix, or /meridian]")
@click.option("--hold", is_flag=True, help="Check that every member reaches etcd, but stop before the cut-over.")
@click.option("--abort", "action", flag_value="abort", help="Abandon a migration before its cut-over.")
@click.option("--status", "action", flag_value="status", help="Show the progress, and change nothing.")
@click.option("--timeout", type=Duration(), default="60s", show_default=True, help="How long to wait.")
@pass_client
@json_option
def migrate(
    client: ApiClient,
    *,
    endpoints: str,
    prefix: str | None,
    hold: bool,
    action: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """Move the cluster's log from the embedded Raft to etcd.

    Pulls are served throughout, and writes pause for a few seconds. Every member must be running and must reach the
    same etcd. The cluster then makes the cut-over by itself, even if this command is interrupted. After the cut-over
    there is no way back, except by recovering a new cluster from one member.

    For TLS or authentication, first set the [etcd] section on every member, and restart them one by one.

    Exits with code 3 if the migration has not finished within the timeout. The command can be repeated at any time.

    \b
    Examples:
      meridian admin migrate --etcd http://10.0.0.5:2379,http://10.1.0.5:2379,http://10.2.0.5:2379
      meridian admin migrate --hold
      meridian admin migrate --abort
    """

    if action and (endpoints or prefix or hold):
        raise click.UsageError(f"--{action} cannot be combined with --etcd, --prefix or --hold")
    client.timeout = SLOW_TIMEOUT_SECONDS
    if action:
        status = client.call(api.abort_migration if action == "abort" else api.get_migration, ApiRequest())
        _show(status, as_json)
        return

    urls = tuple(url.strip().rstrip("/") for url in endpoints.split(",") if url.strip())
    if wrong := [url for url in urls if not url.startswith(("http://", "https://"))]:
        raise click.BadParameter(f"expected http://HOST:PORT or https://HOST:PORT, got {wrong[0]}", param_hint="--etcd")

    status = client.call(api.start_migration, api.MigrationRequest(endpoints=urls, prefix=prefix, hold=hold))
    status = _wait(client, status, clock.monotonic() + timeout)
    _show(status, as_json)
    if not _is_finished(status):
        click.get_current_context().exit(NOT_READY)


def _is_finished(status: api.MigrationStatus) -> bool:
    return status.phase in {"held", "done"} and not any(member.problem for member in status.members)


def _wait(client: ApiClient, status: api.MigrationStatus, deadline: float) -> api.MigrationStatus:

    reported: set[str] = set()
    quiet_until = clock.monotonic() + 2.0  # A migration without problems ends before this.
    while not _is_finished(status) and clock.monotonic() < deadline:
        problems = {f"waiting for {member.member}: {member.problem}" for member in status.members if member.problem}
        if clock.monotonic() > quiet_until:
            for problem in sorted(problems - reported):
                warn(problem)
            reported |= problems

        time.sleep(_POLL_SECONDS)
        status = client.call(api.get_migration, ApiRequest())
        if status.phase == "none":
            raise click.ClickException("the migration was abandoned by another command")
    return status


def _show(status: api.MigrationStatus, as_json: bool) -> None:
    if as_json:
        show_json(status)
        return
    if status.members:
        click.echo(f"etcd {','.join(status.endpoints)}, keys under {status.keys}\n")
        rows = []
        for member in status.members:
            row = {"member": member.member, "state": member.problem or "ready"}
            if member.uses_etcd:
                row["log"] = "etcd"
            elif member.log_id:
                row["log"] = "raft"
            rows.append(row)
        show_table(["member", "log", "state"], rows)
        click.echo()
    is_holding = status.hold and status.phase == "preparing"
    click.echo(_SUMMARIES["holding" if is_holding else status.phase])
