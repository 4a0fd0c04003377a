"""The `meridian lab` command group, which runs regions connected by an emulated WAN on this machine.

The help does not list this group, and the CLI imports it only when it is used.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

import click

from chaos.lab.directory import DEFAULT_LAB_DIR, LabDirectory
from chaos.lab.errors import LabError, LabStateError
from chaos.lab.topology import DEFAULT_TOPOLOGY, load_topology
from node.client.options import Duration, Size
from node.client.output import show_json, show_table

_SOURCE_ROOT = Path(__file__).resolve().parent.parent.parent
_DETACH_TIMEOUT_SECONDS = 120.0
_POLL_SECONDS = 0.05


@contextmanager
def _as_click_errors() -> Iterator[None]:
    try:
        yield
    except (LabError, OSError) as error:
        raise click.ClickException(str(error)) from error


def _work_option[Command: Callable[..., Any]](command: Command) -> Command:
    option = click.option(
        "--work",
        type=click.Path(path_type=Path, file_okay=False),
        default=DEFAULT_LAB_DIR,
        show_default=True,
        metavar="DIR",
        help="The lab's directory. Several labs can run at once, each in its own directory.",
    )
    return option(command)


@click.group()
def lab() -> None:
    """Run a multi-region cluster over an emulated WAN on this machine.

    When run as root, each region is a network namespace. Every program in it (node, client or benchmark) sees delay,
    jitter, packet loss and a rate limit to the other regions, configured separately for each direction. This needs a C
    compiler (`cc`). If PowerDNS is installed, the name registry.meridian.test resolves to the nearest healthy region.

    For other users, or with --loopback, traffic between nodes goes through a TCP relay on loopback. The relay emulates
    delay, rate limits and partitions. It cannot emulate packet loss, and it does not affect client traffic.

    \b
    Example:
      meridian lab up --detach
      meridian lab run eu -- sh -c 'skopeo copy --dest-tls-verify=false oci:app docker://$REGISTRY/app'
      meridian lab set eu us --delay 60ms --loss 0.001 --both
      meridian lab set ap --cut --both
      meridian lab kill us
      meridian lab start us
      meridian lab status
      meridian lab down

    A stopped lab leaves nothing behind except the files in its directory.
    """


@lab.command(short_help="Start an empty cluster on an emulated WAN.")
@click.option(
    "--topology",
    type=click.Path(path_type=Path, dir_okay=False),
    default=DEFAULT_TOPOLOGY,
    metavar="FILE",
    help="TOML file that defines the regions and links. The default has eu, us and ap, with round-trip times of "
    "80, 150 and 220 ms. `meridian lab topology` prints it with comments.",
)
@_work_option
@click.option("--loopback", is_flag=True, help="Use the loopback relay instead of network namespaces, even as root.")
@click.option(
    "--engine",
    type=click.Choice(["raft", "etcd"]),
    default="raft",
    show_default=True,
    help="The log engine. With etcd, each region has an etcd member, which fails and recovers with the region.",
)
@click.option("--detach", is_flag=True, help="Run in the background and return when ready. Stop with `lab down`.")
def up(topology: Path, work: Path, loopback: bool, engine: Literal["raft", "etcd"], detach: bool) -> None:
    """Start an empty cluster on an emulated WAN, and run in the foreground until Ctrl-C or SIGTERM.

    Prints each region's addresses, followed by "ready" once all regions are serving. If an earlier lab used the
    directory, its files are deleted.
    """
    directory = LabDirectory(work)
    if detach:
        command = ["up", "--topology", str(topology.absolute()), "--work", str(directory.path), "--engine", engine]
        if loopback:
            command.append("--loopback")
        with _as_click_errors():
            _detach(directory, command)
        return

    from chaos.lab.process import serve
    from chaos.lab.wan import WanKind, best_wan_kind

    with _as_click_errors():
        loaded_topology = load_topology(topology)
        best, reason = best_wan_kind()
        kind: WanKind = "loopback" if loopback else best
        if reason and not loopback:
            click.echo(f"using the loopback relay because network namespaces are unavailable ({reason})")
        if kind == "loopback" and any(link.loss for link in loaded_topology.links.values()):
            click.echo("loss is not emulated on loopback: the relay forwards TCP streams, not packets")
        asyncio.run(serve(loaded_topology, directory, kind, click.echo, engine))


def _detach(directory: LabDirectory, arguments: list[str]) -> None:
    directory.prepare()
    with directory.log.open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "chaos.lab.cli", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, "PYTHONPATH": str(_SOURCE_ROOT), "PYTHONUNBUFFERED": "1"},
            start_new_session=True,
        )

    try:
        deadline = time.monotonic() + _DETACH_TIMEOUT_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            record = directory.record()
            if record is not None and record.pid == process.pid and record.ready:
                click.echo(directory.log.read_text("utf-8"), nl=False)
                return
            time.sleep(_POLL_SECONDS)
    except KeyboardInterrupt:
        process.terminate()
        process.wait()
        raise
    process.terminate()
    process.wait()
    raise LabStateError(directory.log.read_text("utf-8").strip().removeprefix("Error: ") or "lab startup timed out")


@lab.command(short_help="Stop the lab and every program in it.")
@_work_option
def down(work: Path) -> None:
    """Stop the lab and every program that was started in it, even if the lab's own process was killed."""
    with _as_click_errors():
        click.echo("down" if LabDirectory(work).down() else "no lab was running")


@lab.command(short_help="Show the lab's regions and links.")
@_work_option
@click.option("--json", "as_json", is_flag=True, help="Print the status as one JSON object.")
def status(work: Path, as_json: bool) -> None:
    """Show each region's processes, and each link's settings and traffic counters.

    LOST counts packets lost to random loss or to a cut link. DROPPED counts packets that found the queue full. "-"
    marks a value that this kind of lab does not emulate or measure.
    """
    with _as_click_errors():
        response = _send(work, {"command": "status"})
    if as_json:
        show_json(response)
        return

    click.echo(
        f"lab {response['id'][:6]}: {response['kind']}, via {response['forwarder']}, pid {response['forwarder_pid']}"
    )
    for region in response["regions"]:
        region["processes"] = " ".join(map(str, region.pop("pids")))

    click.echo()
    columns = ["region", "state", "leader", "applied", "address", "admin", "congestion_control", "processes"]
    show_table(columns, response["regions"])
    click.echo()
    _show_links(response["links"])


@lab.command("set")
@click.argument("source", metavar="[FROM]", default="")
@click.argument("sink", metavar="[TO]", default="")
@click.option("--both", is_flag=True, help="Also change the opposite direction.")
@click.option("--delay", "delay_ms", type=Duration(unit="ms"), help="One-way delay.")
@click.option("--jitter", "jitter_ms", type=Duration(unit="ms"), help="Maximum extra delay. Packets stay in order.")
@click.option("--loss", type=float, metavar="FRACTION", help="Packet loss, from 0 to 1. Not available on loopback.")
@click.option("--rate", "rate_mbit", type=float, metavar="MBIT", help="Rate limit in Mbit/s.")
@click.option("--queue", "queue_bytes", type=Size(), help="Queue size. Not available on loopback.")
@click.option(
    "--queue-time", "queue_ms", type=Duration(unit="ms"), help="Queue size, as transmission time at the link's rate."
)
@click.option("--cut/--heal", default=None, help="Block all traffic on the link, or restore it.")
@_work_option
def set_link(source: str, sink: str, both: bool, work: Path, **changes: float | bool | None) -> None:
    """Change the link FROM one region TO another while the lab runs.

    Settings that are not given keep their values. Without TO, the change applies to every link from that region.
    Without FROM and TO, it applies to all links. Data that is already in flight keeps its arrival time.
    A duration without a unit is in milliseconds.

    \b
    Examples:
      meridian lab set eu us --delay 40ms --loss 0.001 --rate 200 --both
      meridian lab set us eu --cut          block traffic from us to eu, but not from eu to us
      meridian lab set ap --cut --both      isolate ap
      meridian lab set --heal               restore all links
    """
    requested = {name: value for name, value in changes.items() if value is not None}
    if not requested:
        raise click.UsageError("nothing to change: give at least one option, such as --delay, --loss or --rate")
    with _as_click_errors():
        _show_links(
            _send(work, {"command": "set", "from": source, "to": sink, "both": both, "changes": requested})["links"]
        )


def _add_node_command(name: str, summary: str, details: str) -> None:
    @lab.command(name, help=f"{summary}\n\n{details}", short_help=summary)
    @click.argument("region")
    @_work_option
    def control(region: str, work: Path) -> None:
        with _as_click_errors():
            _send(work, {"command": name, "region": region})


_add_node_command("kill", "Kill a region's node.", "Sends SIGKILL to all of its processes.")
_add_node_command("stop", "Stop a region's node gracefully.", "Returns when the node has exited.")
_add_node_command(
    "start",
    "Start a region's node, unless it is running.",
    "Returns before the node is ready. Also ends a fault that a killed drill has left.",
)
_add_node_command(
    "wipe", "Kill a region's node and delete its data.", "When it is started again, it replaces its old member."
)


@lab.command(context_settings={"ignore_unknown_options": True})
@_work_option
@click.argument("region")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(work: Path, region: str, command: tuple[str, ...]) -> None:
    """Run COMMAND in REGION and exit with its exit code.

    The variable REGISTRY holds the address of the region's own registry, REGISTRY_US that of the region us, and so on.
    If the lab has DNS, the command uses the region's name server, and REGISTRY_GLOBAL holds the global name and port.
    In a loopback lab, the command runs directly on this machine and its traffic is not delayed.

    \b
    Examples:
      meridian lab run us -- skopeo inspect --tls-verify=false docker://198.18.7.1:5000/team/app:1.0
      meridian lab run us -- sh -c 'curl -s http://$REGISTRY_EU/v2/'
      meridian lab run ap -- sh -c 'crane catalog --insecure $REGISTRY_GLOBAL'
      meridian lab run ap -- bash
    """
    from chaos.lab.cluster import client_env_prefix

    with _as_click_errors():
        record = LabDirectory(work).require_running()
        if region not in record.regions:
            raise LabStateError(f"no region {region!r}: expected one of {', '.join(record.regions) or 'none yet'}")
        registries = {name: node.registry for name, node in record.regions.items()}
        argv = [*client_env_prefix(record.id, region, registries), *record.regions[region].command_prefix, *command]
        os.execvp(argv[0], argv)  # noqa: S606


@lab.command(short_help="Print the default topology.")
def topology() -> None:
    """Print the default topology of `meridian lab up`, as a starting point for your own file."""
    click.echo(DEFAULT_TOPOLOGY.read_text("utf-8"), nl=False)


def _send(work: Path, command: dict[str, Any]) -> dict[str, Any]:
    from chaos.lab.process import send_command

    return send_command(LabDirectory(work), command)


def _show_links(links: list[dict[str, Any]]) -> None:
    columns = ["from", "to", "delay_ms", "jitter_ms", "loss", "rate_mbit", "queue_bytes", "cut"]
    show_table([*columns, "packets", "bytes", "lost", "dropped"], links)


if __name__ == "__main__":
    lab()
