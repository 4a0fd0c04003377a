"""The membership of the local cluster: creating the cluster, and adding, replacing and re-adding regions.

`$MERIDIAN_DATA/cluster.json` records the regions and the cluster id, and `ca.crt` and `ca.key` in the same directory
are the cluster's CA. Each region gets a certificate in `<region>/tls/` at its first start. Its processes read nothing
outside `<region>/`. A single region without ETCD runs as a standalone node, with no cluster id or CA.

No region has `cluster.bootstrap`, so a node never creates a cluster by itself. This module creates it in the data
directory of the first region that is started, and only if no region has a log. All other nodes join.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from consensus.model.members import Membership
from consensus.state.read.cluster import get_membership
from consensus.system import atomic_file, clock
from node.client.local_cluster import RECORD_FILE, ClusterRecord, LocalClusterError
from node.config.loader import ConfigError, load
from node.errors import SecretUnavailable
from node.local.cluster import LocalCluster, LocalRegion, stop
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.runtime.identity import IdentityError, NodeIdentity

if TYPE_CHECKING:
    from node.pki.ca import CertificateAuthority

CERTIFICATE_DAYS = 3650
TLS_DIRECTORY = "tls"
VOTERS = 5  # Further regions join as learners.


@dataclass(frozen=True, slots=True)
class LocalMembership:
    """The regions of the local cluster and its id, which is "" for a standalone region."""

    cluster: LocalCluster
    cluster_id: str

    @classmethod
    def load_or_create(cls, cluster: LocalCluster) -> LocalMembership:
        """Record the regions that are new, and create the CA once there are two regions.

        The record is written last, so a CA that exists without a recorded id is left over from an interrupted start.

        Raises:
            LocalClusterError: the record or a region's identity is unusable, or another command has just added a
                different region.
            OSError: the record could not be read or written.
        """
        cluster.data.mkdir(parents=True, exist_ok=True)
        with cluster_lock(cluster.data):
            old = ClusterRecord.load(cluster.data) or ClusterRecord((), "")
            names = tuple(region.name for region in cluster.regions)
            if names[: len(old.regions)] != old.regions[: len(names)]:
                raise LocalClusterError("another command has just added a region; try again")
            has_new_regions = len(names) > len(old.regions)
            needs_id = not old.id and (len(names) > 1 or cluster.etcd)
            if not (has_new_regions or needs_id):
                return cls(cluster, old.id)

            for region in cluster.regions:
                _identity(region)  # Data in another format must be refused before the record changes.

            cluster_id = old.id
            if needs_id:
                cluster.require_etcd()
                cluster_id = _create_ca(cluster)

            record = ClusterRecord(names, cluster_id)
            content = msgspec.json.format(msgspec.json.encode(record), indent=2) + b"\n"
            atomic_file.put(cluster.data / RECORD_FILE, content, mode=0o644)
            return cls(cluster, record.id)

    def start(self, region: LocalRegion, environ: Mapping[str, str]) -> subprocess.Popen[bytes] | None:
        """Prepare a region's data directory and start it. See `LocalRegion.start` for the result and the errors."""
        if not self.cluster_id:
            return region.start(environ)
        with cluster_lock(self.cluster.data):
            return region.start(environ, self.prepare(region))

    @property
    def standalone_region(self) -> LocalRegion | None:
        """The region whose data is still that of a standalone node, if it has to become the first member."""
        first = self.cluster.regions[0]
        identity = _identity(first) if self.cluster_id else None
        return first if identity and not identity.member else None

    def prepare(self, region: LocalRegion) -> str:
        """Make a region ready to start as a member, and return the `[cluster]` section for its configuration.

        A standalone region becomes the first member, with its data. A removed region loses its log and gets a new
        certificate. Either is stopped first if it is running.

        Raises:
            LocalClusterError, OSError: the certificate could not be issued, or the data could not be changed.
        """
        membership = latest_membership(self.cluster)
        is_standalone = region == self.standalone_region
        was_member = bool(membership and not membership.get(region.member) and membership.last_removed(region.member))
        if (is_standalone or was_member) and region.directory.path.is_dir():
            stop([region.directory])
        if was_member:
            for directory in (region.directory.path, region.data):
                shutil.rmtree(directory / TLS_DIRECTORY, ignore_errors=True)

        revoked_until = membership.revoked.get(region.member, 0) if membership else 0
        self._ensure_certificate(region, revoked_until)

        section = self._cluster_section(region, membership)
        if was_member and _has_log(region):
            _replace_log(region, section, create_cluster=False)
        elif is_standalone or self._is_first_start(region):
            _replace_log(region, section, create_cluster=True)
        return section

    def _is_first_start(self, region: LocalRegion) -> bool:
        """Return whether the region is stopped and no region has a log, so that the cluster has yet to be created."""
        return not region.directory.supervisor_pid() and not any(map(_has_log, self.cluster.regions))

    def _cluster_section(self, region: LocalRegion, membership: Membership | None) -> str:
        addresses = [f'"{other.member}={other.raft_address}"' for other in self.cluster.regions]
        etcd = f"\n[etcd]\nendpoints = {json.dumps(self.cluster.etcd)}\n" if self.cluster.etcd else ""
        return f"""{etcd}
[cluster]
id = "{self.cluster_id}"
members = [{", ".join(addresses)}]
role = "{self._role(region, membership)}"
ca = "{TLS_DIRECTORY}/ca.crt"
certificate = "{TLS_DIRECTORY}/node.crt"
key = "{TLS_DIRECTORY}/node.key"
"""

    def _role(self, region: LocalRegion, membership: Membership | None) -> str:
        """Return the role to ask for. Earlier regions that have yet to join count as voters."""
        voters = {earlier.member for earlier in self.cluster.regions[: region.index - 1]}
        if membership:
            voters = {name for name in voters if not membership.get(name) and not membership.last_removed(name)}
            voters |= {member.name for member in membership.members if member.voter or member.promote}
        return "voter" if len(voters - {region.member}) < VOTERS else "learner"

    def _ensure_certificate(self, region: LocalRegion, revoked_until: int) -> None:
        directory = region.directory.path / TLS_DIRECTORY
        if directory.is_dir() and (_has_log(region) or region.directory.supervisor_pid()):
            return

        from node.pki.ca import CertificateAuthority, CertificateAuthorityError, create_directory_atomically, valid_from

        try:
            signer, trusted = self._rotated_ca() or (None, b"")
            if directory.is_dir() and signer is None:
                return

            revoked_seconds = max(revoked_until - clock.wall_ms() / 1000, 0)  # A revocation covers the next second.
            time.sleep(min(revoked_seconds, 2))
            signer = signer or CertificateAuthority.load(self.cluster.data)
            issued = signer.issue(region.member, CERTIFICATE_DAYS, valid_from(revoked_until))
            shutil.rmtree(directory, ignore_errors=True)
            create_directory_atomically(directory, issued.files | {"ca.crt": trusted or issued.ca})
        except (CertificateAuthorityError, SecretUnavailable, ConfigError) as error:
            raise LocalClusterError(f"region {region.name}: {error}") from error

    def _rotated_ca(self) -> tuple[CertificateAuthority, bytes] | None:
        """Return the CA that signs and the trusted certificates, if the cluster has ever started a rotation."""
        rotated = [region for region in self.cluster.regions if (region.data / TLS_DIRECTORY / "ca.crt").exists()]
        if not rotated:
            return None

        from node.features.operations.enrollment.authority import get_authority
        from node.resources.keys import KeyFiles

        query = partial(get_authority, cluster_id=self.cluster_id)
        authorities = {region: authority for region in rotated if (authority := region.read_state(query))}
        if not authorities:
            return None

        newest = max(authorities, key=lambda region: authorities[region].version)
        keys = KeyFiles(load(newest.directory.config_file, {}))
        return authorities[newest].signer.decrypt_locally(keys), authorities[newest].trusted_pem


def latest_membership(cluster: LocalCluster) -> Membership | None:
    """Return the newest membership that any region has applied, whether or not that region is running."""
    known = [membership for region in cluster.regions if (membership := region.read_state(get_membership))]
    return max(known, key=lambda membership: (membership.time_ms, membership.version), default=None)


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


def _replace_log(region: LocalRegion, section: str, *, create_cluster: bool) -> None:
    from node.metadata import offline
    from node.supervisor.handles import HandleUnavailable, lock_data_directory

    region.configure(section)
    config = load(region.directory.config_file, {})
    try:
        with lock_data_directory(config.data):
            if not create_cluster:
                offline.rejoin(config)
                return
            with offline.new_cluster(config, NodeIdentity.load(config.data) or NodeIdentity.from_config(config)):
                pass
    except (HandleUnavailable, IdentityError) as error:
        raise LocalClusterError(f"region {region.name}: {error}") from error


def _identity(region: LocalRegion) -> NodeIdentity | None:
    try:
        return NodeIdentity.load(region.data)
    except IdentityError as error:
        raise LocalClusterError(f"region {region.name}: {error}") from error


def _create_ca(cluster: LocalCluster) -> str:
    from node.pki.ca import CertificateAuthority

    standalone = _identity(cluster.regions[0])
    authority = CertificateAuthority.create(standalone.cluster_id if standalone else "")
    for name, content in authority.files.items():
        atomic_file.put(cluster.data / name, content, mode=0o600 if name.endswith(".key") else 0o644)
    return authority.cluster_id


@contextlib.contextmanager
def cluster_lock(data: Path) -> Iterator[None]:
    """Hold the lock for changing the cluster's files. Every wait under it is bounded, so there is no timeout."""
    with (data / "cluster.lock").open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
