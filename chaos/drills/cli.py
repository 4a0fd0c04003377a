"""The `meridian drill` commands."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click
import msgspec

from chaos.drills.spec import ClusterNotReady, InvalidDrill, built_in_files, find_drill, load_drill, with_overrides
from chaos.lab.directory import DEFAULT_LAB_DIR, LabDirectory
from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, RequestFailed
from node.client.connection import ca_option, open_client
from node.client.logins import is_loopback_url
from node.client.output import json_option, show_json, show_table
from node.config.addresses import parse_ip
from node.config.loader import environment

if TYPE_CHECKING:
    from chaos.drills.targets import Target


@click.group()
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
    logging.getLogger("matplotlib").setLevel(logging.ERROR)  # It warns if the home directory is read-only.


@drill.command("list")
@json_option
def list_drills(as_json: bool) -> None:
    """List the built-in drills. LIVE shows whether a drill may run on a live cluster."""
    rows = [
        {"name": each.name, "live": not any(f.is_destructive for f in each.faults), "description": each.description}
        for each in map(load_drill, built_in_files().values())
    ]
    show_json(rows) if as_json else show_table(["name", "live", "description"], rows)


def _complete_scenario(ctx: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    return [name for name in built_in_files() if name.startswith(prefix)]


@drill.command()
@click.argument("scenario", shell_complete=_complete_scenario)
def show(scenario: str) -> None:
    """Print the file of a built-in drill, as a starting point for your own."""
    with _as_click_errors():
        load_drill(path := find_drill(scenario))
        click.echo(path.read_text("utf-8"), nl=False)


@contextlib.contextmanager
def _as_click_errors() -> Iterator[None]:
    from chaos.drills.runner import FAILURES

    try:
        yield
    except click.ClickException:
        raise
    except (*FAILURES, InvalidName) as error:
        failure = click.ClickException(str(error))
        is_usage = isinstance(error, InvalidDrill | InvalidName)
        failure.exit_code = NOT_READY if isinstance(error, ClusterNotReady) else 2 if is_usage else 1  # type: ignore[misc]
        raise failure from error


def _pairs(ctx: click.Context, parameter: click.Parameter, values: Sequence[str]) -> dict[str, str]:
    pairs = dict(each.partition("=")[::2] for each in values)
    try:
        for value in pairs.values():
            if not value or (parameter.name == "urls" and not _is_url(value)):
                raise ValueError(f"expected {parameter.metavar}")  # noqa: TRY301
            if parameter.name == "subnets":
                ipaddress.ip_network(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    return pairs


def _nameserver(text: str) -> str:
    if text and not _is_url(f"http://{text}"):
        raise ValueError("expected HOST or HOST:PORT")
    return text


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
        "--repository", default="meridian-drill/canary", show_default=True, help="The repository for canary images."
    ),
)


def _target_options(command: Callable[..., None]) -> Callable[..., None]:
    return functools.reduce(lambda wrapped, option: option(wrapped), reversed(_TARGET_OPTIONS), command)


def _open_target(kind: str | None, work: Path | None, server: str | None, ca: str | None, **live: Any) -> Target:
    from chaos.drills.targets import LabTarget, LiveOptions, LocalTarget, Target
    from node.local.cluster import LocalCluster

    cluster = LocalCluster.from_environment(environment())
    is_named = server or environment().get("MERIDIAN_SERVER")
    is_running = any(each.supervisor_pid() for each in cluster.directories())
    kind = kind or ("lab" if work else "local" if is_running and not is_named else "live")
    if (kind != "live" and (server or any(live.values()))) or (work and kind != "lab"):
        raise click.UsageError(f"an option does not apply to the target {kind}")
    if kind != "live":
        return LocalTarget(cluster) if kind == "local" else LabTarget(LabDirectory(work or DEFAULT_LAB_DIR))
    client = open_client(server, ca)
    client.timeout, host = SLOW_TIMEOUT_SECONDS / 4, urlsplit(client.server).hostname
    uses_dns = not (live.pop("no_dns") or not host or parse_ip(host) or is_loopback_url(client.server))
    if not uses_dns and (live["nameserver"] or live["subnets"]):
        raise click.UsageError("--nameserver and --subnet need a --server with the cluster's global DNS name")
    return Target(client, LiveOptions(client.server if uses_dns else "", **live))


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
def run(scenario: str, report_dir: Path, repository: str, as_json: bool, **options: Any) -> None:
    """Run a drill, and write report.html, report.json and junit.xml.

    SCENARIO is the name of a built-in drill or the path of a drill file. On a live cluster, the command asks for
    confirmation, refuses destructive drills, and injects only faults that expire by themselves. Ctrl-C aborts the
    drill, reverts its faults and deletes its images.

    The exit code is 0 if the drill passed, 1 if it failed or was aborted, 2 if it is invalid or not allowed, and 3 if
    the cluster is not healthy enough to start it.
    """
    from chaos.drills import session
    from chaos.drills.plan import make_plan

    region, objectives, is_dry_run, is_confirmed = map(options.pop, ("region", "objectives", "dry_run", "yes"))
    with _as_click_errors(), contextlib.ExitStack() as stack:
        RepositoryName.parse(repository)
        definition = with_overrides(load_drill(find_drill(scenario)), region, objectives)
        target = stack.enter_context(contextlib.closing(_open_target(**options)))
        try:
            plan = asyncio.run(make_plan(definition, target, repository))
        except RequestFailed as error:
            raise ClusterNotReady(error.message) from error
        session.show_plan(plan, target, repository)
        if is_dry_run:
            steps = [
                {"title": each.title, "regions": each.regions, **msgspec.to_builtins(each.fault)} for each in plan.steps
            ]
            result = {"target": session.plan_summary(plan, target), "steps": steps, "warnings": plan.warnings}
            show_json(result) if as_json else click.echo("The cluster can bear this drill. Nothing was changed.")
            return
        deletes_data = any(each.action == "wipe" for each in definition.faults)
        if not is_confirmed and (target.kind == "live" or (deletes_data and sys.stdin.isatty())):
            if not sys.stdin.isatty():
                raise click.UsageError("a drill on a live cluster needs confirmation: use a terminal, or add --yes")
            click.confirm("Inject these faults?", abort=True, err=True)
            if asyncio.run(make_plan(definition, target, repository)).steps != plan.steps:
                raise ClusterNotReady("the leader has changed since the plan was shown. Run the command again.")
        (report_dir / "runs").mkdir(parents=True, exist_ok=True)
        report = asyncio.run(session.run_drill(plan, target, repository, report_dir))
    show_json(report) if as_json else session.show_summary(report, report_dir)
    sys.exit(0 if report.passed else 1)


@drill.command()
@_target_options
def clean(repository: str, **options: Any) -> None:
    """Delete the canary images of a drill whose runner was killed. The next drill also does this."""
    from chaos.drills import session

    with _as_click_errors(), contextlib.closing(_open_target(**options)) as target:
        count = asyncio.run(session.clean(target, RepositoryName.parse(repository).value))
    click.echo(f"deleted {count} canary images from {repository}")
