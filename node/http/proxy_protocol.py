"""The PROXY protocol, versions 1 and 2, with which a TCP load balancer reports the address of its client.

The header precedes all other data of a connection, including the TLS handshake. The specification is
https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt.
"""

from __future__ import annotations

import asyncio
import re
import struct
from ipaddress import ip_address
from socket import MSG_PEEK, socket
from typing import NamedTuple

from node.config.addresses import parse_ip

MAX_HEADER_BYTES = 16 * 1024  # Version 2 can carry extensions, which are skipped.

_POLL_SECONDS = 0.02
_V1_SIGNATURE = b"PROXY "
_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V1_MAX_BYTES = 107
_V1_LINE = re.compile(
    rb"PROXY (?:UNKNOWN.*|TCP[46] (?P<source>[0-9a-fA-F:.]+) [0-9a-fA-F:.]+ (?P<port>[0-9]{1,5}) [0-9]{1,5})"
)
_V2_FIXED = struct.Struct("!12xBBH")  # The version and command, the address family, and the length of the rest.
_V2_LOCAL = 0x20
_V2_PROXY = 0x21
_V2_SOURCES = {0x11: struct.Struct("!4s4xH2x"), 0x21: struct.Struct("!16s16xH2x")}  # TCP over IPv4 and IPv6.


class ProxyHeader(NamedTuple):
    """A header's length, which is 0 if there is no header, and the client's address and port if it names a client."""

    size_bytes: int
    client: tuple[str, int] | None = None


def parse_proxy_header(data: bytes) -> ProxyHeader | None:
    """Parse the first bytes of a connection, or return None if more of them are needed.

    Raises:
        ValueError: the header is malformed.
    """
    if data.startswith(_V1_SIGNATURE):
        return _parse_v1(data)
    if data.startswith(_V2_SIGNATURE):
        return _parse_v2(data)
    return None if _V1_SIGNATURE.startswith(data) or _V2_SIGNATURE.startswith(data) else ProxyHeader(0)


async def read_proxy_header(connection: socket) -> ProxyHeader:
    """Consume the header from a non-blocking socket, if there is one, and nothing else. The caller sets a timeout.

    Raises:
        ValueError: the header is malformed.
        OSError: the connection failed or was closed.
    """
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(connection.fileno(), is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(connection.fileno())

    while data := connection.recv(MAX_HEADER_BYTES, MSG_PEEK):
        if header := parse_proxy_header(data):
            connection.recv(header.size_bytes)
            return header
        await asyncio.sleep(_POLL_SECONDS)  # The socket stays readable. Proxies rarely split the header.
    raise ConnectionError("the proxy closed the connection without sending data")


def _parse_v1(data: bytes) -> ProxyHeader | None:
    line, ending, _ = data[:_V1_MAX_BYTES].partition(b"\r\n")
    if not ending and len(data) < _V1_MAX_BYTES:
        return None

    match = _V1_LINE.fullmatch(line) if ending else None
    if match:
        size_bytes = len(line) + 2
        source = match["source"]
        if not source:
            return ProxyHeader(size_bytes)
        address = parse_ip(source.decode())
        if address is not None:
            return ProxyHeader(size_bytes, (str(address), int(match["port"])))
    raise ValueError("malformed PROXY protocol header (version 1)")


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_FIXED.size:
        return None
    command, family, length = _V2_FIXED.unpack_from(data)
    source = _V2_SOURCES.get(family) if command == _V2_PROXY else None
    size_bytes = _V2_FIXED.size + length
    if command not in (_V2_LOCAL, _V2_PROXY) or size_bytes > MAX_HEADER_BYTES or (source and length < source.size):
        raise ValueError("malformed PROXY protocol header (version 2)")
    if len(data) < size_bytes:
        return None
    if source is None:  # The proxy's own connection, such as a health check, or a protocol other than TCP.
        return ProxyHeader(size_bytes)
    packed, port = source.unpack_from(data, _V2_FIXED.size)
    return ProxyHeader(size_bytes, (str(parse_ip(str(ip_address(packed)))), port))
