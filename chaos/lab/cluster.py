"""A cluster of real nodes whose regions are connected by an emulated WAN.

Tests, benchmarks and `meridian lab` use it like this:

    with create_lab(load_topology(), directory) as lab:
        try:
            await lab.start()
            lab.set("eu", "us", both=True, delay_ms=60, loss=0.001)
            lab.run("us", "skopeo", "inspect", f"docker://{lab.nodes['eu'].address}/team/app:1.0")
            lab.nodes["ap"].kill()
        finally:
            await lab.close()

Traffic from one region to another region's address crosses the WAN. Traffic from the host does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from secrets import token_hex
from typing import Any

import msgspec

from chaos.harness.cluster import ProcessCluster
from chaos.harness.etcd import Engine, EtcdHarnessError
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings
from chaos.lab.errors import FaultUnavailable, LabStateError, TopologyError
from chaos.lab.etcd import EtcdWan, LabEtcd, with_etcd_sites
from chaos.lab.forwarder import LinkCounters
from chaos.lab.nameservers import Nameservers, dns_unavailable_reason
from chaos.lab.orphans import LAB_ID_VARIABLE, stop_lab_processes
from chaos.lab.topology import LinkChange, LinkSettings, Pair, Topology
from chaos.lab.volumes import mount_volume, unmount_below
from chaos.lab.wan import Wan, WanKind, best_wan_kind, loopback_wan, namespace_wan
from node.pki.ca import CertificateAuthority


@dataclass(frozen=True, slots=True)
class LabSettings:
    """Settings for the nodes of a lab.

    `wal` holds settings of the `[wal]` section. `data` maps a region to the directory under which its node
    stores data; the other regions use the lab's directory. `environment` holds extra environment variables, and
    `access_log` enables request logging. `default_copies` goes into ClusterSettings. `dns` gives each region a name
    server for the global name. With the `engine` etcd, each region also has an etcd member. With `volumes`, each
    node's data is on a file system of its own if that is possible, so that a drill can fill it.
    """

    wal: Settings = field(default_factory=dict)
    data: Mapping[str, Path] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    access_log: bool = False
    default_copies: int = 1
    dns: bool = False
    engine: Engine = "raft"
    volumes: bool = False


_DEFAULT_SETTINGS = LabSettings()


class Lab(ProcessCluster):
    """A cluster on an emulated WAN whose links can be changed. `create_lab` creates it with no node started yet."""

    def __init__(
        self, lab_id: str, topology: Topology, wan: Wan, authority: CertificateAuthority, nodes: dict[str, NodeProcess]
    ) -> None:
        super().__init__(authority, nodes)
        self.id = lab_id
        self.topology = topology
        self.wan = wan
        self.nameservers: Nameservers | None = None
        self.etcd: LabEtcd | None = None
        self.no_volume_reason = ""  # Why the nodes did not get the file systems that the settings ask for.
        self.links: dict[Pair, LinkSettings] = {}
        for pair, link in topology.links.items():
            self._apply(pair, link)

    async def start(self, *names: str) -> None:
        """Start nodes as `ProcessCluster.start` does. Without names, also start etcd and the name servers.

        Raises:
            LabStateError: etcd is not installed, or has no leader.
        """
        if self.etcd and not names:
            try:
                for index in range(len(self.etcd.members)):
                    self.etcd.start(index)
                await asyncio.to_thread(self.etcd.leader)
            except EtcdHarnessError as error:
                raise LabStateError(str(error)) from error
        await super().start(*names)
        if self.nameservers and not names:
            await self.nameservers.start()

    def node(self, region: str) -> NodeProcess:
        """Return the node of a region. Raises LabStateError if the region is unknown."""
        if region not in self.nodes:
            raise LabStateError(f"no region {region!r}: expected one of {', '.join(self.nodes)}")
        return self.nodes[region]

    def client_prefix(self, region: str) -> tuple[str, ...]:
        """Return the command prefix that gives a program the region's network and name server."""
        resolver = self.nameservers.client_prefix(region) if self.nameservers else ()
        return (*self.wan.endpoints[region].command_prefix, *resolver)

    def pairs(self, source: str = "", sink: str = "", *, both: bool = False) -> list[Pair]:
        """Return the links from `source` to `sink`, where "" matches every region.

        With `both`, the links in the opposite direction are included.

        Raises:
            TopologyError: a region is unknown, or `source` and `sink` are the same region.
        """
        for name in filter(None, (source, sink)):
            if name not in self.topology.regions:
                raise TopologyError(f"no region {name!r}: expected one of {', '.join(self.topology.regions)}")
        if source and source == sink:
            raise TopologyError(f"there is no link from {source} to itself")
        forward = [(one, other) for one, other in self.links if source in {"", one} and sink in {"", other}]
        reverse = [(one, other) for one, other in self.links if both and (other, one) in forward]
        return list(dict.fromkeys(forward + reverse))

    def set(self, source: str = "", sink: str = "", *, both: bool = False, **changes: float | bool) -> list[Pair]:
        """Change the links that `pairs` selects, and return them. `changes` are fields of `LinkChange`.

        Raises:
            TopologyError: a value is out of range or cannot be emulated by this kind of WAN. No link is changed.
        """
        return self.change(self.pairs(source, sink, both=both), parse_change(changes))

    def change(self, pairs: list[Pair], change: LinkChange) -> list[Pair]:
        """Apply a `LinkChange` to the given links and return them. Errors are the same as for `set`."""
        requested = {name for name, value in msgspec.structs.asdict(change).items() if value}
        if unsupported := requested & self.wan.info.not_emulated:
            raise TopologyError(f"{', '.join(sorted(unsupported))}: cannot be emulated by the loopback relay")
        links = {pair: self.links[pair].with_change(change) for pair in pairs}
        for pair, link in links.items():
            self._apply(pair, link)
        return pairs

    def counters(self) -> Mapping[Pair, LinkCounters]:
        """Return the traffic counters of each link."""
        return self.wan.counters()

    def command(self, region: str, *command: str) -> list[str]:
        """Return the argument list that runs `command` inside a region.

        The process is killed when the thread that started it exits, so that thread must outlive it.

        Raises:
            KeyError: the region is unknown.
        """
        registries = {name: endpoints.registry for name, endpoints in self.wan.endpoints.items()}
        environment = client_env_prefix(self.id, region, registries)
        return [*environment, *KILL_ON_PARENT_EXIT, *self.client_prefix(region), *command]

    def run(self, region: str, *command: str, **options: Any) -> subprocess.CompletedProcess[Any]:
        """Run a command inside a region, like `subprocess.run`. In a loopback lab, it runs directly on the host.

        The variable REGISTRY holds the address of the region's registry, REGISTRY_EU that of the region eu, and so on.
        With DNS, REGISTRY_GLOBAL holds the global name and port.
        """
        return subprocess.run(self.command(region, *command), check=options.pop("check", True), **options)

    def _apply(self, pair: Pair, link: LinkSettings) -> None:
        self.wan.shape([pair], link)
        self.links[pair] = link


def parse_change(fields: Mapping[str, object]) -> LinkChange:
    """Validate `fields` and convert them to a `LinkChange`.

    Raises:
        TopologyError: a field is unknown or its value is invalid.
    """
    try:
        return msgspec.convert(fields, LinkChange)
    except msgspec.ValidationError as error:
        raise TopologyError(str(error)) from error


@contextlib.contextmanager
def create_lab(
    topology: Topology,
    work_dir: Path,
    *,
    kind: WanKind | None = None,
    seed: int = 1,
    lab_id: str = "",
    settings: LabSettings = _DEFAULT_SETTINGS,
) -> Iterator[Lab]:
    """Create a lab with the given topology in `work_dir`, which must be empty.

    The caller must close the lab before leaving the context. `kind` defaults to the best kind of WAN that is available,
    and `seed` determines which packets are lost. The thread that enters the context and starts the nodes must outlive
    the lab, because the nodes are killed when that thread exits.

    Raises:
        LabError: a required tool is missing, or the WAN could not be set up.
        OSError: a file, socket or process could not be created.
    """
    if shutil.which(KILL_ON_PARENT_EXIT[0]) is None:
        raise LabStateError(f"the lab needs {KILL_ON_PARENT_EXIT[0]}: install the util-linux package")
    kind = kind or best_wan_kind()[0]
    if settings.dns and (reason := dns_unavailable_reason(kind)):
        raise LabStateError(f"the lab cannot have DNS: {reason}")
    lab_id = lab_id or token_hex(16)
    work_dir = work_dir.absolute()
    with contextlib.ExitStack() as stack:
        sites = with_etcd_sites(topology) if settings.engine == "etcd" else topology
        if kind == "namespaces":
            wan = stack.enter_context(namespace_wan(sites, work_dir, lab_id=lab_id, seed=seed))
        else:
            wan = stack.enter_context(loopback_wan(sites, seed=seed))
        wan = EtcdWan(wan) if settings.engine == "etcd" else wan
        no_volume_reason = ""
        if settings.volumes:
            stack.callback(unmount_below, work_dir)
            settings, no_volume_reason = _with_volumes(settings, topology, work_dir)
        stack.callback(stop_lab_processes, lab_id)

        algorithms = topology.congestion_control if wan.info.kind == "namespaces" else {}
        nodes = {
            name: _create_node(work_dir / name, wan, lab_id, lab_settings=settings, congestion=algorithms.get(name, ""))
            for name in topology.regions
        }
        for name, role in topology.roles.items():
            nodes[name].configure({"cluster.role": role})

        cluster = Lab(lab_id, topology, wan, CertificateAuthority.create(), nodes)
        for name, node in nodes.items():
            cluster.enroll(name, node, {other: wan.peer_addresses(name, other) for other in wan.endpoints})
        cluster.found()
        cluster.default_copies = settings.default_copies
        cluster.no_volume_reason = no_volume_reason
        if isinstance(wan, EtcdWan):
            cluster.etcd = LabEtcd(topology, wan, work_dir, _lab_id_prefix(lab_id))
            stack.callback(cluster.etcd.close)
            for name, node in nodes.items():
                node.configure({"etcd.endpoints": cluster.etcd.endpoints_for(name)})
        stack.callback(cluster.kill, nodes)
        if settings.dns:
            cluster.nameservers = Nameservers(topology, wan, work_dir, (*_lab_id_prefix(lab_id), *KILL_ON_PARENT_EXIT))
            stack.callback(cluster.nameservers.kill)
        yield cluster


def _with_volumes(settings: LabSettings, topology: Topology, work_dir: Path) -> tuple[LabSettings, str]:
    """Mount a volume for each node. Return the settings that use them, and the reason if one could not be mounted."""
    data = {}
    reason = ""
    try:
        for region in topology.regions:
            volume = work_dir / region / "volume"
            mount_volume(volume)
            (work_dir / region / "data").symlink_to("volume/data")
            data[region] = volume
    except FaultUnavailable as error:
        reason = str(error)
    return replace(settings, data=data), reason


def _create_node(
    directory: Path,
    wan: Wan,
    lab_id: str,
    *,
    lab_settings: LabSettings,
    congestion: str,
) -> NodeProcess:
    name = directory.name
    endpoints = wan.endpoints[name]
    settings = {
        "node.region": name,
        "node.gateways": 1,
        "listen.raft": endpoints.raft,
        "listen.peer_api": endpoints.peer_api,
        "listen.allow_unauthenticated": True,
        "telemetry.access_log": lab_settings.access_log,
        "cluster.congestion_control": congestion,
        "cluster.role": "voter",
        **lab_settings.wal,
    }
    return NodeProcess(
        directory,
        settings,
        data_dir=lab_settings.data.get(name, directory) / "data",
        addresses=(endpoints.registry, endpoints.admin),
        prefix=(*_lab_id_prefix(lab_id), *KILL_ON_PARENT_EXIT, *endpoints.command_prefix),
        environment=lab_settings.environment,
    )


def _lab_id_prefix(lab_id: str) -> list[str]:
    return ["env", f"{LAB_ID_VARIABLE}={lab_id}"]


def client_env_prefix(lab_id: str, region: str, registries: Mapping[str, str]) -> list[str]:
    """Return the command prefix that puts the lab's id and the registry addresses in a client's environment."""
    own_registry = f"REGISTRY={registries[region]}"
    return [
        *_lab_id_prefix(lab_id),
        own_registry,
        *(f"REGISTRY_{_variable_suffix(name)}={address}" for name, address in registries.items()),
    ]


def _variable_suffix(region: str) -> str:
    return region.upper().replace("-", "_")
