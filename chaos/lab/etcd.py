"""The etcd cluster of a lab, which has one member in each region.

The emulated WAN has two sites for each region: the node's site, which is named after the region, and the site of its
etcd member. The link between the two has no delay. A change to the link between two regions applies to all of their
sites, so a member shares the fate of its region. `EtcdWan.impair` affects single sites.
"""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, replace
from itertools import permutations, product
from pathlib import Path

from chaos.harness.etcd import EtcdCluster, EtcdMember
from chaos.lab.forwarder import LinkCounters
from chaos.lab.topology import LinkSettings, Pair, Topology
from chaos.lab.wan import LoopbackWan, PeerAddresses, Wan

_SUFFIX = ".etcd"  # The name of a region has no dot.
_MIN_HEARTBEAT_MS = 100
_HEARTBEATS_PER_ELECTION = 10
_STOP_TIMEOUT_SECONDS = 10.0


def etcd_site(region: str) -> str:
    """Return the name of the site of a region's etcd member."""
    return region + _SUFFIX


def with_etcd_sites(topology: Topology) -> Topology:
    """Return the topology with a further site for the etcd member of each region."""
    region_of = {name: name for name in topology.regions} | {etcd_site(name): name for name in topology.regions}
    links = {
        (source, sink): topology.links.get((region_of[source], region_of[sink]), LinkSettings())
        for source, sink in permutations(region_of, 2)
    }
    algorithms = {site: topology.congestion_control[region] for site, region in region_of.items()}
    return Topology(tuple(region_of), links, algorithms)


def _site_pairs(source: str, sink: str) -> list[Pair]:
    return list(product((source, etcd_site(source)), (sink, etcd_site(sink))))


def _sum_counters(counters: Iterable[LinkCounters]) -> LinkCounters:
    columns = zip(*map(astuple, counters), strict=True)
    return LinkCounters(*(None if None in column else sum(column) for column in columns))


class EtcdWan:
    """A `Wan` between regions, on top of the WAN `sites`, which has the topology of `with_etcd_sites`.

    The rate limit of a link applies to each pair of sites separately.
    """

    def __init__(self, sites: Wan) -> None:
        self.sites = sites
        self.info = sites.info
        self.endpoints = {name: site for name, site in sites.endpoints.items() if not name.endswith(_SUFFIX)}
        self._links = dict.fromkeys(permutations(sites.endpoints, 2), LinkSettings())
        self._impairments: dict[Pair, tuple[bool, float]] = {}
        self._apply(self._links)

    def peer_addresses(self, source: str, sink: str) -> PeerAddresses:
        """Return the addresses at which the node in `source` reaches the node in `sink`."""
        return self.sites.peer_addresses(source, sink)

    def shape(self, pairs: Iterable[Pair], link: LinkSettings) -> None:
        """Apply `link` to the traffic between all sites of these pairs of regions."""
        changes = {}
        for source, sink in pairs:
            changes.update(dict.fromkeys(_site_pairs(source, sink), link))
        self._links |= changes
        self._apply(changes)

    def impair(self, site: str, others: Iterable[str], *, cut: bool = False, delay_ms: float = 0.0) -> None:
        """Cut the links between `site` and other sites, or add a one-way delay. The defaults restore the links."""
        changes = {}
        for other in others:
            if other != site:
                changes[site, other] = changes[other, site] = (cut, delay_ms)
        self._impairments |= changes
        self._apply(changes)

    def counters(self) -> Mapping[Pair, LinkCounters]:
        """Return the traffic counters of each link between two regions, including the traffic of etcd."""
        counters = self.sites.counters()
        return {
            pair: _sum_counters([counters[sites] for sites in _site_pairs(*pair)])
            for pair in permutations(self.endpoints, 2)
        }

    def _apply(self, pairs: Iterable[Pair]) -> None:
        for pair in pairs:
            link = self._links[pair]
            cut, delay_ms = self._impairments.get(pair, (False, 0.0))
            self.sites.shape([pair], replace(link, cut=link.cut or cut, delay_ms=link.delay_ms + delay_ms))


class LabEtcd(EtcdCluster):
    """An etcd cluster on `wan`. A member's index is the position of its region in `regions`.

    A member takes the ports that a node would have at its site: the peer API port for clients, the Raft port for peers,
    and the admin port for metrics.
    """

    def __init__(self, topology: Topology, wan: EtcdWan, work_dir: Path, prefix: Sequence[str]) -> None:
        heartbeat_ms = round(max([_MIN_HEARTBEAT_MS, *(topology.round_trip_ms(*pair) for pair in topology.links)]))
        flags = [
            f"--heartbeat-interval={heartbeat_ms}",
            f"--election-timeout={heartbeat_ms * _HEARTBEATS_PER_ELECTION}",
            "--strict-reconfig-check=false",  # A wiped member can then be replaced just after another has restarted.
        ]
        super().__init__(work_dir, 0, flags=flags)
        self.regions = topology.regions
        self.wan = wan
        self._wiped: set[int] = set()
        for site in map(etcd_site, self.regions):
            ports = wan.sites.endpoints[site]
            member = EtcdMember(work_dir / site, "http", (ports.peer_api, ports.raft, ports.admin))
            member.prefix = (*prefix, *ports.command_prefix)
            self.members.append(member)
        if isinstance(wan.sites, LoopbackWan):
            self._relay_peer_traffic(wan.sites)

    def _relay_peer_traffic(self, sites: LoopbackWan) -> None:
        """Make the members reach each other through the relay.

        The relay has an address for each pair of sites, but all members must use the same URL for a peer. That URL
        therefore names a Unix socket with a relative path, and each member has its own sockets in its directory.
        """
        for source, sink in permutations(self.members, 2):
            sink.advertised_peer_url = f"unix://{sink.name}:2380"
            sites.links.listen_on_socket((source.name, sink.name), source.directory / f"{sink.name}:2380")

    def endpoints_for(self, region: str) -> list[str]:
        """Return the endpoints for a region's node. The member in the same region comes first."""
        endpoints = []
        for other in sorted(self.regions, key=lambda name: name != region):
            _, client_address = self.wan.sites.peer_addresses(region, etcd_site(other))
            endpoints.append(f"http://{client_address}")
        return endpoints

    def impair(self, region: str, *, cut: bool = False, delay_ms: float = 0.0) -> None:
        """Cut or delay the links between a region's member and the other regions. The defaults restore the links."""
        others = []
        for other in self.regions:
            if other != region:
                others += [other, etcd_site(other)]
        self.wan.impair(etcd_site(region), others, cut=cut, delay_ms=delay_ms)

    def stop(self, index: int) -> None:
        """Stop a member with SIGTERM, on which a leader transfers its leadership, and wait until it has exited."""
        member = self.members[index]
        member.signal(signal.SIGTERM)
        if member.process is not None:
            member.process.wait(_STOP_TIMEOUT_SECONDS)

    def wipe(self, index: int) -> None:
        """Kill a member and delete its data. Call `replace_if_wiped` before starting it again."""
        self.kill(index)
        shutil.rmtree(self.members[index].directory / "data", ignore_errors=True)
        self._wiped.add(index)

    def replace_if_wiped(self, index: int) -> None:
        """Remove a wiped member from etcd and add a new one in its place, as an operator would.

        Raises:
            EtcdHarnessError: the other members have no quorum.
        """
        if index not in self._wiped:
            return
        member = self.members[index]
        for line in self.etcdctl("member", "list").splitlines():
            if member.advertised_peer_url in line:
                self.etcdctl("member", "remove", line.partition(",")[0])
        self.etcdctl("member", "add", member.name, f"--peer-urls={member.advertised_peer_url}")
        self.flags.append("--initial-cluster-state=existing")  # A member that has data ignores this flag.
        self._wiped.remove(index)
