"""The two kinds of emulated WAN that can connect the regions of a lab.

- `namespaces`: each region is a network namespace. Every program in it reaches the other regions through the WAN,
  packets can be lost, and TCP reacts to that loss. This needs root and a C compiler (`cc`).
- `loopback`: the fallback for users who cannot create namespaces. Each region is a set of loopback ports, and traffic
  between nodes goes through a TCP relay. Client traffic is not affected. The relay forwards streams, so it cannot
  emulate packet loss.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

from chaos.harness.ports import free_addresses
from chaos.lab.forwarder import ForwarderPort, LinkCounters, PacketForwarder, compile_forwarder
from chaos.lab.namespaces import Namespace, Namespaces, namespaces_unavailable_reason
from chaos.lab.topology import LinkSettings, Pair, Topology
from chaos.network.control import Links, LinkShape

REGISTRY_PORT = 5000
ADMIN_PORT = 5100
RAFT_PORT = 5200
PEER_API_PORT = 5300

WanKind = Literal["namespaces", "loopback"]
PeerAddresses = tuple[str, str]  # The HOST:PORT of a node's metadata server (Raft) and of its gateways (peer API).


@dataclass(frozen=True, slots=True)
class RegionEndpoints:
    """The HOST:PORT addresses of a region's node, and the command prefix that runs a program in the region."""

    registry: str
    admin: str
    raft: str
    peer_api: str
    command_prefix: tuple[str, ...] = ()
    namespace: str = ""  # The path of the network namespace, if there is one.


@dataclass(frozen=True, slots=True)
class WanInfo:
    """A description of a WAN.

    `forwarder` names the program that forwards the traffic, and `pid` is its process id. `not_emulated` lists the
    fields of `LinkChange` that this WAN does not support.
    """

    kind: WanKind
    forwarder: str
    pid: int
    not_emulated: frozenset[str] = frozenset()


class Wan(Protocol):
    """An emulated WAN that connects the regions."""

    @property
    def info(self) -> WanInfo:
        """The kind of this WAN and its limitations."""

    @property
    def endpoints(self) -> Mapping[str, RegionEndpoints]:
        """The addresses and command prefix of each region."""

    def peer_addresses(self, source: str, sink: str) -> PeerAddresses:
        """Return the addresses at which the node in `source` reaches the node in `sink`."""

    def shape(self, pairs: Iterable[Pair], link: LinkSettings) -> None:
        """Apply `link` to the traffic sent on these links from now on."""

    def counters(self) -> Mapping[Pair, LinkCounters]:
        """Return the traffic counters of each link."""


class NamespaceWan:
    """A WAN that forwards packets between network namespaces."""

    def __init__(self, namespaces: Namespaces, packet_forwarder: PacketForwarder) -> None:
        self._forwarder = packet_forwarder
        self.info = WanInfo("namespaces", "the packet forwarder", packet_forwarder.pid)
        self.endpoints = {name: _endpoints(namespace) for name, namespace in namespaces.regions.items()}

    def peer_addresses(self, source: str, sink: str) -> PeerAddresses:
        """Return the addresses of the node in `sink`, which are the same from every region."""
        return self.endpoints[sink].raft, self.endpoints[sink].peer_api

    def shape(self, pairs: Iterable[Pair], link: LinkSettings) -> None:
        """Apply `link` to the packets sent on these links from now on.

        Raises:
            ForwarderError: the forwarder did not respond, or rejected the command.
        """
        self._forwarder.shape(pairs, link)

    def counters(self) -> Mapping[Pair, LinkCounters]:
        """Return the traffic counters of each link.

        Raises:
            ForwarderError: the forwarder did not respond.
        """
        return self._forwarder.counters()


def _endpoints(region: Namespace) -> RegionEndpoints:
    ports = REGISTRY_PORT, ADMIN_PORT, RAFT_PORT, PEER_API_PORT
    registry, admin, raft, peer_api = (f"{region.address}:{port}" for port in ports)
    return RegionEndpoints(registry, admin, raft, peer_api, region.command_prefix, region.path)


class LoopbackWan:
    """A WAN that relays TCP streams between loopback ports.

    A cut link buffers data and delivers it after healing, as if TCP had retransmitted it.
    """

    def __init__(self, endpoints: Mapping[str, RegionEndpoints], links: Links) -> None:
        self.links = links
        self.info = WanInfo("loopback", "the TCP relay", links.pid, frozenset({"loss", "queue_bytes", "queue_ms"}))
        self.endpoints = endpoints

    def peer_addresses(self, source: str, sink: str) -> PeerAddresses:
        """Return the relay addresses that lead from `source` to `sink`, or the node's own if they are the same."""
        if source == sink:
            return self.endpoints[sink].raft, self.endpoints[sink].peer_api
        raft, peer_api = self.links.addresses[source, sink]
        return raft, peer_api

    def shape(self, pairs: Iterable[Pair], link: LinkSettings) -> None:
        """Apply `link` to the data sent on these links from now on.

        Raises:
            RuntimeError: the relay has exited.
        """
        selected = list(pairs)
        self.links.shape(selected, LinkShape(link.delay_ms / 1e3, link.jitter_ms / 1e3, link.bytes_per_second))
        self.links.cut(selected, "hold" if link.cut else "")

    def counters(self) -> Mapping[Pair, LinkCounters]:
        """Return the traffic counters of each link. The relay counts only bytes."""
        return {pair: LinkCounters(bytes=count) for pair, count in self.links.delivered_bytes().items()}


@contextlib.contextmanager
def namespace_wan(topology: Topology, work_dir: Path, *, lab_id: str, seed: int) -> Iterator[Wan]:
    """Run a WAN between network namespaces until the context exits.

    The packet forwarder is compiled into `work_dir`.

    Raises:
        ForwarderError: there is no working C compiler.
        NamespacesUnavailable: the namespaces cannot be created.
    """
    program = compile_forwarder(work_dir / "bin")
    with contextlib.ExitStack() as stack:
        namespaces = stack.enter_context(Namespaces(topology.congestion_control, lab_id))
        ports = {name: ForwarderPort(region.tun, region.address) for name, region in namespaces.regions.items()}
        packet_forwarder = stack.enter_context(PacketForwarder(ports, program, seed=seed))
        yield NamespaceWan(namespaces, packet_forwarder)


@contextlib.contextmanager
def loopback_wan(topology: Topology, *, seed: int) -> Iterator[Wan]:
    """Run a WAN between loopback ports until the context exits."""
    endpoints = {}
    for name in topology.regions:
        registry, admin, raft, peer_api = free_addresses(4)
        endpoints[name] = RegionEndpoints(registry, admin, raft, peer_api)
    listening = {name: (region.raft, region.peer_api) for name, region in endpoints.items()}
    with Links(listening, seed=seed) as links:
        yield LoopbackWan(endpoints, links)


def best_wan_kind() -> tuple[WanKind, str]:
    """Return the best kind of WAN available to this user, and the reason if that is not `namespaces` (else "")."""
    reason = namespaces_unavailable_reason()
    return ("loopback" if reason else "namespaces"), reason
