"""The `meridian chaos soak` command."""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

import click

from chaos.harness.node import PRODUCTION_SETTINGS, NodeProcess
from chaos.soak.run import READY_TIMEOUT_SECONDS, SoakPlan, SoakReport, run_soak_test
from node.client.options import Duration


@click.command(name="soak", short_help="Run a node under sustained load and check for leaks.")
@click.option(
    "--duration", "seconds", type=Duration("1ms"), default="1h", show_default=True, help="How long the load runs."
)
@click.option(
    "--load",
    type=click.FloatRange(0, 1, min_open=True),
    default=0.8,
    show_default=True,
    help="Load as a fraction of the node's maximum throughput.",
)
@click.option("--clients", type=click.IntRange(1, 256), default=16, show_default=True, help="Concurrent clients.")
@click.option("--work", type=click.Path(path_type=Path), help="Directory for data and logs. Kept if a check fails.")
def soak_command(seconds: float, load: float, clients: int, work: Path | None) -> None:
    """Run a node near its maximum throughput for a long time and check for leaks.

    The test first measures the maximum throughput. Under the sustained load, the node's memory must not grow by more
    than 10%, and the node must not leak file descriptors or produce errors. The exit status is 1 if any check fails.
    """
    directory = work or Path(tempfile.mkdtemp(prefix="meridian-soak-"))
    plan = SoakPlan(seconds, load, clients)
    report = asyncio.run(_run(directory, plan))
    fraction = report.achieved_rate / report.max_rate
    click.echo(
        f"{report.achieved_rate:.1f} iterations/s for {seconds / 60:g} minutes: "
        f"{fraction:.1%} of the maximum throughput"
    )
    for passed, description in report.checks:
        click.echo(f"{'PASS' if passed else 'FAIL'}: {description}")

    for message in report.errors[:10]:
        click.echo(f"  {message}", err=True)
    if all(passed for passed, _ in report.checks):
        shutil.rmtree(directory)
    else:
        sys.exit(1)


async def _run(directory: Path, plan: SoakPlan) -> SoakReport:
    node = NodeProcess(directory / "node", PRODUCTION_SETTINGS, data_dir=directory / "data")
    node.start()
    try:
        await node.wait_ready(READY_TIMEOUT_SECONDS)
        return await run_soak_test(node, plan, click.echo)
    finally:
        if node.is_running:
            await asyncio.to_thread(node.kill)
