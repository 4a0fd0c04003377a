"""The `python -m chaos dos` command."""

from __future__ import annotations

import resource
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from chaos.dos import projects
from chaos.dos.attacks import all_attacks
from chaos.dos.run import AttackResult, run_attack
from chaos.harness.node import NodeNotReady
from chaos.harness.oci import UnexpectedStatus
from node.client.options import Duration, Size


@click.command(name="dos", short_help="Run denial-of-service attacks against a node.")
@click.option("--only", default="", help="Run only the attacks whose name contains this text.")
@click.option(
    "--scale", type=click.FloatRange(0, 1, min_open=True), default=1.0, help="Fraction of each attack's full size."
)
@click.option("--size", "size_bytes", type=Size("1MB"), default="1GB", show_default=True, help="Size of large blobs.")
@click.option(
    "--duration",
    "hold_seconds",
    type=Duration(),
    default="10s",
    show_default=True,
    help="How long to sustain each attack.",
)
@click.option("--work", type=click.Path(path_type=Path), help="Directory for data and logs. Kept if a check fails.")
def dos_command(only: str, scale: float, size_bytes: int, hold_seconds: float, work: Path | None) -> None:
    """Run denial-of-service attacks, each against a fresh node, while a legitimate client uses the node.

    The node's processes must use less than 100 MB more memory than when idle (200 to 600 MB for floods of 4 MiB
    manifests), must release their file descriptors afterwards, and must not exit. The legitimate client must be served
    throughout.

    Finally, a hostile project attacks a cluster of three regions with authentication in ten ways at once. Another
    project's requests and an administrator's revocation must succeed, and that project's p95 latency is compared with
    the idle cluster's. The exit status is 1 if any check fails.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    directory = work or Path(tempfile.mkdtemp(prefix="meridian-dos-"))
    failed = False
    runs: dict[str, Callable[[Path], AttackResult | projects.HostileProjectResult]] = {
        f"{attack.count} {attack.name}": partial(run_attack, attack, hold_seconds=hold_seconds)
        for attack in all_attacks(scale, size_bytes)
        if only in attack.name
    }
    if only in projects.NAME:
        runs[projects.NAME] = partial(projects.run_hostile_project, scale=scale, seconds=hold_seconds)
    if not runs:
        raise click.UsageError(f"no attack has {only!r} in its name")

    for number, (name, run) in enumerate(runs.items()):
        try:
            result = run(directory / str(number))
        except (NodeNotReady, UnexpectedStatus, OSError) as error:
            click.echo(f"FAIL: {name}: {error}")
            failed = True
            continue
        click.echo(str(result))
        for message in result.errors[:10]:
            click.echo(f"  {message}", err=True)
        failed |= not result.passed
        if result.passed:
            shutil.rmtree(directory / str(number))
    sys.exit(failed)
