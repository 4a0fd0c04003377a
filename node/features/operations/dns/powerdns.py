"""Generates a PowerDNS configuration that resolves one name to the nearest healthy region. This module does no I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from itertools import chain
from pathlib import PurePath

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

DEFAULT_TTL_SECONDS = 10
DEFAULT_INTERVAL_SECONDS = 2  # Between two health checks of an address.

_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_HOST_NAME = rf"(?=.{{1,200}}\Z){_LABEL}(?:\.{_LABEL})+"  # With the URL around it, a name must fit in 255 bytes.
_MAX_SCRIPT_BYTES = 60_000  # A record holds at most 65,535 bytes.

# A check may take three seconds, which allows for a TLS handshake with a distant, busy region. When all addresses are
# down, `ifurlup` returns all of its groups. The script passes an address as two groups, so two results mean "down".
# PowerDNS starts a check when a script first asks for it, so every query asks for all checks before it chooses.
# An AAAA answer may be empty, so that a dual-stack client does not prefer a distant region over one without IPv6.
_CHOOSE = """\
local options = {selector='all', backupSelector='all', timeout='3'}
local tiers = {{}, {}, regions}
for tier, query in ipairs({'', '?scope=local'}) do
  for region, addresses in pairs(regions) do
    local up = {}
    for _, address in ipairs(addresses) do
      if #ifurlup(url .. query, {{address}, {address}}, options) == 1 then up[#up + 1] = address end
    end
    tiers[tier][region] = up
  end
end
for _, subnet in ipairs(subnets) do
  if netmask({subnet[1]}) then home = subnet[2] break end
end
for _, tier in ipairs(tiers) do
  for _, region in ipairs(orders[home]) do
    local answer = {}
    for _, address in ipairs(tier[region]) do
      if (address:find(':') ~= nil) == ipv6 then answer[#answer + 1] = address end
    end
    if #answer > 0 or (ipv6 and #tier[region] > 0) then return answer end
  end
end"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Zone:
    """The zone of a registry's global name.

    Attributes:
        name: The global name, which is also the apex of the zone.
        nameservers: The host names for the NS records.
        scheme, port: How the registry is reached at every address.
        addresses: The addresses of each region. Clients outside all subnets are treated as clients of the first one.
        subnets: The region of the clients in each subnet. The longest prefix applies.
        round_trips: The round-trip time from one region to another, in any unit. A missing pair sorts last.
    """

    name: str
    nameservers: Sequence[str]
    scheme: str
    port: int
    addresses: Mapping[str, Sequence[Address]]
    subnets: Mapping[Network, str]
    round_trips: Mapping[tuple[str, str], float]
    ttl_seconds: int

    @property
    def all_addresses(self) -> list[Address]:
        """The addresses of all regions."""
        return list(chain.from_iterable(self.addresses.values()))

    def order(self, home: str) -> list[str]:
        """Return all regions in the order in which the clients of `home` prefer them."""
        return sorted(
            self.addresses, key=lambda region: (region != home, self.round_trips.get((home, region), math.inf))
        )


def generate(
    zone: Zone, *, directory: PurePath, listen: Sequence[Address], port: int, interval_seconds: int
) -> dict[str, str]:
    """Return the contents of each file by its name. `directory` is where PowerDNS will find the files.

    Raises:
        ValueError: a value is invalid, or is not safe to write into the files.
    """
    _validate(zone, listen)
    _require(r"[\w./-]+", "directory", [directory])

    settings = {
        "launch": "bind",
        "bind-config": directory / "named.conf",
        "local-address": ", ".join(map(str, listen)),
        "local-port": port,
        "enable-lua-records": "shared",
        "edns-subnet-processing": "yes",
        "lua-health-checks-interval": interval_seconds,
        "lua-health-checks-expire-delay": 365 * 86400,  # By default, the checks stop after an hour without queries.
        "lua-records-exec-limit": 0,
        "cache-ttl": 0,
        "loglevel": 6,  # This level logs each change of a check's result.
        "security-poll-suffix": "",
    }
    return {
        "pdns.conf": "".join(f"{key}={value}\n" for key, value in settings.items()),
        "named.conf": f'zone "{zone.name}" {{ type native; file "{directory / "meridian.zone"}"; }};\n',
        "meridian.zone": _zone_file(zone),
    }


def _validate(zone: Zone, listen: Sequence[Address]) -> None:
    _require(_HOST_NAME, "host name", [zone.name, *zone.nameservers])
    _require(r"[a-z][a-z0-9-]{0,31}", "region", [*zone.addresses, *zone.subnets.values()])
    _require(r"https?", "scheme", [zone.scheme])
    # The scope of an IPv6 address, after a percent sign, may be any text.
    addresses = zone.all_addresses
    _require(r"[0-9a-f:./]+", "address", [*addresses, *zone.subnets, *listen])
    if shared := [address for address in addresses if addresses.count(address) > 1]:
        raise ValueError(
            f"DNS cannot choose between regions with the same address {shared[0]}: give --address for each"
        )
    if inside := [host for host in zone.nameservers if f".{host}".endswith(f".{zone.name}")]:
        raise ValueError(f"the name server {inside[0]} must have a name outside the zone {zone.name}")


def _require(pattern: str, kind: str, values: Iterable[object]) -> None:
    for value in map(str, values):
        if not re.fullmatch(pattern, value):
            raise ValueError(f"invalid {kind} {value!r}")


def _zone_file(zone: Zone) -> str:
    lines = [
        "; Generated by `meridian region dns generate`.",
        f"$ORIGIN {zone.name}.",
        f"@ {zone.ttl_seconds} IN SOA {zone.nameservers[0]}. hostmaster 1 3600 600 604800 {zone.ttl_seconds}",
        *(f"@ 3600 IN NS {host}." for host in zone.nameservers),
    ]
    for version in sorted({address.version for address in zone.all_addresses}):
        record_type = "AAAA" if version == 6 else "A"
        # PowerDNS joins the strings. The leading semicolon marks a script, as opposed to an expression.
        lines.append(f'@ {zone.ttl_seconds} IN LUA {record_type} ( ";"')
        lines += [f'  "{line} "' for line in _script(zone, ipv6=version == 6)]
        lines.append(")")
    return "\n".join(lines) + "\n"


def _script(zone: Zone, *, ipv6: bool) -> list[str]:
    """Return the lines of a Lua record. Each list item has its own line, because a line holds at most 255 bytes."""
    subnets = sorted(zone.subnets, key=lambda subnet: -subnet.prefixlen)
    default_home = next(iter(zone.addresses))
    lines = [
        f"local url = '{zone.scheme}://{zone.name}:{zone.port}/healthz'",
        f"local ipv6, home = {str(ipv6).lower()}, '{default_home}'",
        *_lua_table("regions", zone.addresses),
        *_lua_table("orders", {region: zone.order(region) for region in zone.addresses}),
        "local subnets = {",
        *(f"  {{'{subnet}', '{zone.subnets[subnet]}'}}," for subnet in subnets),
        "}",
        *_CHOOSE.splitlines(),
    ]
    if sum(len(line) + 4 for line in lines) > _MAX_SCRIPT_BYTES:
        raise ValueError(f"{len(subnets)} subnets do not fit in a DNS record: merge them into shorter prefixes")
    return lines


def _lua_table(name: str, lists: Mapping[str, Sequence[object]]) -> list[str]:
    lines = [f"local {name} = {{"]
    for key, values in lists.items():
        lines.append(f"  ['{key}'] = {{")
        lines += [f"    '{value}'," for value in values]
        lines.append("  },")
    return [*lines, "}"]
