"""The commands that repair the data directory of a member."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import click

from consensus.model.members import Member
from consensus.state.machine import StateMachine
from consensus.system import atomic_file
from node.client.node import stopped_node
from node.client.options import config_option, find_config, yes_option
from node.config.addresses import reachable_address, split_address
from node.config.loader import environment, load
from node.config.schema import Config
from node.runtime.alarm import read_alarm
from node.runtime.identity import ADOPT_STORE_FILE, STORE_REFUSAL_FILE, NodeIdentity

PROBE_SECONDS = 3.0


@contextmanager
def _stopped_member(path: Path | None) -> Iterator[tuple[Config, NodeIdentity]]:

    config = load(find_config(path), environment())
    if not config.is_member:
        raise click.ClickException("this node is not a cluster member: give its file with --config")
    if not config.data.is_dir():
        raise click.ClickException(f"the data directory {config.data} does not exist")
    with stopped_node(config):
        if NodeIdentity.load(config.data) is None:
            raise click.ClickException(f"{config.data} holds no data")
        yield config, NodeIdentity.from_config(config)


@click.command("rejoin")
@config_option
@yes_option
def rejoin(path: Path | None, yes: bool) -> None:
    """Discard a stopped member's log, so that it joins again.

    Use this if the node's metadata is damaged, was restored from a copy, or has diverged. The node keeps its blobs and
    its certificate. When it starts, it replaces its old member and receives the metadata from the others, which must
    have a quorum without it. The old log and state are kept in previous/ in the data directory.

    \b
    Example:
      meridian admin rejoin --config /etc/meridian/meridian.toml
    """
    from node.metadata import offline

    with _stopped_member(path) as (config, _):
        alarm = read_alarm(config.data)
        question = f"{config.node.name} can rejoin only if the other voters have a quorum without it. Continue?"
        if not yes:
            click.confirm(question, abort=True)
        offline.rejoin(config)

    click.echo(f"the log and the state are now in {config.data / 'previous'}; start the node to rejoin the cluster")
    if alarm and alarm.kind in ("diverged", "state_mismatch"):
        source = max((config.data / "previous").glob("*/alarm")).parent
        click.echo("The cluster may lack writes that this member had. List and export them with:")
        config_argument = f" --config {path}" if path else ""
        click.echo(f"  meridian admin salvage{config_argument} --from-dir {source}")


@click.command("adopt-store")
@config_option
@yes_option
def adopt_store(path: Path | None, yes: bool) -> None:
    """Let this node use a blob store of a cluster that is gone.

    Use this only if the node has refused its store, and the volumes of the store's cluster are lost. That cluster's
    images do not come back. Their blobs are kept until you run `meridian admin gc unknown --delete`. The node may be
    running.

    \b
    Example:
      meridian admin adopt-store --config /etc/meridian/meridian.toml
    """

    config = load(find_config(path), environment())
    is_repeated = (config.data / ADOPT_STORE_FILE).exists()  # The node has yet to record itself as the owner.
    if not is_repeated:
        if not (config.data / STORE_REFUSAL_FILE).exists():
            raise click.ClickException(f"{config.node.name} has not refused its store, so there is nothing to adopt")
        if not yes:
            click.confirm("Two clusters on one store delete each other's blobs. Is the other cluster gone?", abort=True)
        atomic_file.put(config.data / ADOPT_STORE_FILE, b"")
    click.echo(f"{config.node.name} may now use its store; `meridian admin gc unknown` shows the old blobs")


@click.command("clear-alarm")
@config_option
@yes_option
def clear_alarm(path: Path | None, yes: bool) -> None:
    """Let a stopped member start again with the data that it has.

    Use this after you have moved the data directory of a stopped node to another disk, which the node cannot tell from
    a restored copy. If the data is older than what the node had when it last ran, the cluster can lose acknowledged
    writes. `meridian admin rejoin` is always safe.

    \b
    Example:
      meridian admin clear-alarm --config /etc/meridian/meridian.toml
    """
    from node.metadata import offline

    with _stopped_member(path) as (config, _):
        if alarm := read_alarm(config.data):
            click.echo(f"alarm: {alarm.reason}")
        if not yes:
            click.confirm(f"Is {config.data} exactly what {config.node.name} had when it last ran?", abort=True)
        offline.clear_alarm(config)
    click.echo("the alarm is cleared; start the node")


@click.command("recover")
@config_option
@yes_option
def recover(path: Path | None, yes: bool) -> None:
    """Make a new cluster from this node after the quorum is lost for good.

    Stop all surviving members, and run this on the one with the highest log index. The command shows that index and
    what may be lost before it asks for confirmation. The node becomes the only member of a new cluster. All other
    members are removed and their certificates are revoked. Any of them that reaches this node halts.

    \b
    Example:
      meridian cluster recover --config /etc/meridian/meridian.toml
    """
    from node.metadata import offline

    with (
        _stopped_member(path) as (config, identity),
        offline.new_cluster(config, identity) as (_, state),
    ):
        if state.applied <= 1:
            raise click.ClickException(
                f"{config.node.name} has no metadata: choose another member, or restore a backup"
            )
        others = _other_members(config, state)
        _refuse_if_any_is_running(config, others)
        _describe_loss(config, state, others)
        if not yes and click.prompt("To continue, type this node's name") != config.node.name:
            raise click.ClickException("the name does not match; nothing was changed")

    click.echo(f"{config.node.name} is now the only member of a new cluster. Start it, then:")
    click.echo("  meridian cluster join      on each of the other nodes adds it again, with a token")
    click.echo("  meridian status            after that, lists the images whose layers only the lost members had")


def _other_members(config: Config, state: StateMachine) -> list[Member]:

    membership = state.membership()
    members = membership.members if membership else [Member(name, "", voter=True) for name in config.cluster.addresses]
    return [member for member in members if member.name != config.node.name]


def _refuse_if_any_is_running(config: Config, others: list[Member]) -> None:
    def is_running(member: Member) -> bool:
        address = reachable_address(member, member.raft_address, config.cluster.addresses)
        try:
            socket.create_connection(split_address(address), PROBE_SECONDS).close()
        except OSError:
            return False
        return True

    with ThreadPoolExecutor(len(others) or 1) as pool:
        running = [member.name for member, is_up in zip(others, pool.map(is_running, others), strict=True) if is_up]
    if running:
        raise click.ClickException(
            f"other members are still running: {', '.join(running)}. Stop them first. If they have a quorum, "
            "do not recover the cluster, but this node: see docs/how-to/recover-a-node.md"
        )


def _describe_loss(config: Config, state: StateMachine, others: list[Member]) -> None:
    time = datetime.fromtimestamp(state.last_event_ms() / 1000, UTC)
    names = ", ".join(f"{member.name} ({member.region or 'unknown region'})" for member in others) or "none"
    click.echo(f"{config.node.name} has the log up to index {state.applied}. Its last change is from {time:%F %T} UTC.")
    click.echo(f"Members that will be removed: {names}")

    membership = state.membership()
    if membership:
        click.echo(f"The log is that of cluster {membership.cluster_id}. Compare indexes only within one cluster.")
    if membership and membership.etcd:
        click.echo(f"The old cluster's keys in etcd are under {membership.etcd.root}. Delete them afterwards.")

    if config.etcd.endpoints:
        click.echo(f"The new cluster will start a new log in etcd at {','.join(config.etcd.endpoints)}.")
    elif membership and membership.etcd:
        click.echo("The new cluster will use the embedded Raft, because etcd.endpoints is not set.")

    click.echo("These may be lost:")
    click.echo("  - pushes, deletions and other changes that the cluster acknowledged after that time")
    click.echo("  - layers that are stored only on the removed members, unless they join again with their disks")
