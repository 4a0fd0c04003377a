"""Builds PROXY protocol headers."""

from __future__ import annotations

import struct
from ipaddress import ip_address

V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
CLIENT_PORT = 4711


def v1_header(client: str) -> bytes:
    """Return a version 1 header that names a client."""
    return f"PROXY TCP{ip_address(client).version} {client} {client} {CLIENT_PORT} 443\r\n".encode()


def v2_header(client: str, extensions: bytes = b"") -> bytes:
    """Return a version 2 header that names a client, followed by `extensions` in type-length-value format."""
    source = ip_address(client).packed
    addresses = source + bytes(len(source)) + struct.pack("!HH", CLIENT_PORT, 443)
    return raw_v2_header(0x21, 0x11 if len(source) == 4 else 0x21, addresses + extensions)


def raw_v2_header(command: int, family: int, rest: bytes = b"") -> bytes:
    """Return a version 2 header with any content. The command 0x20 is LOCAL, and 0x21 is PROXY."""
    return V2_SIGNATURE + struct.pack("!BBH", command, family, len(rest)) + rest
