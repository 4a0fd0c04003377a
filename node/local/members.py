"""The membership of the local cluster: creating the cluster, and adding, replacing and re-adding regions.

`$MERIDIAN_DATA/cluster.json` records the regions, and `join-token` in the same directory is the cluster's reusable
token. Each region gets a copy, because its processes read nothing outside `<region>/`. A single region without ETCD
runs as a standalone node, and has no token.

This module creates the cluster in the data directory of the first region that is started, and only if no region has a
log. All other nodes join by themselves.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import subprocess
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from consensus.model.members import Membership
from consensus.state.read.cluster import get_membership
from consensus.system import atomic_file, entropy
from node.client.local_cluster import RECORD_FILE, ClusterRecord, LocalClusterError
from node.config.contacts import CONTACTS_FILE, load_contacts
from node.config.loader import load
from node.config.schema import Config
from node.local.cluster import LocalCluster, LocalRegion, stop
from node.metadata.drains import active_drains
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.runtime.identity import IdentityError, NodeIdentity

TOKEN_FILE = "join-token"  # noqa: S105
VOTERS = 5  # Further regions join as learners.


@dataclass(frozen=True, slots=True)
class LocalMembership:
    """The regions of the local cluster."""

    cluster: LocalCluster

    @classmethod
    def load_or_create(cls, cluster: LocalCluster) -> LocalMembership:
        """Record the regions that are new, and create the token once there are two regions.

        Raises:
            LocalClusterError: the record or a region's identity is unusable, or another command has just added a
                different region.
            OSError: the record could not be read or written.
        """
        cluster.data.mkdir(parents=True, exist_ok=True)
        with cluster_lock(cluster.data):
            old = ClusterRecord.load(cluster.data) or ClusterRecord(())
            names = tuple(region.name for region in cluster.regions)
            if names[: len(old.regions)] != old.regions[: len(names)]:
                raise LocalClusterError("another command has just added a region; try again")
            has_new_regions = len(names) > len(old.regions)
            needs_token = cls(cluster).is_standalone and (len(names) > 1 or cluster.etcd)
            if has_new_regions or needs_token:
                for region in cluster.regions:
                    _identity(region)  # Data in another format must be refused before anything changes.

            if needs_token:
                cluster.require_etcd()
                atomic_file.put(cluster.data / TOKEN_FILE, entropy.token_bytes(16).hex().encode())
            if has_new_regions:
                content = msgspec.json.format(msgspec.json.encode(ClusterRecord(names)), indent=2) + b"\n"
                atomic_file.put(cluster.data / RECORD_FILE, content, mode=0o644)
            return cls(cluster)

    @property
    def is_standalone(self) -> bool:
        """Whether the only region runs without a cluster."""
        return not (self.cluster.data / TOKEN_FILE).exists()

    def start(
        self, region: LocalRegion, environ: Mapping[str, str], *, drained: bool = False
    ) -> subprocess.Popen[bytes] | None:
        """Prepare a region's data directory and start it. See `LocalRegion.start` for the result and the errors."""
        if self.is_standalone:
            return region.start(environ)
        with cluster_lock(self.cluster.data):
            section = self.prepare(region)
            if drained and not load_contacts(region.data):
                _change_data(region, section, _join_drained)
            return region.start(environ, section)

    @property
    def standalone_region(self) -> LocalRegion | None:
        """The region whose data is still that of a standalone node, if it has to become the first member."""
        first = self.cluster.regions[0]
        identity = None if self.is_standalone else _identity(first)
        return first if identity and not identity.member and (first.data / "state").exists() else None

    def prepare(self, region: LocalRegion) -> str:
        """Make a region ready to start as a member, and return the `[cluster]` section for its configuration.

        A standalone region becomes the first member, with its data. A removed region loses its log and its contacts,
        so that it joins again. Either is stopped first if it is running.

        Raises:
            LocalClusterError, OSError: the data could not be changed.
        """
        membership = latest_membership(self.cluster)
        is_standalone = region == self.standalone_region
        was_member = bool(membership and not membership.get(region.member) and membership.last_removed(region.member))
        if (is_standalone or was_member) and region.directory.path.is_dir():
            stop([region.directory])

        region.directory.path.mkdir(parents=True, exist_ok=True)
        atomic_file.put(region.directory.path / TOKEN_FILE, (self.cluster.data / TOKEN_FILE).read_bytes())
        section = self._cluster_section(region, membership)
        if was_member:
            _change_data(region, section, _leave_cluster)
        elif is_standalone or self._is_first_start(region):
            _change_data(region, section, _create_cluster)
        return section

    def _is_first_start(self, region: LocalRegion) -> bool:
        """Return whether the region is stopped and no region has a log, so that the cluster has yet to be created."""
        return not region.directory.supervisor_pid() and not any(map(_has_log, self.cluster.regions))

    def _cluster_section(self, region: LocalRegion, membership: Membership | None) -> str:
        addresses = [other.peer_api_address for other in self.cluster.regions]
        etcd = f"\n[etcd]\nendpoints = {json.dumps(self.cluster.etcd)}\n" if self.cluster.etcd else ""
        return f"""{etcd}
[cluster]
address = "{region.raft_address}"
join = {json.dumps(addresses)}
token_file = "{TOKEN_FILE}"
role = "{self._role(region, membership)}"
"""

    def _role(self, region: LocalRegion, membership: Membership | None) -> str:
        """Return the role to ask for. Earlier regions that have yet to join count as voters."""
        voters = {earlier.member for earlier in self.cluster.regions[: region.index - 1]}
        if membership:
            voters = {name for name in voters if not membership.get(name) and not membership.last_removed(name)}
            voters |= {member.name for member in membership.members if member.voter or member.promote}
        return "voter" if len(voters - {region.member}) < VOTERS else "learner"


def latest_membership(cluster: LocalCluster) -> Membership | None:
    """Return the newest membership that any region has applied, whether or not that region is running."""
    known = [membership for region in cluster.regions if (membership := region.read_state(get_membership))]
    return max(known, key=lambda membership: (membership.time_ms, membership.version), default=None)


def require_drained_start(cluster: LocalCluster, region: LocalRegion) -> None:
    """Raise LocalClusterError unless the region is about to join a cluster, or is drained already."""
    others = [other for other in cluster.regions if other != region]
    if not any(map(_has_log, others)):
        raise LocalClusterError(f"region {region.name} cannot start drained, because no other region exists yet")

    will_join = not load_contacts(region.data) or region in removed_regions(cluster)
    is_drained = any(region.name in (other.read_state(active_drains) or ()) for other in cluster.regions)
    if not will_join and not is_drained:
        raise LocalClusterError(
            f"region {region.name} has joined already, so it cannot join drained: start it without --drained, and "
            f"run `meridian region drain {region.name}`"
        )


def removed_regions(cluster: LocalCluster) -> list[LocalRegion]:
    """Return the regions that an operator has removed from the cluster."""
    if (membership := latest_membership(cluster)) is None:
        return []

    regions = []
    for region in cluster.regions:
        removal = membership.last_removed(region.member)
        if removal and not removal.replaced and not membership.get(region.member):
            regions.append(region)
    return regions


def _has_log(region: LocalRegion) -> bool:
    """Return whether a region has, or may have, more than the first entry with which every log starts."""
    if any((region.data / name).exists() for name in (PREVIOUS_DIRECTORY, "next")):
        return True
    return (region.data / "wal").exists() and region.read_state(lambda txn: txn.applied) not in {0, 1}


def _change_data(region: LocalRegion, section: str, change: Callable[[Config], None]) -> None:
    from node.features.operations.enrollment.protocol import EnrollmentFailed
    from node.supervisor.handles import HandleUnavailable, lock_data_directory

    region.configure(section)
    config = load(region.directory.config_file, {})
    try:
        with lock_data_directory(config.data):
            change(config)
    except (HandleUnavailable, IdentityError, EnrollmentFailed) as error:
        raise LocalClusterError(f"region {region.name}: {error}") from error


def _create_cluster(config: Config) -> None:
    from node.features.operations.enrollment.data_directory import founder_identity, install_new_cluster
    from node.features.operations.enrollment.protocol import Token

    if not load_contacts(config.data):  # Taking the lock finishes a creation that was interrupted.
        install_new_cluster(config, founder_identity(config, None), None, Token.read(config.cluster.token_file))


def _join_drained(config: Config) -> None:
    from node.features.operations.enrollment.data_directory import set_joins_drained

    set_joins_drained(config, drained=True)


def _leave_cluster(config: Config) -> None:
    from node.metadata import offline

    if (config.data / "wal").exists():
        offline.rejoin(config)
    (config.data / CONTACTS_FILE).unlink(missing_ok=True)


def _identity(region: LocalRegion) -> NodeIdentity | None:
    try:
        return NodeIdentity.load(region.data)
    except IdentityError as error:
        raise LocalClusterError(f"region {region.name}: {error}") from error


@contextlib.contextmanager
def cluster_lock(data: Path) -> Iterator[None]:
    """Hold the lock for changing the cluster's files. Every wait under it is bounded, so there is no timeout."""
    with (data / "cluster.lock").open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
