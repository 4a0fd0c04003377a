"""The commands of `python -m chaos`, which inject faults into nodes and check the results."""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
from pathlib import Path

import click

from chaos.crash import cluster
from chaos.crash.outages import OUTAGES, PARTITIONS
from chaos.crash.single import CrashPlan, run_crash_test
from chaos.disk.control import fuse_unavailable_reason
from chaos.dos.command import dos_command
from chaos.histories.command import histories_command
from chaos.powercut.fsyncs import TABLE_HEADER, find_fsyncs, run_without_fsync
from chaos.simulation.command import simulate_command
from chaos.system.command import system_command
from node.client.options import Duration

_SOURCE_ROOT = Path(__file__).resolve().parent.parent


@click.group(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
def chaos() -> None:
    """Run fault injection tests against nodes on this machine.

    The tests kill nodes, partition the network, exhaust resources and corrupt data, and then check that Meridian's
    guarantees still hold. Everything runs in temporary directories, and on loopback ports or in network namespaces.
    No configured cluster is touched.
    """
    # Handle SIGTERM like Ctrl+C, so that the nodes that were started are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@chaos.command(short_help="Kill a node under load and check its data.")
@click.option("--rounds", type=click.IntRange(min=1), default=100, show_default=True, help="Number of kills.")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed for the workload and fault timing.")
@click.option("--clients", type=click.IntRange(1, 256), default=8, show_default=True, help="Concurrent clients.")
@click.option(
    "--max-delay",
    "max_delay_seconds",
    type=Duration(),
    default="1.5s",
    show_default=True,
    help="Maximum time from the first acknowledged write of a round to the kill.",
)
@click.option("--lossy", is_flag=True, help="Simulate a power failure with each kill: lose unsynced data (needs FUSE).")
@click.option(
    "--survival-probability",
    type=click.FloatRange(0, 1),
    default=0.0,
    help="With --lossy: probability that an unsynced sector or directory entry survives.",
)
@click.option(
    "--fsync-delay",
    "fsync_delay_seconds",
    type=Duration(),
    default="0s",
    help="With --lossy: delay added to each fsync.",
)
@click.option(
    "--enospc-probability",
    type=click.FloatRange(0, 1),
    default=0.0,
    help="With --lossy: probability that a write fails with ENOSPC.",
)
@click.option("--work", type=click.Path(path_type=Path), help="Directory for data and logs. Kept if a check fails.")
def crash(work: Path | None, **options: float) -> None:
    """Repeatedly kill -9 a node under load, restart it and check its data.

    After each restart, every acknowledged blob, manifest and tag must be present byte for byte, nothing may be
    partially visible, and each interrupted upload must either resume or return 404. The exit status is 1 if any check
    fails.
    """
    plan = CrashPlan(**options)  # type: ignore[arg-type]
    _require_fuse(plan.lossy)
    report = asyncio.run(run_crash_test(plan, _work_dir(work) / f"seed-{plan.seed}", click.echo))
    for violation in report.violations:
        click.echo(str(violation), err=True)
    click.echo(f"{report.rounds} rounds in {report.seconds:.0f} s: {len(report.violations)} violations")
    sys.exit(bool(report.violations))


@chaos.command(short_help="Kill, freeze or partition the nodes of a cluster.")
@click.option("--rounds", type=click.IntRange(min=1), default=40, show_default=True, help="Number of outages.")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed for the workload and fault timing.")
@click.option(
    "--fault",
    type=click.Choice([*OUTAGES, "partition"]),
    multiple=True,
    default=("leader",),
    show_default=True,
    help="Fault to inject. Repeat the option to alternate between faults. 'partition' selects every partition type.",
)
@click.option("--clients", type=click.IntRange(1, 64), default=2, show_default=True, help="Clients in each region.")
@click.option(
    "--max-delay",
    "max_delay_seconds",
    type=Duration(),
    default="1.5s",
    show_default=True,
    help="Maximum time from the first acknowledged write of a round to the outage.",
)
@click.option(
    "--outage",
    "outage_seconds",
    type=Duration(),
    default="6s",
    show_default=True,
    help="Length of a partition or freeze.",
)
@click.option(
    "--round-trip", "round_trip_seconds", type=Duration(), default="0s", help="Round-trip time between any two regions."
)
@click.option("--work", type=click.Path(path_type=Path), help="Directory for data and logs. Kept if a check fails.")
def regions(fault: tuple[str, ...], work: Path | None, **options: float) -> None:
    """Kill, freeze or partition the nodes of a three-region cluster under load, then check every region.

    Every acknowledged write must be present in every region, and all reads must be consistent with a single order of
    the writes. A region without a quorum must not acknowledge writes, the other regions must stay available, and all
    members must end in the same state. The exit status is 1 if any check fails.
    """
    kinds: tuple[str, ...] = ()
    for name in fault:
        kinds += PARTITIONS if name == "partition" else (name,)

    plan = cluster.OutagePlan(kinds=kinds, lossy="power" in kinds, **options)  # type: ignore[arg-type]
    _require_fuse(plan.lossy)
    report = asyncio.run(cluster.run_outage_test(plan, _work_dir(work) / f"seed-{plan.seed}", click.echo))
    for violation in report.violations:
        click.echo(str(violation), err=True)

    if report.elections:
        times = ", ".join(f"{seconds:.1f}" for seconds in sorted(report.elections))
        click.echo(f"time to elect a new leader (s): {times}")
    click.echo(f"{report.rounds} rounds in {report.seconds:.0f} s: {len(report.violations)} violations")
    sys.exit(bool(report.violations))


@chaos.command(short_help="Verify that the crash tests detect each missing fsync.")
@click.option("--only", default="", help="Test only the fsync calls whose description contains this text.")
@click.option("--control/--no-control", default=True, help="Also run the tests once with no fsync removed.")
@click.option("--both", is_flag=True, help="Run the crash test even if a power cut has detected the missing fsync.")
@click.option("--verbose", is_flag=True, help="Print a line after every round.")
@click.option("--work", type=click.Path(path_type=Path), help="Directory for source copies, data and logs.")
def fsyncs(only: str, control: bool, both: bool, verbose: bool, work: Path | None) -> None:
    """Remove each fsync from the code in turn and verify that the crash tests detect it.

    Prints the results as a Markdown table. The exit status is 1 if a missing fsync goes undetected, or if the tests
    fail with no fsync removed.
    """
    removals = [removal for removal in find_fsyncs(_SOURCE_ROOT) if only in str(removal)]
    if not removals:
        raise click.UsageError(f"no fsync call has {only!r} in its description")

    _require_fuse(True)
    directory = _work_dir(work)
    echo = click.echo if verbose else lambda _: None
    control_runs = [None] if control else []

    failed = False
    click.echo(TABLE_HEADER)
    for removal in [*control_runs, *removals]:
        result = asyncio.run(run_without_fsync(removal, directory / "fsyncs", _SOURCE_ROOT, echo, both=both))
        click.echo(result.row)
        must_be_detected = removal is not None
        failed |= result.detected != must_be_detected
    sys.exit(failed)


chaos.add_command(histories_command)
chaos.add_command(simulate_command)
chaos.add_command(dos_command)
chaos.add_command(system_command)


def _work_dir(work: Path | None) -> Path:
    return work or Path(tempfile.mkdtemp(prefix="meridian-chaos-"))


def _require_fuse(needed: bool) -> None:
    if needed and (reason := fuse_unavailable_reason()):
        raise click.ClickException(f"the lossy file system needs FUSE: {reason}")
