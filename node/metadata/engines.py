"""Opens the configured log engine: a local write-ahead log on a standalone node, or Raft or etcd in a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from consensus.db import files
from consensus.db.damage import read_damage
from consensus.errors import LogUnavailable
from consensus.log.standalone import StandaloneLog
from consensus.model.members import EtcdTarget, Member, Membership
from consensus.state.read.cluster import stored_membership
from consensus.system import atomic_file, clock, entropy
from consensus.transport.faults import LinkDelay, no_delay
from node.config.schema import Config
from node.metadata.peer_links import PeerLinks, refuse_clone
from node.pki.credentials import credential_paths, require_valid
from node.pki.reloading import Reloading
from node.runtime.alarm import raise_alarm
from node.runtime.disk_space import SpaceLimit
from node.runtime.identity import NodeIdentity

if TYPE_CHECKING:
    import grpc

    from consensus.cluster_log import ClusterLog
    from consensus.snapshots.sync import SnapshotSync
    from consensus.transport.grpc import DeferredHandlers, GrpcTransport, TlsCredentials

STEP_DOWN_TIMEOUT_SECONDS = 1.5  # Part of the time that the supervisor gives the metadata server to stop.
TRANSFER_TIMEOUT_SECONDS = 4.0  # Shorter than a gateway's RPC timeout.

_POLL_SECONDS = 0.02

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class MemberComponents:
    """The parts of the log engine that only a cluster member has.

    `snapshot_sync` transfers a snapshot when the entries that a member needs have been compacted away. `add_handler`
    adds a service that other members can call on this node. `incarnation` identifies this run of the process.
    """

    log: ClusterLog
    snapshot_sync: SnapshotSync
    transport: GrpcTransport
    links: PeerLinks
    incarnation: int
    add_handler: Callable[[grpc.GenericRpcHandler[Any, Any]], None]


@dataclass(frozen=True, slots=True)
class LogEngine:
    """An open log, together with the cluster components if the node is a cluster member."""

    log: StandaloneLog | ClusterLog
    member: MemberComponents | None = None


@asynccontextmanager
async def open_engine(
    config: Config, identity: NodeIdentity, link_delay: LinkDelay = no_delay
) -> AsyncIterator[LogEngine]:
    """Open the log engine in the node's data directory, and close it when the block exits.

    Raises:
        ConsensusError, OSError: the log could not be opened.
    """
    files.check_version(config.data / "state")
    if identity.member:
        _, membership = _read_state(config.data / "state")
        await refuse_clone(config, membership)

    engine = _open_member(config, identity, link_delay) if identity.member else _open_standalone(config)
    try:
        yield engine
    finally:
        await engine.log.close()
        if engine.member:
            engine.member.snapshot_sync.close()


async def step_down(cluster_log: StandaloneLog | ClusterLog) -> None:
    """Transfer leadership before a planned stop, so that the cluster does not wait for an election.

    This takes at most STEP_DOWN_TIMEOUT_SECONDS. If the transfer fails, the other members hold a normal election.
    """
    if isinstance(cluster_log, StandaloneLog) or not cluster_log.status.is_leader:
        return

    transferred = False
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(STEP_DOWN_TIMEOUT_SECONDS):
            transferred = await cluster_log.transfer_leadership() and await _wait_until_not_leader(cluster_log)
    log.info("leader_stepped_down", extra={"transferred": transferred})


async def transfer_leadership(cluster_log: ClusterLog, member: str) -> None:
    """Make `member` the leader, regardless of which member leads now.

    Raises:
        LogUnavailable: `member` did not become the leader within TRANSFER_TIMEOUT_SECONDS.
    """
    try:
        async with asyncio.timeout(TRANSFER_TIMEOUT_SECONDS):
            await cluster_log.move_leader(member)
    except TimeoutError as error:
        reason = "it is unreachable or lagging, or the cluster has no quorum"
        raise LogUnavailable(
            f"{member} did not become the leader within {TRANSFER_TIMEOUT_SECONDS:g} s: {reason}"
        ) from error
    log.info("leader_transferred", extra={"leader": member})


async def _wait_until_not_leader(cluster_log: ClusterLog) -> bool:
    """Wait until this node is no longer the leader, which shows that its successor got its messages."""
    # Polling is acceptable here: it happens only during a planned stop, and the caller sets a timeout.
    while cluster_log.status.is_leader:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_SECONDS)
    return True


def _open_standalone(config: Config) -> LogEngine:
    wal = config.data / "wal"
    return LogEngine(StandaloneLog.open(wal, segment_bytes=config.wal.segment_bytes, node_id=config.node.name))


def configured_member(config: Config, member_id: str) -> Member:
    """Return this node's description of itself, from its configuration."""
    name = config.node.name
    cluster = config.cluster
    return Member(name, member_id, config.node.region, cluster.addresses[name], cluster.peer_api_addresses[name])


def initial_etcd_target(config: Config) -> EtcdTarget | None:
    """Return the etcd for a cluster that this node creates, or None if the cluster stays on the embedded Raft."""
    etcd = config.etcd
    if not etcd.endpoints:
        return None
    return EtcdTarget(entropy.token_bytes(8).hex(), etcd.endpoints, etcd.prefix, is_initial=True)


def read_credentials(config: Config) -> TlsCredentials:
    """Read the certificate, key and CA that this member uses now. Raises OSError on failure."""
    from consensus.transport.grpc import TlsCredentials

    return TlsCredentials(*(path.read_bytes() for path in credential_paths(config)))


def watch_credentials(config: Config, current: TlsCredentials) -> Callable[[], TlsCredentials]:
    """Return a function that returns this member's newest valid credentials, or `current` until there are any."""
    return Reloading(
        lambda: credential_paths(config),
        lambda: read_credentials(config),
        lambda new: require_valid(config, (new.ca, new.certificate, new.key)),
        initial=current,
    )


def _open_member(config: Config, identity: NodeIdentity, link_delay: LinkDelay) -> LogEngine:
    from consensus.cluster_log import ClusterLog, ClusterLogSettings
    from consensus.etcd.client import EtcdAccess
    from consensus.raft.identity import RaftIdentity, load_identity
    from consensus.snapshots.sync import SnapshotSync  # Imported here so that standalone nodes do not load them.
    from consensus.transport.grpc import DeferredHandlers

    handlers = DeferredHandlers()
    stored = load_identity(config.data / "wal")
    incarnation = next_incarnation(config.data / "incarnation")
    applied, membership = _read_state(config.data / "state")

    transport = _create_transport(config, identity, stored.id, handlers, incarnation, link_delay=link_delay)
    links = PeerLinks(config, transport)
    try:
        member = configured_member(config, stored.id)
        etcd = config.etcd
        access = EtcdAccess(
            etcd.endpoints, etcd.ca, etcd.certificate, etcd.key, etcd.username, etcd.password_file, link_delay
        )
        settings = ClusterLogSettings(
            config.data / "wal",
            RaftIdentity(member, config.cluster.role),
            peers=tuple(name for name in config.cluster.addresses if name != identity.member),
            on_members=links.follow,
            etcd=access,
            segment_bytes=config.wal.segment_bytes,
        )
        cluster_log = ClusterLog(settings, transport, applied, membership)
    except BaseException:
        transport.close()
        raise

    snapshots = config.data / "snapshots"
    free_bytes = SpaceLimit.SNAPSHOTS.bytes_for(config)
    snapshot_sync = SnapshotSync.open(
        cluster_log,
        snapshots,
        identity.cluster_id,
        transport.channel,
        own_ids=cluster_log.own_ids,
        free_bytes=free_bytes,
    )
    snapshot_sync.link_delay = link_delay
    service = snapshot_sync.service(
        transport.authenticator.authenticate, lambda: bool(read_damage(config.data / "state"))
    )
    handlers.add(service.handler())
    components = MemberComponents(cluster_log, snapshot_sync, transport, links, incarnation, handlers.add)
    return LogEngine(cluster_log, components)


def _create_transport(
    config: Config,
    identity: NodeIdentity,
    member_id: str,
    handlers: DeferredHandlers,
    incarnation: int,
    *,
    link_delay: LinkDelay,
) -> GrpcTransport:
    from consensus.transport.grpc import GrpcTransport

    def on_removed(reason: str) -> None:
        raise_alarm(config.data, "removed", reason)

    return GrpcTransport(
        identity.member,
        config.listen.raft,
        {},
        identity.cluster_id,
        read_credentials(config),
        incarnation=incarnation,
        handlers=(handlers,),
        member_id=member_id,
        on_removed=on_removed,
        link_delay=link_delay,
    )


def _read_state(state_dir: Path) -> tuple[int, Membership | None]:
    """Return the applied index and the membership of the state in a directory, or (0, None) if there is no state.

    The index is read before the log is opened, and only opening the log proves that the previous process has stopped
    applying entries. If that process applied more in between, the replica detects that the log and the state do not
    match, and the next start reads the correct index.
    """
    path = files.current(state_dir)
    if path is None:
        return 0, None

    connection = files.open_reader(path)
    try:
        connection.execute("BEGIN")
        return files.read_meta(connection).applied, stored_membership(connection)
    finally:
        connection.close()


def next_incarnation(path: Path) -> int:
    """Return an incarnation number greater than that of every earlier process, and store it durably.

    The number increases even if the clock was set back. If the file is missing or corrupt, the wall clock alone is
    used, which is still greater than earlier numbers unless the clock was also set back.
    """
    try:
        last = int(path.read_text("ascii"))
    except FileNotFoundError, ValueError:
        last = 0
    incarnation = max(last + 1, clock.wall_ms())
    atomic_file.put(path, f"{incarnation}\n".encode("ascii"))
    return incarnation
