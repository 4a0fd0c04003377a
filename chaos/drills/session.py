"""The terminal side of `meridian drill run`: the plan, the confirmation, live progress and the summary."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TextIO, cast

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from chaos.drills.analysis import GAP_SECONDS, DrillReport, Recovery, analyze
from chaos.drills.faults import prepare_cluster
from chaos.drills.plan import DrillPlan
from chaos.drills.probes import KINDS, ProbeKind, Prober
from chaos.drills.publisher import RunPublisher, published_run
from chaos.drills.report import LABELS, PHASE_LABELS, format_value, summarize, write_reports
from chaos.drills.runner import IDLE_SECONDS, DrillRunner, open_prober, remove_canaries
from chaos.drills.targets import Target
from consensus.system.clock import monotonic, wall_ms
from node.client.output import show_json, show_table, warn
from node.features.operations.drills.runs import new_run_id
from node.features.operations.drills.schemas import DrillEventType
from node.features.operations.regions.api import list_regions
from node.schemas.api import ApiRequest
from node.telemetry.logs import timestamp

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def plan_summary(plan: DrillPlan, target: Target) -> dict[str, str]:
    """Return the facts about the cluster that a report records."""
    releases = ", ".join(sorted({member.release for member in plan.cluster.members}))
    cluster = {"kind": target.kind, "name": target.name, "cluster_id": plan.cluster.cluster_id}
    if global_url := plan.sites[0].global_url:
        cluster["global_url"] = global_url
    return cluster | {"release": releases, "routing": plan.routing}


def show_plan(plan: DrillPlan, target: Target, repository: str) -> None:
    """Print what a run will do on standard error."""
    echo = partial(click.echo, err=True)
    echo(f"Drill {plan.drill.name} on the {target.kind} cluster {target.name}")
    clients = ", ".join(site.name for site in plan.sites)
    echo(f"Clients ({clients}) push and pull {repository}, and find a region through {plan.routing}.")

    for number, phrase in enumerate(plan.describe_steps(), 1):
        echo(f"  {number}. {phrase}")

    echo(f"A fault then stays in effect while the pushes are checked, which can take about {plan.check_seconds:.0f} s.")
    for warning in plan.warnings:
        warn(warning)


def show_dry_run(plan: DrillPlan, target: Target, *, as_json: bool) -> None:
    """Print the result of a dry run on standard output."""
    if not as_json:
        click.echo("The cluster can bear this drill. Nothing was changed.")
        return
    steps = [{"title": step.title, "regions": step.regions, **msgspec.to_builtins(step.fault)} for step in plan.steps]
    show_json({"target": plan_summary(plan, target), "steps": steps, "warnings": plan.warnings})


@dataclass(frozen=True, slots=True)
class _LiveTable:
    """The state of each client, which Rich draws several times per second."""

    prober: Prober

    def __rich__(self) -> Table:
        table = Table("CLIENT", "SENT TO", "PULLS", "PUSHES", "REQUESTS", "FAILED", box=None)
        for client in self.prober.clients:
            name = client.site.name
            states = [self._state(name, kind) for kind in KINDS]
            attempts = [attempt for attempt in self.prober.attempts if attempt.client == name]
            failed = sum(1 for attempt in attempts if attempt.error)
            table.add_row(Text(name), Text(client.route.region), *states, str(len(attempts)), str(failed))
        return table

    def _state(self, client: str, kind: ProbeKind) -> Text:
        now = monotonic()
        age = now - self.prober.last_success.get((client, kind), now)
        return Text(f"none for {age:.1f} s", "red") if age > GAP_SECONDS else Text("ok", "green")


@dataclass(frozen=True, slots=True)
class _Terminal:
    """A stream that ignores errors, so that a closed terminal or pipe does not prevent the reversal of a fault."""

    stream: TextIO

    def write(self, text: str) -> None:
        with contextlib.suppress(OSError):
            self.stream.write(text)
            self.stream.flush()

    def flush(self) -> None:
        pass

    def isatty(self) -> bool:
        return self.stream.isatty()


async def run_drill(plan: DrillPlan, target: Target, repository: str, directory: Path) -> DrillReport:
    """Run a drill with progress on standard error, and write its reports. A signal aborts it, with a cleanup."""
    async with published_run(plan, target, new_run_id()) as publisher:
        return await run_published(publisher, repository, directory)


async def run_published(publisher: RunPublisher, repository: str, directory: Path | None) -> DrillReport:
    """Run the drill that `publisher` has begun, and store its result in the cluster and in `directory`, if any."""
    plan = publisher.plan
    target = publisher.target
    console = Console(file=cast("TextIO", _Terminal(sys.stderr)))
    await prepare_cluster(plan, target)
    started = timestamp(wall_ms())

    def announce(phrase: str, event_type: DrillEventType = "phase") -> None:
        publisher.timeline.add(monotonic(), event_type, phrase)
        console.out(f"{monotonic() - publisher.timeline.start:6.1f} s  {phrase}", highlight=False)

    async with open_prober(target, plan.sites, repository, plan.drill.layer_bytes) as prober:
        runner = DrillRunner(plan, target, prober, announce)
        publisher.follow(runner, prober)
        _on_signals(publisher.interrupt)
        with Live(_LiveTable(prober), console=console, transient=True, auto_refresh=sys.stderr.isatty()):
            record = await runner.run()

    report = analyze(plan.drill, record, started, plan_summary(plan, target))
    _on_signals(lambda _: None)  # The result is final, and the remaining steps are short.
    if directory:
        write_reports(report, record, directory)

    problem = await publisher.finish(summarize(report))
    if problem:
        console.out(f"warning: the cluster did not record the result of the drill: {problem}", highlight=False)
    return report


def _on_signals(abort: Callable[[str], None]) -> None:
    for signum in STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(signum, abort, f"the runner received {signum.name}")


async def clean(target: Target, repository: str) -> int:
    """Delete the canary images that a killed runner has left, and return their number."""
    sites = target.locate_clients(await target.call(list_regions, ApiRequest()))
    async with open_prober(target, sites[:1], repository) as prober:
        return await remove_canaries(target, prober, idle_seconds=IDLE_SECONDS)


def show_summary(report: DrillReport, directory: Path) -> None:
    """Print the verdict on each objective and the parts of each recovery time, or else why nothing was measured."""
    if report.objectives:
        _show_measurements(report)
    for error in report.errors:
        click.echo(f"error: {error}")

    verdict = "passed" if report.passed else "FAILED"
    if not report.objectives:
        verdict = "measured nothing, because no fault was injected"
    click.echo(f"Drill {report.drill} {verdict}. Report: {directory / 'report.html'}")


def _show_measurements(report: DrillReport) -> None:
    rows = [
        {
            "objective": LABELS[objective.name],
            "measured": format_value(objective.name, objective.measured),
            "limit": format_value(objective.name, objective.limit),
            "verdict": "passed" if objective.passed else "FAILED",
        }
        for objective in report.objectives
    ]
    show_table(["objective", "measured", "limit", "verdict"], rows)
    click.echo()
    for fault in report.faults:
        click.echo(f"{fault.title}: pulls {_describe_recovery(fault.rto['pull'])}")
        click.echo(f"{fault.title}: pushes {_describe_recovery(fault.rto['push'])}")
        if fault.diagnosis:
            click.echo(f"{fault.title}: after {fault.diagnosis_seconds:g} s, the cluster reported: {fault.diagnosis}")

    rpo = report.rpo
    counts = (rpo.lost_tags, rpo.unavailable_blobs, rpo.lost_blobs)
    lost_tags, unavailable_blobs, lost_blobs = (format_value("", count) for count in counts)
    click.echo(
        f"acknowledged pushes: {rpo.acknowledged_pushes}, lost tags: {lost_tags}, unavailable blobs: "
        f"{unavailable_blobs} during a fault, {lost_blobs} at the end"
    )


def _describe_recovery(recovery: Recovery) -> str:
    phases = ", ".join(f"{PHASE_LABELS[name]} {seconds:g} s" for name, seconds in recovery.phases.items() if seconds)
    if not phases:
        return "were not measured" if recovery.seconds is None else "continued"
    return f"stopped for {recovery.seconds:g} s for the client {recovery.client} ({phases})"
