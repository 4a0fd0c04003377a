"""Resolves a registry's global name, and compares the answers with the state of the cluster."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import dns.edns
import dns.exception
import dns.resolver
import httpx
import msgspec

from node.features.operations.dns.powerdns import Network
from node.features.operations.regions.api import RegionStatus

_TIMEOUT_SECONDS = 5.0


class Answer(msgspec.Struct, frozen=True):
    """One address of the name. `subnet` is "" for a query without a client subnet. `problem` is "" if there is none."""

    subnet: str
    address: str = ""
    ttl_seconds: int | None = None
    region: str = ""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Checker:
    """Checks one name. `nameserver` is an address and a port, or None for the system's resolver."""

    name: str
    scheme: str
    port: int
    tls: ssl.SSLContext
    regions: Mapping[str, RegionStatus]
    nameserver: tuple[str, int] | None

    def check(self, subnet: Network | None = None, home: str = "") -> list[Answer]:
        """Resolve the name for the clients in `subnet`, who belong to the region `home`, and probe each address."""
        label = str(subnet or "")
        try:
            records = list(self._resolve(subnet))
        except dns.exception.DNSException as error:
            return [Answer(label, problem=f"the name does not resolve: {error}")]

        answers = []
        for address, ttl_seconds in records:
            region, problem = self._probe(address)
            answers.append(Answer(label, address, ttl_seconds, region, problem or self._routing_problem(region, home)))
        return answers or [Answer(label, problem="the name has no addresses")]

    def _resolve(self, subnet: Network | None) -> Iterator[tuple[str, int]]:
        resolver = dns.resolver.Resolver(configure=self.nameserver is None)
        if self.nameserver:
            address, port = self.nameserver
            resolver.port = port
            resolver.nameservers = [address]
        if subnet:
            resolver.use_edns(0, options=[dns.edns.ECSOption(str(subnet.network_address), subnet.prefixlen)])

        for kind in ("A", "AAAA"):
            records = resolver.resolve(f"{self.name}.", kind, raise_on_no_answer=False, lifetime=_TIMEOUT_SECONDS).rrset
            if records:
                for record in records:
                    yield str(record), records.ttl

    def _probe(self, address: str) -> tuple[str, str]:
        """Request /healthz from an address under the global name. Return the region and the problem, if any."""
        url = httpx.URL(scheme=self.scheme, host=address, port=self.port, path="/healthz")
        try:
            with httpx.Client(verify=self.tls, timeout=_TIMEOUT_SECONDS, trust_env=False) as client:
                headers = {"host": f"{self.name}:{self.port}"}
                response = client.get(url, headers=headers, extensions={"sni_hostname": self.name})
        except httpx.HTTPError as error:
            return "", f"{url} failed: {error}"

        region = response.headers.get("meridian-region", "")
        if region not in self.regions:
            return region, f"the response ({response.status_code}) does not come from a region of this cluster"
        if self.regions[region].drained:
            return region, f"region {region} is drained"
        if response.status_code != 200:
            return region, f"/healthz returned {response.status_code}"
        return region, ""

    def _routing_problem(self, region: str, home: str) -> str:
        if home in {"", region} or self.regions[home].drained:
            return ""
        is_healthy = any(member.healthy for member in self.regions[home].members)
        return f"expected region {home}, which is healthy" if is_healthy else ""
