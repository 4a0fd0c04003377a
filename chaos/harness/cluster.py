"""Clusters of real node processes for tests and benchmarks.

`loopback_cluster` builds a cluster on this machine, in which each node has its own certificate. As options, the nodes
reach each other through a TCP relay, store their data on lossy file systems, or cannot see each other's directories.
The harness prepares the nodes' data directories, so they need no token. `ProcessCluster.add` adds a node later.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import httpx

from chaos.harness.client import NO_TLS
from chaos.harness.founding import first_membership, start_log
from chaos.harness.node import FAULT_TEST_SETTINGS, READY_TIMEOUT_SECONDS, NodeNotReady, NodeProcess, Settings
from chaos.harness.ports import free_addresses
from chaos.network.control import Links, LinkShape, Pair
from consensus.model.members import JoinRole, Member, Membership
from consensus.raft.identity import RaftIdentity, load_identity
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import StateReader
from consensus.system import entropy
from consensus.system.clock import monotonic
from consensus.system.directories import make_directory
from consensus.version import MAX_CLUSTER_VERSION
from node.config.addresses import split_address
from node.config.contacts import CONTACTS_FILE, Contacts, store_contacts, with_contacts
from node.config.loader import load_with_origins
from node.config.schema import Config
from node.metadata.engines import configured_member, initial_etcd_target
from node.pki.ca import CertificateAuthority
from node.pki.credentials import MEMBER_FILE, NEW_CA_FILE, TRUSTED_FILE, store_file
from node.runtime.identity import IdentityError, NodeIdentity

if TYPE_CHECKING:
    from chaos.disk.control import LossyMount  # The wheel has this module, but not `chaos.disk`.

REGION_NAMES = ("eu", "us", "ap")
# The members retain very little of the Raft log, so they compact it constantly, and a member that was down for a few
# seconds needs a snapshot.
MEMBER_SETTINGS: Settings = {**FAULT_TEST_SETTINGS, "node.gateways": 1}
LISTENERS = ("raft", "peer_api")  # The listeners through which members reach each other.

_POLL_SECONDS = 0.02
_REQUEST_TIMEOUT_SECONDS = 3.0
_MOVE_LEADER_TIMEOUT_SECONDS = 10.0
_CERTIFICATE_DAYS = 30
_UNSHARE = ("unshare", "--mount") if os.geteuid() == 0 else ("unshare", "--mount", "--map-root-user")


@dataclass(frozen=True, slots=True)
class NodeRaftStatus:
    """The Raft status that a node reports. `leader` is the member that this node last knew as the leader."""

    term: int
    commit: int
    applied: int
    leader: str | None


class ProcessCluster:
    """A cluster of node processes, keyed by member name.

    `relay` controls the relayed links between the nodes, if there are any. `mounts` holds each node's lossy file
    system, and is empty if the nodes use the real disk.
    """

    def __init__(self, authority: CertificateAuthority, nodes: dict[str, NodeProcess]) -> None:
        self.authority = authority
        self.cluster_id = authority.cluster_id
        self.nodes = nodes
        self.default_copies = 1  # Most tests and benchmarks rely on a blob staying in the region of its push.
        self._is_initialized = False
        self.relay = Links({})
        self.mounts: dict[str, LossyMount] = {}
        self.create_node: Callable[[str], NodeProcess] | None = None  # Set if nodes can be added.
        self._founders: list[str] = []  # The initial members, until the first start prepares them.
        self._contacts: dict[str, Contacts] = {}
        self.etcd_endpoints: Sequence[str] = ()  # The endpoints for nodes that are added, if the log is in etcd.
        # The client keeps no connections, so that synchronous callers can use a new event loop for each call.
        limits = httpx.Limits(max_keepalive_connections=0)
        self._client = httpx.AsyncClient(
            timeout=_REQUEST_TIMEOUT_SECONDS, limits=limits, trust_env=False, verify=NO_TLS
        )

    def __getitem__(self, name: str) -> NodeProcess:
        return self.nodes[name]

    def add(self, name: str, role: JoinRole = "voter") -> NodeProcess:
        """Configure a further node, which joins through the current nodes when it is started.

        The configuration of the current nodes does not change. The links of the new node are not relayed.
        """
        assert self.create_node is not None
        assert name not in self.nodes
        node = self.nodes[name] = self.create_node(name)
        node.configure({"cluster.role": role})
        if self.etcd_endpoints:
            self.use_etcd(self.etcd_endpoints, name)
        return node

    def enroll(self, name: str, node: NodeProcess, peers: Mapping[str, tuple[str, str]]) -> None:
        """Configure a node as a member, which gets a certificate and contacts whenever it starts without them.

        `peers` has the Raft and peer API addresses at which it reaches each member, including itself.
        """
        raft, peer_api = peers[name]
        node.configure({"node.name": name, "cluster.address": f"{raft}/{split_address(peer_api)[1]}"})
        node.before_start = partial(self._prepare, name, node)
        self._contacts[name] = Contacts(self.cluster_id, peers)

    def found(self, *names: str) -> None:
        """Let the next start form a new cluster of the named nodes (by default, all), which must then have no log."""
        self._founders = list(names or self.nodes)

    def store_ca(self) -> None:
        """Let the running cluster keep its CA, as one from `cluster create` does. Tokens and renewal need that."""
        node = next(node for node in self.nodes.values() if node.is_running)
        reloads = len(node.events("node_reloaded"))
        store_file(node.data_dir, NEW_CA_FILE, b"".join(self.authority.files.values()))
        node.signal(signal.SIGHUP)  # The new maintenance process finds the file at once.
        node.wait_for("node_reloaded", reloads + 1)
        node.api("/cluster/ca").raise_for_status()

    def _prepare(self, name: str, node: NodeProcess) -> None:
        founders = {founder: self.nodes[founder] for founder in self._founders if founder in self.nodes}
        self._founders = []
        if founders:
            first, *others = [self._issue_files(*founder) for founder in founders.items()]
            etcd = initial_etcd_target(first)
            identities = [RaftIdentity(_described_member(other), other.cluster.role) for other in others]
            cluster_id = entropy.token_bytes(16).hex()
            start_log(first.data / "wal", first_membership(cluster_id, _described_member(first), identities, etcd))

        with contextlib.suppress(OSError):  # A test may start a node on a failing disk.
            if not (node.data_dir / CONTACTS_FILE).exists():
                self._issue_files(name, node)

    def _issue_files(self, name: str, node: NodeProcess) -> Config:
        """Store the files that a node would have after a join, and return its configuration."""
        config = load_with_origins(node.config_file, node.environment, is_checked=False).config
        config = with_contacts(config, self._contacts[name])
        make_directory(config.data)
        with contextlib.suppress(IdentityError):  # The node reports this when it starts.
            NodeIdentity.from_config(config)

        issued = self.authority.issue(name, _CERTIFICATE_DAYS)
        store_file(config.data, TRUSTED_FILE, issued.ca)
        store_file(config.data, MEMBER_FILE, issued.certificate + issued.key)
        store_contacts(config.data, self._contacts[name])
        return config

    def use_etcd(self, endpoints: Sequence[str], *names: str) -> None:
        """Configure the named nodes (by default, all) to keep the log in etcd from their next start.

        The first node prefers the first endpoint, the second node the second, and so on.
        """
        if not names:
            self.etcd_endpoints = endpoints
        for index, name in enumerate(names or self.nodes):
            first = index % len(endpoints)
            self.nodes[name].configure({"etcd.endpoints": [*endpoints[first:], *endpoints[:first]]})

    def membership(self, name: str) -> Membership | None:
        """Return the membership that a node has applied, read directly from its data directory."""
        with contextlib.closing(StateReader(self.nodes[name].data_dir / "state")) as reader:
            return reader.read_blocking(get_membership)

    def throttle(self, bytes_per_second: float, *pairs: Pair, delay_seconds: float = 0.01) -> None:
        """Limit the bandwidth and set the delay of the given relayed links, or of all of them if none are given."""
        self.relay.shape(pairs or self.relay.pairs, LinkShape(delay_seconds, bytes_per_second=bytes_per_second))

    async def start(self, *names: str) -> None:
        """Start the named nodes (by default, all) that are not running, and wait until they are ready.

        Raises:
            NodeNotReady: a node exited or did not become ready in time (raised in an `ExceptionGroup`).
        """
        stopped = [name for name in names or self.nodes if not self.nodes[name].is_running]
        for name in stopped:
            self.nodes[name].start()
        await self.wait_ready(*stopped)

    async def wait_ready(self, *names: str) -> None:
        """Wait until the named nodes (by default, all) are ready. If all are named, `initialize` the cluster too.

        Raises:
            NodeNotReady: a node exited or did not become ready in time (raised in an `ExceptionGroup`), or the cluster
                refused its settings.
        """
        async with asyncio.TaskGroup() as group:
            for name in names or self.nodes:
                group.create_task(self.nodes[name].wait_ready(READY_TIMEOUT_SECONDS))
        if set(names or self.nodes) == set(self.nodes):
            await asyncio.to_thread(self.initialize)

    def initialize(self) -> None:
        """Set `default_copies`, and wait for the cluster version. Only the first call has an effect.

        Raises:
            NodeNotReady: the cluster refused the settings, or did not raise its version in time.
        """
        if self._is_initialized:
            return

        next(iter(self.nodes.values())).change_settings(default_copies=self.default_copies)
        deadline = monotonic() + READY_TIMEOUT_SECONDS
        while not all(_has_final_version(node) for node in self.nodes.values() if node.is_running):
            if monotonic() > deadline:
                raise NodeNotReady(f"the cluster version was not raised: {self.log_tails()}")
            time.sleep(_POLL_SECONDS)
        self._is_initialized = True

    async def wait_metadata_serving(self, name: str) -> None:
        """Wait, without a timeout, until the metadata server of a node that was just started is serving."""
        before = self.nodes[name].count_events("metadata_serving")
        # The node is another process, so there is no event to wait on.
        while self.nodes[name].count_events("metadata_serving") == before:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)

    def kill(self, names: Iterable[str]) -> None:
        """Send SIGKILL to every process of the named nodes, one node at a time."""
        for name in names:
            if self.nodes[name].is_running:
                self.nodes[name].kill()

    async def raft_status(self, name: str) -> NodeRaftStatus | None:
        """Return a node's Raft status, or None if the node does not report one."""
        try:
            response = await self._client.get(f"http://{self.nodes[name].admin_address}/status")
            body = response.raise_for_status().json()
        except httpx.HTTPError, ValueError:
            return None
        if body.get("term") is None or body.get("applied") is None:
            return None
        return NodeRaftStatus(body["term"], body["commit"], body["applied"], body["leader"])

    async def metadata_pid(self, name: str) -> int:
        """Return the pid of a node's metadata server, or 0 if the node does not report one."""
        try:
            response = await self._client.get(f"http://{self.nodes[name].admin_address}/status")
            return int(response.raise_for_status().json().get("metadata_pid") or 0)
        except httpx.HTTPError, ValueError:
            return 0

    async def leader(self, seconds: float = READY_TIMEOUT_SECONDS) -> str:
        """Return the name of a node that reports itself as the leader.

        Raises:
            NodeNotReady: no node did so within `seconds`.
        """
        deadline = monotonic() + seconds
        while monotonic() < deadline:
            for name in self.nodes:
                raft_status = await self.raft_status(name)
                if raft_status is not None and raft_status.leader == name:
                    return name
            await asyncio.sleep(_POLL_SECONDS)
        raise NodeNotReady(f"the cluster has no leader after {seconds} s: {self.log_tails()}")

    async def move_leader(self, name: str) -> None:
        """Transfer leadership to the named node, and wait until `leader()` returns that node.

        Raises:
            NodeNotReady: the transfer was rejected, or the cluster has no leader.
        """
        while await self.leader() != name:
            response = await asyncio.to_thread(
                self.nodes[name].api, "/cluster/leader", {"member": name}, timeout=_MOVE_LEADER_TIMEOUT_SECONDS
            )
            if response.is_error:
                raise NodeNotReady(response.text)
            await asyncio.sleep(_POLL_SECONDS)

    def state_hash(self, name: str) -> tuple[int, str]:
        """Return a node's applied index and state hash, read directly from its data directory."""
        reader = StateReader(self.nodes[name].data_dir / "state")
        try:
            return reader.hash()
        finally:
            reader.close()

    async def wait_converged(self, seconds: float = READY_TIMEOUT_SECONDS) -> dict[str, tuple[int, str]]:
        """Wait until all nodes have the same applied index, and return each node's (applied index, state hash).

        If the nodes do not converge within `seconds`, the last values read are returned. No client may write during the
        call.
        """
        deadline = monotonic() + seconds
        while True:
            hashes = {name: await asyncio.to_thread(self.state_hash, name) for name in self.nodes}
            if len({applied for applied, _ in hashes.values()}) == 1 or monotonic() > deadline:
                return hashes
            await asyncio.sleep(_POLL_SECONDS)

    def snapshots_installed(self) -> int:
        """Return the number of snapshots that all nodes together have installed so far."""
        return sum(node.count_events("snapshot_installed") for node in self.nodes.values())

    def log_tails(self) -> str:
        """Return the end of every node's log output."""
        return "\n".join(f"--- {name}\n{node.log_tail()}" for name, node in self.nodes.items())

    async def close(self) -> None:
        """Kill the nodes that are still running and close the HTTP client."""
        self.kill(self.nodes)
        await self._client.aclose()


@contextlib.contextmanager
def loopback_cluster(  # noqa: PLR0913
    work_dir: Path,
    names: Sequence[str] = REGION_NAMES,
    settings: Settings = MEMBER_SETTINGS,
    *,
    learners: Sequence[str] = (),
    roles: Mapping[str, JoinRole] | None = None,
    relayed: Sequence[str] = LISTENERS,
    mount: type[LossyMount] | None = None,
    isolated: bool = False,
    prefix: Sequence[str] = (),
    seed: int = 1,
) -> Iterator[ProcessCluster]:
    """Create a cluster in `work_dir`, with no node started yet. Leaving the context kills the nodes.

    Args:
        work_dir: the parent of the members' directories.
        names: the voters. The part of a name before any hyphen is the region, so `eu` and `eu-1` are both in `eu`.
        settings: the configuration of every member.
        learners: further members, which do not vote.
        roles: other roles for some of `names`, such as witness or edge. The first one is always a voter.
        relayed: the listeners that members reach through the relay. They reach the others directly.
        mount: the file system that each node gets for its data. By default, the nodes use the real disk.
        isolated: whether each node runs in a mount namespace that hides the other nodes' directories. See
            `can_isolate`.
        prefix: a wrapper command for every node.
        seed: the seed of the relay's jitter.
    """
    names = (*names, *learners)
    listening = {name: _free_listeners() for name in names}
    cluster = ProcessCluster(CertificateAuthority.create(), {})
    with contextlib.ExitStack() as stack:
        if relayed:
            targets = {name: [listening[name][listener] for listener in relayed] for name in names}
            cluster.relay = stack.enter_context(Links(targets, seed=seed))

        def create_node(name: str) -> NodeProcess:
            listening[name] = listening.get(name) or _free_listeners()
            directory = work_dir / name
            peers = {}
            for other in listening:
                through_relay = zip(relayed, cluster.relay.addresses.get((name, other), ()), strict=False)
                raft, peer_api = (listening[other] | dict(through_relay)).values()
                peers[other] = raft, peer_api
            own = {f"listen.{listener}": address for listener, address in listening[name].items()}
            own |= {"node.region": name.partition("-")[0], "cluster.role": "learner" if name in learners else "voter"}
            if roles and name in roles:
                own["cluster.role"] = roles[name]
            if mount:
                cluster.mounts[name] = stack.enter_context(mount(directory / "disk"))
            data_dir = cluster.mounts[name].directory / "data" if mount else None
            node = NodeProcess(directory, own, data_dir=data_dir, prefix=prefix)
            cluster.enroll(name, node, peers)
            node.configure(settings)
            return node

        cluster.create_node = create_node
        cluster.nodes.update({name: create_node(name) for name in names})
        cluster.found()
        for node in cluster.nodes.values():
            others = [other for other in cluster.nodes.values() if other is not node]
            node.prefix = (*(_hiding(others) if isolated else ()), *prefix)
        stack.callback(cluster.kill, cluster.nodes)
        yield cluster


def _free_listeners() -> dict[str, str]:
    return dict(zip(LISTENERS, free_addresses(2), strict=True))


def _has_final_version(node: NodeProcess) -> bool:
    """Return whether a node's cluster version is held, or is the highest that one of the members supports."""
    with contextlib.closing(StateReader(node.data_dir / "state")) as reader:
        if reader.read_blocking(lambda txn: txn.cluster_version) >= MAX_CLUSTER_VERSION:
            return True

    versions = node.api("/cluster/version").json()
    supported = [member["max_cluster_version"] for member in versions["members"]]
    return bool(versions["held"]) or versions["cluster_version"] in supported


def _described_member(config: Config) -> Member:
    return configured_member(config, load_identity(config.data / "wal").id)


def can_isolate() -> bool:
    """Return whether the current user may create a mount namespace and mount file systems in it."""
    command = [*_UNSHARE, "mount", "-t", "tmpfs", "none", "/mnt"]
    return bool(shutil.which("unshare")) and subprocess.run(command, check=False, capture_output=True).returncode == 0


def _hiding(nodes: Sequence[NodeProcess]) -> list[str]:
    """Return a command prefix that hides the directories of these nodes."""
    # Unmount the FUSE file systems of other tests. While this namespace has one mounted, it cannot shut down.
    script = "umount --all --lazy --types fuse; "
    for node in nodes:
        node.runtime_dir.mkdir(mode=0o700, exist_ok=True)
        for directory in (node.runtime_dir, node.directory):
            script += f"mount -t tmpfs -o mode=000,ro none {shlex.quote(str(directory))} && "
    return [*_UNSHARE, "sh", "-c", script + 'exec "$@"', "sh"]
