"""The `meridian drill` commands."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from chaos.drills.spec import (
    CANARY_REPOSITORY,
    ClusterNotReady,
    InvalidDrill,
    built_in_files,
    find_drill,
    load_drill,
    with_overrides,
)
from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, RequestFailed
from node.client.connection import ca_option, open_client, pass_client
from node.client.logins import is_loopback_url
from node.client.options import can_ask
from node.client.output import json_option, show_json, show_table
from node.config.addresses import parse_ip
from node.config.loader import environment
from node.features.operations.drills.evidence.cli import evidence, history

if TYPE_CHECKING:
    from chaos.drills.targets import Target


@click.group(commands=[history, evidence])
def drill() -> None:
    """Run failover drills, and measure how fast the cluster recovers.

    A drill injects faults while clients push and pull. It reports the recovery time (RTO) and the acknowledged pushes
    that became unavailable (RPO), and judges them against its objectives.

    \b
    Examples:
      meridian drill run region-loss
      meridian drill run leader-loss --target lab
      meridian drill run partition --server https://registry.example.com --dry-run
    """


@drill.command("list")
@json_option
def list_drills(as_json: bool) -> None:
    """List the built-in drills. LIVE shows whether a drill may run on a live cluster, and REASON why it may not."""
    rows = []
    for path in built_in_files().values():
        definition = load_drill(path)
        reason = "it is destructive" if definition.is_destructive else ""
        if definition.needs_lab:
            reason = "it needs the lab"
        rows.append(
            {"name": definition.name, "live": not reason, "reason": reason, "description": definition.description}
        )

    if as_json:
        show_json(rows)
    else:
        show_table(["name", "live", "reason", "description"], rows)


def _complete_scenario(ctx: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    return [name for name in built_in_files() if name.startswith(prefix)]


@drill.command()
@click.argument("scenario", shell_complete=_complete_scenario)
def show(scenario: str) -> None:
    """Print the file of a built-in drill, as a starting point for your own."""
    with _as_click_errors(InvalidDrill, InvalidName):
        path = find_drill(scenario)
        load_drill(path)
        click.echo(path.read_text("utf-8"), nl=False)


@contextlib.contextmanager
def _as_click_errors(*failures: type[Exception]) -> Iterator[None]:
    try:
        yield
    except click.ClickException:
        raise
    except failures as error:
        failure = click.ClickException(str(error))
        failure.exit_code = _exit_code(error)  # type: ignore[misc]
        raise failure from error


def _exit_code(error: Exception) -> int:
    if isinstance(error, ClusterNotReady):
        return NOT_READY
    return 2 if isinstance(error, InvalidDrill | InvalidName) else 1


def _pairs(ctx: click.Context, parameter: click.Parameter, arguments: Sequence[str]) -> dict[str, str]:
    """Parse the NAME=VALUE arguments of a repeated option."""
    pairs = {}
    for argument in arguments:
        name, _, value = argument.partition("=")
        pairs[name] = value

    try:
        for value in pairs.values():
            _check_value(parameter, value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    return pairs


def _check_value(parameter: click.Parameter, value: str) -> None:
    if not value or (parameter.name == "urls" and not _is_url(value)):
        raise ValueError(f"expected {parameter.metavar}")
    if parameter.name == "subnets":
        ipaddress.ip_network(value)


def _nameserver(text: str) -> str:
    if text and not _is_url(f"http://{text}"):
        raise ValueError("expected HOST or HOST:PORT")
    return text


def _has_dns_name(url: str) -> bool:
    host = urlsplit(url).hostname
    return bool(host and not parse_ip(host) and not is_loopback_url(url))


def _is_url(text: str) -> bool:
    url = urlsplit(text)
    return url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0 and not url.path


_pair_option = functools.partial(click.option, multiple=True, callback=_pairs)
_TARGET_OPTIONS = (
    click.option(
        "--target",
        "kind",
        type=click.Choice(["local", "lab", "live"]),
        help="The cluster: that of `make up`, that of `meridian lab up`, or the one that other commands connect to. "
        "The default is local if it is running and neither --server nor $MERIDIAN_SERVER is set, and otherwise live.",
    ),
    click.option(
        "--work", type=click.Path(path_type=Path), metavar="DIR", help="The lab's directory. Implies --target lab."
    ),
    click.option("--server", metavar="URL", help="A live cluster. If URL has a DNS name, the probes use that name."),
    ca_option(),
    click.option("--no-dns", is_flag=True, help="Probe each region's address, even if --server has a DNS name."),
    click.option(
        "--nameserver",
        type=_nameserver,
        metavar="HOST[:PORT]",
        default="",
        help="The DNS server that the probes query.",
    ),
    _pair_option("--subnet", "subnets", metavar="REGION=CIDR", help="Probe through DNS as a client in this network."),
    _pair_option("--url", "urls", metavar="REGION=URL", help="The address of a region, if not that of its members."),
    click.option(
        "--repository", default=CANARY_REPOSITORY, show_default=True, help="The repository for canary images."
    ),
)


def _target_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_TARGET_OPTIONS):
        command = option(command)
    return command


def _open_target(kind: str | None, work: Path | None, server: str | None, ca: str | None, **live: Any) -> Target:
    from chaos.drills.targets import LabTarget, LiveOptions, LocalTarget, Target
    from chaos.lab.directory import DEFAULT_LAB_DIR, LabDirectory
    from node.local.cluster import LocalCluster

    cluster = LocalCluster.from_environment(environment())
    if kind is None and work:
        kind = "lab"
    elif kind is None:
        names_server = server or environment().get("MERIDIAN_SERVER")
        is_running = any(directory.supervisor_pid() for directory in cluster.directories())
        kind = "local" if is_running and not names_server else "live"

    has_live_options = server or any(live.values())
    if (has_live_options and kind != "live") or (work and kind != "lab"):
        raise click.UsageError(f"an option does not apply to the target {kind}")

    if kind == "local":
        return LocalTarget(cluster)
    if kind == "lab":
        return LabTarget(LabDirectory(work or DEFAULT_LAB_DIR))

    client = open_client(server, ca)
    client.timeout = SLOW_TIMEOUT_SECONDS / 4
    uses_dns = _has_dns_name(client.server) and not live["no_dns"]
    if not uses_dns and (live["nameserver"] or live["subnets"]):
        raise click.UsageError("--nameserver and --subnet need a --server with the cluster's global DNS name")
    global_url = client.server if uses_dns else ""
    return Target(client, LiveOptions(global_url, live["nameserver"], live["subnets"], live["urls"]))


@drill.command()
@click.argument("scenario", shell_complete=_complete_scenario)
@click.option("--region", help="Inject every fault into this region, or into: leader, follower, each.")
@_pair_option("--objective", "objectives", metavar="NAME=VALUE", help="Change an objective, as in rpo_seconds=1.")
@click.option(
    "--report-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default="drill-reports",
    show_default=True,
    help="The directory for the report. It also keeps the earlier runs, to which the report is compared.",
)
@click.option("--dry-run", is_flag=True, help="Check the cluster and print the plan, but change nothing.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@_target_options
@json_option
def run(
    scenario: str,
    *,
    region: str | None,
    objectives: dict[str, str],
    dry_run: bool,
    yes: bool,
    report_dir: Path,
    repository: str,
    as_json: bool,
    **options: Any,
) -> None:
    """Run a drill, and write report.html, report.json and junit.xml.

    SCENARIO is the name of a built-in drill or the path of a drill file. On a live cluster, the command asks for
    confirmation, refuses destructive drills, and injects only faults that expire by themselves. Ctrl-C aborts the
    drill, reverts its faults and deletes its images.

    The exit code is 0 if the drill passed, 1 if it failed or was aborted, 2 if it is invalid or not allowed, and 3 if
    the cluster is not healthy enough to start it.
    """
    from chaos.drills import session
    from chaos.drills.plan import make_plan
    from chaos.drills.runner import FAILURES

    with _as_click_errors(*FAILURES, InvalidName), contextlib.ExitStack() as stack:
        RepositoryName.parse(repository)
        definition = with_overrides(load_drill(find_drill(scenario)), region, objectives)
        target = stack.enter_context(contextlib.closing(_open_target(**options)))
        try:
            plan = asyncio.run(make_plan(definition, target, repository))
        except RequestFailed as error:
            raise ClusterNotReady(error.message) from error

        session.show_plan(plan, target, repository)
        if dry_run:
            session.show_dry_run(plan, target, as_json=as_json)
            return

        deletes_data = any(fault.action == "wipe" for fault in definition.faults)
        needs_confirmation = target.kind == "live" or (deletes_data and can_ask())
        if needs_confirmation and not yes:
            if not can_ask():
                raise click.UsageError("a drill on a live cluster needs confirmation: use a terminal, or add --yes")
            click.confirm("Inject these faults?", abort=True, err=True)
            if asyncio.run(make_plan(definition, target, repository)).steps != plan.steps:
                raise ClusterNotReady("the leader has changed since the plan was shown. Run the command again.")

        (report_dir / "runs").mkdir(parents=True, exist_ok=True)
        report = asyncio.run(session.run_drill(plan, target, repository, report_dir))

    if as_json:
        show_json(report)
    else:
        session.show_summary(report, report_dir)
    sys.exit(0 if report.passed else 1)


@click.command("clean-drill")
@_target_options
def clean(repository: str, **options: Any) -> None:
    """Delete the canary images of a drill whose runner was killed.

    The next drill also does this.
    """
    from chaos.drills import session
    from chaos.drills.runner import FAILURES

    with _as_click_errors(*FAILURES, InvalidName), contextlib.closing(_open_target(**options)) as target:
        count = asyncio.run(session.clean(target, RepositoryName.parse(repository).value))
    click.echo(f"deleted {count} canary images from {repository}")


@drill.command()
@json_option
@pass_client
def stop(client: ApiClient, as_json: bool) -> None:
    """Stop the drill that is running, wherever it was started. Its runner reverts the fault within seconds."""
    from node.features.operations.drills.api import DrillRunId, DrillRunQuery, list_drill_runs, stop_drill

    running = [run for run in client.call(list_drill_runs, DrillRunQuery()).items if run.state == "running"]
    if not running:
        raise click.ClickException("no drill is running")

    stopping = client.call(stop_drill, DrillRunId(id=running[0].id))
    if as_json:
        show_json(stopping)
    else:
        click.echo(f"asked the drill {stopping.progress.drill} of {stopping.started_by} to stop")


@drill.command(hidden=True)
def job() -> None:
    """Run the drill that a gateway describes on standard input."""
    from chaos.drills.job import main

    main()
