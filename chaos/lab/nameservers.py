"""The lab's DNS: a PowerDNS server in each region, with the configuration that `meridian region dns generate` writes.

The TTL and the interval of the health checks are that command's defaults. Each server listens on its region's address,
so its health checks cross the WAN. It keeps running if the node stops.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import Collection, Sequence
from ipaddress import ip_address, ip_network
from itertools import chain
from pathlib import Path, PurePath

import dns.asyncquery
import dns.edns
import dns.exception
import dns.message

from chaos.harness.cluster import can_isolate
from chaos.harness.node import READY_TIMEOUT_SECONDS
from chaos.lab.errors import LabStateError
from chaos.lab.topology import Topology
from chaos.lab.wan import REGISTRY_PORT, Wan, WanKind
from consensus.model.members import LIMITED_ROLES
from consensus.system.clock import monotonic
from node.features.operations.dns.powerdns import DEFAULT_INTERVAL_SECONDS, DEFAULT_TTL_SECONDS, Zone, generate

GLOBAL_NAME = "registry.meridian.test"
PDNS_SERVER = shutil.which("pdns_server") or shutil.which("pdns_server", path="/usr/sbin")

_POLL_SECONDS = 0.1
_WITH_RESOLV_CONF = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"')


def dns_unavailable_reason(kind: WanKind) -> str:
    """Return the reason why a lab of this kind cannot have DNS here, or "" if it can."""
    if kind != "namespaces":
        return "the lab is on loopback"
    if PDNS_SERVER is None:
        return "pdns_server is not installed (install pdns-server and pdns-backend-bind)"
    return "" if can_isolate() else "this user cannot mount a resolv.conf"


class Nameservers:
    """The PowerDNS servers of a lab. `addresses` has the IP address of each region's server."""

    def __init__(self, topology: Topology, wan: Wan, work_dir: Path, prefix: Sequence[str]) -> None:
        self.addresses = {name: site.registry.rpartition(":")[0] for name, site in wan.endpoints.items()}
        self._directories = {name: work_dir / name / "dns" for name in self.addresses}
        self._prefixes = {name: (*prefix, *site.command_prefix) for name, site in wan.endpoints.items()}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._registries = {
            name: address for name, address in self.addresses.items() if topology.roles.get(name) not in LIMITED_ROLES
        }
        zone = Zone(
            name=GLOBAL_NAME,
            nameservers=["ns.meridian.test"],
            scheme="http",
            port=REGISTRY_PORT,
            addresses={name: [ip_address(address)] for name, address in self._registries.items()},
            subnets={ip_network(address): name for name, address in self._registries.items()},
            round_trips={pair: topology.round_trip_ms(*pair) for pair in topology.links},
            ttl_seconds=DEFAULT_TTL_SECONDS,
        )
        for name, directory in self._directories.items():
            directory.mkdir(parents=True)
            listen = [ip_address(self.addresses[name])]
            files = generate(
                zone, directory=PurePath(), listen=listen, port=53, interval_seconds=DEFAULT_INTERVAL_SECONDS
            )
            for file, text in {**files, "resolv.conf": f"nameserver {self.addresses[name]}\n"}.items():
                (directory / file).write_text(text)

    def client_prefix(self, region: str) -> tuple[str, ...]:
        """Return the command prefix that sets REGISTRY_GLOBAL and makes a program use the region's name server."""
        resolv_conf = str(self._directories[region] / "resolv.conf")
        return ("env", f"REGISTRY_GLOBAL={GLOBAL_NAME}:{REGISTRY_PORT}", *_WITH_RESOLV_CONF, resolv_conf)

    async def start(self, *, absent: Collection[str] = ()) -> None:
        """Start the servers, unless they are running. Wait until each finds all regions healthy and returns its own.

        The regions in `absent` are in the zone, but have no running node yet.

        Raises:
            LabStateError: a server exited, or did not become ready in time.
        """
        if self._processes:
            return
        self._processes = {name: self._spawn(name) for name in self.addresses}
        deadline = monotonic() + READY_TIMEOUT_SECONDS
        while pending := [name for name in self.addresses if not await self._is_ready(name, absent)]:
            if monotonic() > deadline or self._processes[pending[0]].poll() is not None:
                raise LabStateError(f"PowerDNS in {pending[0]} did not become ready: {self._log(pending[0])[-2000:]}")
            await asyncio.sleep(_POLL_SECONDS)

    def kill(self) -> None:
        """Kill the servers."""
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _spawn(self, region: str) -> subprocess.Popen[bytes]:
        directory = self._directories[region]
        with (directory / "pdns.log").open("wb") as log:
            return subprocess.Popen(
                [*self._prefixes[region], str(PDNS_SERVER), "--config-dir=.", "--socket-dir=.", "--disable-syslog"],
                cwd=directory,
                env={"PATH": os.environ["PATH"]},  # The health checks would obey http_proxy.
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    async def _is_ready(self, region: str, absent: Collection[str]) -> bool:
        """The first query starts the checks. The answer is the own region even before they pass, so read the log."""
        address = self.addresses[region]
        query = dns.message.make_query(GLOBAL_NAME, "A", options=[dns.edns.ECSOption(address, 32)])
        with contextlib.suppress(dns.exception.DNSException, OSError):
            response = await dns.asyncquery.udp(query, address, timeout=1.0)
            log = self._log(region)
            url = f"http://{GLOBAL_NAME}:{REGISTRY_PORT}/healthz!"
            running = {name: registry for name, registry in self._registries.items() if name not in absent}
            is_checked = all(f" {registry} UP for URL {url}" in log for registry in running.values())
            answers = [str(record) for record in chain.from_iterable(response.answer)]
            return is_checked and (answers == [address] or region not in running)
        return False

    def _log(self, region: str) -> str:
        return (self._directories[region] / "pdns.log").read_text(errors="replace")
