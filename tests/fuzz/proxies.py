"""The fuzz targets for the ways in which proxies report their clients: HTTP headers and the PROXY protocol."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address

from node.config.addresses import client_key
from node.config.schema import HttpConfig
from node.http.forwarded import TrustedProxies
from node.http.proxy_protocol import MAX_HEADER_BYTES, parse_proxy_header
from tests.support.gateway.proxy_protocol import raw_v2_header, v1_header, v2_header

CLIENT = "192.0.2.1"
_X_FORWARDED = TrustedProxies(HttpConfig(trusted_proxies=("10.0.0.0/8",)))
_FORWARDED = TrustedProxies(HttpConfig(trusted_proxies=("10.0.0.0/8",), forwarded_headers="forwarded"))
_NAMES = (b"forwarded", b"x-forwarded-for", b"x-forwarded-proto", b"x-forwarded-host", b"x-forwarded-port")


def fuzz_forwarded(data: bytes) -> None:
    """Check that any header value gives a usable result, and cannot change the address that a proxy has appended."""
    headers = [(name, data) for name in _NAMES]
    quoted = data.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    appended = [
        (b"x-forwarded-for", CLIENT.encode()),
        (b"forwarded", b'by="%b";for=%b;host="%b"' % (quoted, CLIENT.encode(), quoted)),
    ]
    for proxies in (_X_FORWARDED, _FORWARDED):
        result = proxies.resolve(headers)
        assert result.scheme in ("", "http", "https")
        assert not result.address or client_key(str(ip_address(result.address)))
        result.authority("here")
        assert proxies.resolve([*headers, *appended]).address == CLIENT


def forwarded_seeds() -> Iterator[bytes]:
    """Yield each form of a node identifier, in both families of headers."""
    for node in (b"1.2.3.4", b"1.2.3.4:80", b"2001:db8::1", b"[2001:db8::1]:80", b"::ffff:1.2.3.4", b"unknown"):
        yield node + b", 10.0.0.1"
        yield b'for="%b";proto=https;host="a:1", for=10.0.0.1' % node


def fuzz_proxy_header(data: bytes) -> None:
    """Check that the result is bounded, and does not depend on how the input is split into packets."""
    try:
        header = parse_proxy_header(data)
    except ValueError:
        return
    if header is None:
        assert len(data) < MAX_HEADER_BYTES
        return
    assert header.size_bytes <= min(len(data), MAX_HEADER_BYTES)
    assert not header.client or client_key(str(ip_address(header.client[0])))
    if header.size_bytes:
        assert parse_proxy_header(data[: header.size_bytes]) == header
        assert parse_proxy_header(data[: header.size_bytes - 1]) is None


def proxy_header_seeds() -> Iterator[bytes]:
    """Yield each kind of header, followed by the start of a request."""
    headers = [b"", b"PROXY UNKNOWN\r\n", raw_v2_header(0x20, 0), raw_v2_header(0x21, 0x31, bytes(216))]
    for client in (CLIENT, "2001:db8::1", "::ffff:1.2.3.4"):
        headers += [v1_header(client), v2_header(client), v2_header(client, b"\x01\x00\x02h2")]
    return (header + b"GET /" for header in headers)
