"""The `meridian local` commands, which run a cluster on this machine."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import click

from consensus.system import clock
from node.client.local_cluster import LocalClusterError
from node.client.output import show_json, show_table
from node.config.loader import environment
from node.local.cluster import LocalCluster, LocalRegion, stop, wait_started
from node.local.members import LocalMembership, removed_regions, require_drained_start

START_SECONDS = 55.0


@contextmanager
def _local_cluster(add: str | None = None) -> Iterator[LocalCluster]:
    try:
        yield LocalCluster.from_environment(environment(), add)
    except LocalClusterError as error:
        raise click.ClickException(str(error)) from error


@click.group("local")
def local() -> None:
    """Run a local cluster for evaluation and testing.

    All of these commands read the following environment variables:

    \b
      REGIONS        Comma-separated region names.  [default: eu,us,ap, or
                     the regions that MERIDIAN_DATA already has]
      BASE_PORT      The first region serves the registry at 127.0.0.1:BASE_PORT+1, the
                     second at BASE_PORT+2, and so on. A region's admin port is 100
                     higher, and its ports for the other regions are 200 and 300
                     higher.  [default: 5100]
      MERIDIAN_DATA  Directory with one subdirectory per region, which holds its data,
                     log, certificate and pid file.  [default: ./.meridian]
      AUTH           With "required", clients must log in. Otherwise the role binding
                     local-anonymous lets anyone pull, push and delete. `up` applies
                     this each time, and `start` only to a new cluster.
                     [default: optional]
      ETCD           Comma-separated URLs of a running etcd, such as
                     http://127.0.0.1:2379. A new cluster then uses it in place of the
                     embedded Raft. For an existing one, see `meridian admin migrate`.

    The password of the user admin is in MERIDIAN_DATA/admin-password. Other commands find the running cluster and act
    as that user. To get a new password, delete the file and run `meridian local up`.

    The regions form one cluster. A region keeps its ports, and stays in the cluster even if REGIONS no longer lists it.
    The first five regions are voters, and further ones are learners. To start over, move the MERIDIAN_DATA directory
    away or choose another one.
    """


@local.command("up")
def up() -> None:
    """Start all regions and run in the foreground.

    Prints the address of the web console and a line that starts with "ready" once every region responds. If a region
    fails to start, or does not respond within 240 s, prints the reason and exits with code 1. Regions that are already
    running are adopted. New regions in REGIONS join the cluster, and removed ones are skipped. A region that stops
    later is reported, but not restarted.

    Ctrl-C, SIGTERM or `meridian local down` stops all regions. Their data is kept.

    \b
    Example:
      REGIONS=eu,us BASE_PORT=6000 meridian local up
    """
    import node.local.up

    with _local_cluster() as cluster:
        node.local.up.up(cluster, environment(), click.echo)


@local.command("down")
def down() -> None:
    """Stop all regions.

    Stops every region in MERIDIAN_DATA, and any running `meridian local up`, within 30 s.
    """
    import node.local.up

    with _local_cluster() as cluster:
        for name in node.local.up.down(cluster):
            click.echo(f"region {name}: stopped")


@local.command("demo")
def demo() -> None:
    """Push and pull a small image, and add sample content.

    The command pushes demo/hello:latest to one region and pulls it from the others. It then adds sample images, a Helm
    chart and a model under demo/, and a few resources named demo-*, and prints the address of the web console. It
    builds everything itself, so it needs no container tool. Sample repositories that already exist are left alone.

    If the local cluster is not running, the command starts a temporary one, skips the sample content, and removes the
    cluster afterwards.
    """
    from node.local.demo import run_demo

    with _local_cluster() as cluster:
        run_demo(cluster, environment(), click.echo)


@local.command("start")
@click.argument("region")
@click.option("--drained", is_flag=True, help="Keep a region that joins out of DNS until it is undrained.")
def start(region: str, drained: bool) -> None:
    """Start one region in the background.

    REGION is the name of the region. The command returns once the region is ready, and does nothing if it is already
    running. A region that is new, or was removed, joins the cluster. If its data/ directory is gone, it replaces its
    old member. A standalone region is restarted as the first member when a second region is added.

    A region cannot become ready until a majority of the voters is running. In that case the command reports this after
    a few seconds and exits with code 0. The region keeps running, and becomes ready once enough others are started.

    \b
    Example:
      meridian local start eu
    """
    from node.local import access

    with _local_cluster(region) as cluster:
        login_required = access.is_login_required(environment())
        target = cluster.region(region)
        if drained:
            require_drained_start(cluster, target)
        members = LocalMembership.load_or_create(cluster)
        first = members.standalone_region
        if first and first != target:
            members.start(first, environment())
            click.echo(f"region {first.name}: started as the first member of the cluster, with its data")
        log_start = target.directory.log_bytes()
        if members.start(target, environment(), drained=drained) is None:
            target.require_no_alarm()
            click.echo(f"region {region}: already running, pid {target.directory.supervisor_pid()}")
            return
        others = [other for other in cluster.regions if other != target]
        ready = wait_started(target, clock.monotonic() + START_SECONDS, log_start=log_start, others=others)
        is_first = ready and not access.is_set_up(cluster, target)
        summary = access.set_up(cluster, [target], login_required=login_required) if is_first else ""
        state = "ready" if ready else "running, but waiting for a majority of the regions to form a quorum"
        click.echo(f"region {region}: {state}, pid {target.directory.supervisor_pid()}, http://{target.address}")
        if summary:
            click.echo(summary)


@local.command("stop")
@click.argument("region")
def stop_region(region: str) -> None:
    """Stop one region and keep its data.

    REGION is the name of the region. The command does nothing if the region is not running.
    """
    with _local_cluster() as cluster:
        target = cluster.region(region).directory
        stopped = stop([target]) if target.path.is_dir() else []
        click.echo(f"region {region}: " + ("stopped" if stopped else "was not running"))


@local.command("status")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON, with one object per region.")
def status(as_json: bool) -> None:
    """Show the state of each region.

    \b
    States:
      running   The region is ready.
      starting  The region is running, but is not ready yet.
      waiting   The region is waiting for a majority of the regions.
      stopped   The region is not running.
      halted    The region has an alarm; see `meridian status`.
      removed   The region was removed from the cluster.
    """
    with _local_cluster() as cluster:
        removed = removed_regions(cluster)
        rows = [_row(region, is_removed=region in removed) for region in cluster.regions]
    if as_json:
        show_json(rows)
    else:
        show_table(["region", "state", "pid", "address", "ready", "applied"], rows)


def _row(region: LocalRegion, *, is_removed: bool) -> dict[str, object]:
    pid = region.directory.supervisor_pid()
    state = "stopped"
    ready = False
    if pid is not None:
        code, checks = region.probe()
        ready = code == 200
        state = _running_state(checks, is_ready=ready)

    return {
        "region": region.name,
        "state": "removed" if is_removed else state,
        "pid": pid,
        "address": region.address,
        "admin": region.admin,
        "ready": ready,
        "applied": region.read_state(lambda txn: txn.applied),
    }


def _running_state(checks: Mapping[str, str], *, is_ready: bool) -> str:
    if checks.get("metadata") == "halted":
        return "halted"
    if is_ready:
        return "running"
    return "starting" if checks.get("cluster", "ok") == "ok" else "waiting"
