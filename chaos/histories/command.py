"""The `python -m chaos histories` command."""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

from chaos.checkers.finding import Finding
from chaos.checkers.operations import InvalidHistory, read
from chaos.checkers.suite import check_history
from chaos.disk.control import fuse_unavailable_reason
from chaos.histories.faults import DISK_FAULTS, ETCD_FAULTS, FAULT_KINDS
from chaos.histories.mutations import MUTATIONS
from chaos.histories.run import HistoryPlan, HistoryReport, run, save_report
from chaos.lab.errors import LabError
from chaos.lab.wan import best_wan_kind
from node.client.options import Duration

_MAX_FINDINGS_SHOWN = 5  # The number of findings printed per run. All of them are saved.


@click.command(name="histories", short_help="Check client histories for linearizability under faults.")
@click.option("--runs", type=click.IntRange(min=1), default=10, show_default=True, help="Number of consecutive runs.")
@click.option(
    "--duration",
    "seconds",
    type=Duration("5s", "1h"),
    default="30s",
    show_default=True,
    help="Workload duration of each run.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first run. Each later run adds 1.")
@click.option(
    "--clients", type=click.IntRange(1, 64), default=10, show_default=True, help="Total clients in the three regions."
)
@click.option(
    "--engine",
    type=click.Choice(["raft", "etcd"]),
    default="raft",
    show_default=True,
    help="The log engine. With etcd, each region has an etcd member, and faults affect these members too.",
)
@click.option(
    "--fault",
    type=click.Choice([*FAULT_KINDS, *ETCD_FAULTS]),
    multiple=True,
    help="Inject only this fault. Repeatable. Default: all faults.",
)
@click.option("--no-faults", is_flag=True, help="Inject no faults.")
@click.option("--lab", "in_lab", is_flag=True, help="Use network namespaces instead of TCP relays. Requires root.")
@click.option(
    "--mutation",
    type=click.Choice(list(MUTATIONS)),
    default=None,
    help="Disable a safety rule in the nodes, to verify that the checkers detect it.",
)
@click.option(
    "--keep",
    "keep_dir",
    type=click.Path(path_type=Path),
    help="Directory in which to save the history and node data of each run with a violation.",
)
@click.option(
    "--check", type=click.Path(path_type=Path, dir_okay=False), help="Check this saved history instead of running."
)
def histories_command(keep_dir: Path | None, check: Path | None, runs: int, seed: int, **options: object) -> None:
    """Record client operations on a three-region cluster under faults, and check the history.

    Clients overwrite, compare-and-swap, delete and list tags. They pull manifests, and pull blobs in regions other than
    the one they were pushed to. Every tag and tag list must be linearizable, and every visible manifest must be
    pullable. All content must match its digest, deleted data must not reappear, and a stale read must be no older than
    it reports. An undecided check counts as a violation. The exit status is 1 if there is any violation.

    The seed determines the requests and the faults, with their targets and times. The results also depend on the
    machine's timing.

    \b
    Examples:
      python -m chaos histories --runs 3
      python -m chaos histories --fault partition --fault freeze --duration 1m
      python -m chaos histories --engine etcd --runs 3
      python -m chaos histories --mutation unconfirmed-reads --fault latency
      python -m chaos histories --check saved/seed-7.jsonl
    """
    if check is not None:
        sys.exit(_check_saved_history(check))
    possible = (*FAULT_KINDS, *ETCD_FAULTS) if options["engine"] == "etcd" else FAULT_KINDS
    kinds = () if options["no_faults"] else tuple(options["fault"] or possible)  # type: ignore[arg-type]
    if not set(kinds) <= set(possible):
        raise click.UsageError(f"--fault {min(set(kinds) - set(possible))} needs --engine etcd")
    if set(kinds) & set(DISK_FAULTS) and (reason := fuse_unavailable_reason()):
        click.echo(f"skipping disk faults: {reason}")

    best, unavailable_reason = best_wan_kind()
    if options["in_lab"] and best != "namespaces":
        raise click.ClickException(f"--lab needs network namespaces, which are unavailable: {unavailable_reason}")

    plans = [
        HistoryPlan(
            seed + number,
            seconds=float(str(options["seconds"])),
            clients=int(str(options["clients"])),
            fault_kinds=kinds,
            wan_kind="namespaces" if options["in_lab"] else "loopback",
            mutation=str(options["mutation"] or ""),
            engine="etcd" if options["engine"] == "etcd" else "raft",
        )
        for number in range(runs)
    ]
    sys.exit(_run_campaign(plans, keep_dir))


def _run_campaign(plans: Sequence[HistoryPlan], directory: Path | None) -> bool:
    """Run all plans, and return whether any run had a violation."""
    reports = []
    for number, plan in enumerate(plans, 1):
        work_dir = Path(tempfile.mkdtemp(prefix="meridian-histories-"))
        try:
            report = asyncio.run(run(plan, work_dir))
        except LabError as error:
            raise click.ClickException(str(error)) from error
        reports.append(report)
        _print_report(report, f"run {number} of {len(plans)}")
        if report.findings:
            saved_dir = directory or Path(tempfile.mkdtemp(prefix="meridian-saved-"))
            click.echo(f"history saved to {save_report(report, saved_dir)}")
            shutil.move(work_dir, saved_dir / f"seed-{plan.seed}-nodes")
        else:
            shutil.rmtree(work_dir, ignore_errors=True)
    _summarize(reports)
    return any(report.findings for report in reports)


def _print_report(report: HistoryReport, label: str) -> None:
    indeterminate = sum(operation.is_indeterminate for operation in report.history)
    click.echo(
        f"{label}, seed {report.plan.seed}: {len(report.history)} requests, {indeterminate} indeterminate, "
        f"{report.refused_connections} refused connections, {len(report.faults)} faults, {report.seconds:.0f} s: "
        f"{len(report.findings) or 'no'} {'violation' if len(report.findings) == 1 else 'violations'}"
    )
    _print_findings(report.findings, _MAX_FINDINGS_SHOWN)


def _print_findings(findings: Sequence[Finding], limit: int) -> None:
    for finding in findings[:limit]:
        click.echo(str(finding))
    if len(findings) > limit:
        click.echo(f"and {len(findings) - limit} more")


def _summarize(reports: Sequence[HistoryReport]) -> None:
    faults = Counter(fault.kind for report in reports for fault in report.faults)
    sent: Counter[str] = Counter()
    completed: Counter[str] = Counter()
    for report in reports:
        for operation in report.history:
            name = f"{operation.verb} {operation.kind}"
            sent[name] += 1
            completed[name] += not operation.is_indeterminate
    failed_runs = sum(bool(report.findings) for report in reports)
    click.echo(f"faults: {', '.join(f'{count} {kind}' for kind, count in faults.most_common()) or 'none'}")
    click.echo(f"completed: {', '.join(f'{completed[name]} of {count} {name}' for name, count in sent.most_common())}")
    click.echo(f"{len(reports)} runs, {sum(sent.values())} requests: {failed_runs or 'no'} runs with a violation")


def _check_saved_history(path: Path) -> bool:
    try:
        history = read(path)
    except (InvalidHistory, OSError) as error:
        raise click.ClickException(str(error)) from error
    findings = check_history(history)
    _print_findings(findings, len(findings))
    click.echo(f"{len(history)} requests: {len(findings) or 'no'} violations")
    return bool(findings)
