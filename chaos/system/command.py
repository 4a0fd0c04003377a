"""The `python -m chaos system` command."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path
from typing import Any

import click
import msgspec

from chaos.histories.mutations import ALL_MUTATIONS
from chaos.lab.errors import LabError
from chaos.system import growth
from chaos.system.faults import TARGETS
from chaos.system.history import SystemHistory
from chaos.system.recorder import Stalled
from chaos.system.run import SystemPlan, SystemReport, run_system_test
from chaos.system.validation import validate
from node.client.options import Duration


@click.command(name="system", short_help="Run all features together under all faults.")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed for the faults and the workload.")
@click.option(
    "--duration", "seconds", type=Duration("1s", "20h"), default="20m", show_default=True, help="Time under faults."
)
@click.option("--engine", type=click.Choice(["raft", "etcd"]), default="raft", show_default=True, help="Log engine.")
@click.option("--fault", type=click.Choice(list(TARGETS)), multiple=True, help="Inject only these kinds of fault.")
@click.option("--mutation", type=click.Choice(list(ALL_MUTATIONS)), help="Put a bug into the nodes. The run must fail.")
@click.option("--work", type=click.Path(path_type=Path), help="Directory in which the run creates its own directory.")
@click.option(
    "--check",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Only validate the history.json of an earlier run.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
def system_command(
    fault: tuple[str, ...], mutation: str | None, work: Path | None, check: Path | None, as_json: bool, **options: Any
) -> None:
    """Run five members in three lab regions with every feature, inject faults, and check them against a model.

    The run continues beyond its duration until each kind of fault and each feature has had an effect. It finally
    restores the last backup. It needs root. The exit status is 1 if there is any finding.
    """
    if check:
        _check_saved_history(check, as_json)
        return

    # libfaketime and the mutations each need their own sitecustomize module.
    possible = tuple(kind for kind in TARGETS if not mutation or kind != "clock-jump")
    if not set(fault) <= set(possible):
        raise click.UsageError("--mutation cannot be combined with --fault clock-jump")
    plan = SystemPlan(fault_kinds=fault or possible, mutation=mutation or "", **options)
    if work:
        work.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"system-{plan.engine}-{plan.seed}-", dir=work)).absolute()

    report = _run(plan, directory)
    if as_json:
        click.echo(msgspec.json.encode(report))
    else:
        _print_report(report)
    sys.exit(not report.passed)


def _run(plan: SystemPlan, directory: Path) -> SystemReport:
    with (directory / "progress.log").open("w", buffering=1) as log:

        def echo(line: str) -> None:
            click.echo(line, err=True)
            log.write(f"{line}\n")

        echo(f"the logs and the history are in {directory}")
        try:
            return asyncio.run(run_system_test(plan, directory, echo))
        except (LabError, Stalled) as error:
            raise click.ClickException(str(error)) from error


def _check_saved_history(path: Path, as_json: bool) -> None:
    try:
        findings = validate(msgspec.json.decode(path.read_bytes(), type=SystemHistory))
    except msgspec.DecodeError as error:
        raise click.ClickException(f"{path} is not a history: {error}") from error
    lines = [*map(str, findings), f"{len(findings)} findings"]
    click.echo(msgspec.json.encode({"findings": findings}) if as_json else "\n".join(lines))
    sys.exit(bool(findings))


def _print_report(report: SystemReport) -> None:
    click.echo("Observed effects:")
    for name, count in report.effects.items():
        click.echo(f"{count:8}  {name}")

    if report.is_growth_checked:
        click.echo("Lower quartile of the use in each ninth of the run:")
        for usage in report.usage:
            click.echo(f"  {usage}")
    else:
        click.echo(f"Leaks were not checked, which needs {growth.MIN_SECONDS / 60:g} minutes under faults.")

    for finding in report.findings:
        click.echo(str(finding))
    click.echo(
        f"{'PASS' if report.passed else 'FAIL'}: seed {report.plan.seed} on {report.plan.engine}, {report.calls} calls "
        f"in {report.seconds:.0f} s, {len(report.findings)} findings"
    )
