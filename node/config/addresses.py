"""Parses the addresses in the configuration: `HOST:PORT`, and `NAME=HOST:PORT[/PORT]` for cluster members.

A member's first port is the Raft port of its metadata server. The second is the peer API port of its gateways, and
defaults to the first port plus 100.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

from consensus.model.members import Member

PEER_API_PORT_OFFSET = 100
DEFAULT_PEER_API_PORT = 5300
HOST = r"(\[[0-9a-fA-F:]+\]|[0-9A-Za-z.-]+)"
MEMBER_ADDRESS = HOST + r":[0-9]{1,5}(/[0-9]{1,5})?"


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` into host and port, removing the brackets from an IPv6 host."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def has_port(address: str) -> bool:
    """Return whether an address has a port after its host. An IPv6 host is in brackets."""
    return ":" in address.rpartition("]")[2]


def is_loopback(address: str) -> bool:
    """Return whether `host:port` is reachable only from this machine.

    Host names other than `localhost` are not resolved and count as remotely reachable.
    """
    host, _ = split_address(address)
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


@lru_cache(maxsize=1024)
def parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address without its zone, or return None. An IPv4-mapped IPv6 address becomes an IPv4 address."""
    try:
        address = ipaddress.ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def client_key(host: str) -> str:
    """Return the key under which per-client limits are counted for an IP address.

    An IPv4 address is its own key. An IPv6 address maps to its /64 network, because one machine may control all
    addresses in such a network.
    """
    if ":" not in host:
        return host
    address = ipaddress.IPv6Address(host)
    return str(address.ipv4_mapped or ipaddress.IPv6Network((int(address) >> 64 << 64, 64)))


def raft_addresses(members: Iterable[str]) -> dict[str, str]:
    """Map each member's name to its Raft `host:port`, given `NAME=HOST:PORT[/PORT]` entries."""
    return {name: raft for name, raft, _ in map(_split_member, members)}


def peer_api_addresses(members: Iterable[str]) -> dict[str, str]:
    """Map each member's name to its peer API `host:port`, given `NAME=HOST:PORT[/PORT]` entries."""
    return {name: peer_api for name, _, peer_api in map(_split_member, members)}


def member_addresses(text: str) -> tuple[str, str]:
    """Parse `HOST:PORT[/PORT]` into the addresses of a member's Raft and peer API listeners.

    Raises:
        ValueError: the text is not such an address.
    """
    if re.fullmatch(MEMBER_ADDRESS, text):
        _, raft, peer_api = _split_member(f"={text}")
        has_valid_ports = all(0 < split_address(address)[1] < 2**16 for address in (raft, peer_api))
        if raft != peer_api and has_valid_ports:
            return raft, peer_api
    raise ValueError(f"invalid address {text!r}: expected HOST:PORT or HOST:PORT/PORT, with two different ports")


def member_entry(name: str, raft: str, peer_api: str) -> str:
    """Format a `NAME=HOST:PORT/PORT` entry, given the addresses of a member's two listeners."""
    return f"{name}={raft}/{split_address(peer_api)[1]}"


def reachable_address(member: Member, recorded: str, configured: Mapping[str, str]) -> str:
    """Return the address at which this node reaches a member, given the one that is `recorded` in the membership.

    The address in this node's contacts, which are `configured`, takes precedence until the member has moved.
    """
    return recorded if member.moved else configured.get(member.name, recorded)


def _split_member(member: str) -> tuple[str, str, str]:
    name, _, address = member.partition("=")
    raft, _, port = address.partition("/")
    host, _, raft_port = raft.rpartition(":")
    return name, raft, f"{host}:{port or int(raft_port) + PEER_API_PORT_OFFSET}"
