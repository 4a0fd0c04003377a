"""The client address, scheme and host that trusted reverse proxies report in `X-Forwarded-*` or `Forwarded` headers.

Each proxy appends to these headers, so a client controls their beginning. They are therefore read from the end, and
only as far as they name trusted proxies. Only one family of headers is read, because a proxy passes on the other one as
the client sent it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_network
from itertools import islice
from typing import NamedTuple

from node.config.addresses import parse_ip
from node.config.schema import HttpConfig

MAX_HOPS = 16

_NODE = re.compile(r"\[([^\]]+)\](?::.*)?|([0-9.]+):[^:]*")  # An address in brackets or with a port.
# An item of a list whose text has been reversed, by separator. In a quoted string, an escaped quote then reads `"\`.
_REVERSED_ITEM = {separator: re.compile(rf'(?:[^"{separator}]++|"(?:[^"]++|"\\)*+"?)++') for separator in ",;"}
_PORT = re.compile(r"[0-9]{1,5}")
_DEFAULT_PORTS = ("80", "443")

Headers = Sequence[tuple[bytes, bytes]]


class Forwarded(NamedTuple):
    """The client's IP address, and the scheme, host and port that it requested. A field is empty if it is unknown."""

    address: str = ""
    scheme: str = ""
    host: str = ""
    port: str = ""

    def authority(self, host_header: str) -> str:
        """Return the host and port that the client requested, given the Host header that the proxy sent."""
        host = self.host or host_header
        has_port = ":" in host.rpartition("]")[2]
        is_needed = not has_port and self.port not in _DEFAULT_PORTS and _PORT.fullmatch(self.port)
        return f"{host}:{self.port}" if is_needed else host


class TrustedProxies:
    """The proxies of `http.trusted_proxies`, and the way in which they report their clients."""

    def __init__(self, config: HttpConfig) -> None:
        self.use_proxy_protocol = config.proxy_protocol
        self._networks = [ip_network(text) for text in config.trusted_proxies]
        self._parse = _parse_forwarded if config.forwarded_headers == "forwarded" else _parse_x_forwarded

    def includes(self, address: str) -> bool:
        """Return whether an IP address belongs to a trusted proxy."""
        parsed = parse_ip(address) if self._networks else None
        return parsed is not None and any(parsed in network for network in self._networks)

    def resolve(self, headers: Headers) -> Forwarded:
        """Return what the headers of a request from a trusted proxy say about its client."""
        result = Forwarded()
        for hop in self._parse(headers):
            result = Forwarded(*(new or old for new, old in zip(hop, result, strict=True)))
            if not self.includes(hop.address):
                break
        return result


def reports_https(headers: Headers) -> bool:
    """Return whether any hop claims that the client uses TLS.

    The sender need not be trusted, because a false claim only turns the URLs in its own response into `https://` ones.
    """
    if dict(headers).keys().isdisjoint((b"x-forwarded-proto", b"forwarded")):
        return False
    return any(hop.scheme == "https" for hop in (*_parse_x_forwarded(headers), *_parse_forwarded(headers)))


def _parse_forwarded(headers: Headers) -> list[Forwarded]:
    """Return the hops in the Forwarded header (RFC 7239), starting with the nearest."""
    return [_hop(_parameters(element)) for element in _values(headers, b"forwarded")]


def _parameters(element: str) -> dict[str, str]:
    pairs = (pair.partition("=") for pair in _last_items(element, ";"))
    return {name.strip().lower(): value.strip().strip('"') for name, _, value in pairs}


def _parse_x_forwarded(headers: Headers) -> list[Forwarded]:
    """Return the hops in the X-Forwarded-* headers, starting with the nearest."""
    columns = {name: _values(headers, b"x-forwarded-" + name.encode()) for name in ("for", "proto", "host", "port")}
    return [
        _hop({name: values[hop] for name, values in columns.items() if hop < len(values)})
        for hop in range(max(map(len, columns.values())))
    ]


def _values(headers: Headers, name: bytes) -> list[str]:
    """Return the last items of a comma-separated header, in reverse order."""
    text = b",".join([value for key, value in headers if key == name]).decode("latin-1")
    return _last_items(text, ",") if text else []


def _last_items(text: str, separator: str) -> list[str]:
    """Return the last items of a list, in reverse order. Quoted strings are not split.

    A proxy may quote text that the client chose, such as the host. The list is scanned from its end, so that a quote
    that the client left open cannot hide the items that proxies appended.
    """
    reversed_matches = _REVERSED_ITEM[separator].finditer(text[::-1])
    return [match[0][::-1].strip() for match in islice(reversed_matches, MAX_HOPS)]


def _hop(fields: Mapping[str, str]) -> Forwarded:
    scheme = fields.get("proto", "").lower()
    return Forwarded(
        address=_address(fields.get("for", "")[:100]),
        scheme=scheme if scheme in ("http", "https") else "",
        host=fields.get("host", ""),
        port=fields.get("port", ""),
    )


@lru_cache(maxsize=1024)
def _address(text: str) -> str:
    """Return the IP address in a node identifier, or "" if it has none, such as `unknown`."""
    match = _NODE.fullmatch(text)
    if match:
        text = match[1] or match[2]
    return str(parse_ip(text) or "")
