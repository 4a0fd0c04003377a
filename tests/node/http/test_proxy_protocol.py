"""Tests for parsing PROXY protocol headers, and for connections that start with one."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest

from node.config.schema import HttpConfig, LimitsConfig
from node.http import proxy_protocol
from node.http.proxy_protocol import MAX_HEADER_BYTES, ProxyHeader, parse_proxy_header
from node.pki.tls import tls_context
from tests.support.certificates import make_certificate
from tests.support.gateway.proxy_protocol import CLIENT_PORT, raw_v2_header, v1_header, v2_header
from tests.support.http_server import on_uvloop, running_http_server
from tests.support.waiting import until

PROXY, CLIENT = "127.0.0.1", "192.0.2.1"
HTTP = HttpConfig(trusted_proxies=(PROXY, "10.0.0.1"), proxy_protocol=True)
REQUEST = b"GET /client HTTP/1.1\r\nHost: here\r\nX-Forwarded-For: 6.6.6.6\r\n\r\n"
HEADERS = {
    "v1": (v1_header(CLIENT), CLIENT),
    "v1 IPv6": (v1_header("2001:db8::1"), "2001:db8::1"),
    "v1 mapped": (v1_header(f"::ffff:{CLIENT}"), CLIENT),
    "v1 unknown": (b"PROXY UNKNOWN ::1 ::1 1 2\r\n", None),
    "v2": (v2_header(CLIENT), CLIENT),
    "v2 IPv6": (v2_header("2001:db8::1"), "2001:db8::1"),
    "v2 mapped": (v2_header(f"::ffff:{CLIENT}"), CLIENT),
    "v2 extensions": (v2_header(CLIENT, b"\x01\x00\x02h2" + b"\x04\x04\x00" + bytes(1024)), CLIENT),
    "v2 local": (raw_v2_header(0x20, 0), None),
    "v2 local with addresses": (raw_v2_header(0x20, 0x11, bytes(12)), None),
    "v2 Unix socket": (raw_v2_header(0x21, 0x31, bytes(216)), None),
}
MALFORMED = {
    "v1 protocol": b"PROXY UDP4 1.2.3.4 1.2.3.4 1 2\r\n",
    "v1 address": b"PROXY TCP4 1.2.3.256 1.2.3.4 1 2\r\n",
    "v1 port": b"PROXY TCP4 1.2.3.4 1.2.3.4 -1 2\r\n",
    "v1 short": b"PROXY TCP4 1.2.3.4\r\n",
    "v1 endless": b"PROXY UNKNOWN " + b"x" * 100,
    "v2 version": raw_v2_header(0x31, 0x11, bytes(12)),
    "v2 command": raw_v2_header(0x22, 0x11, bytes(12)),
    "v2 short": raw_v2_header(0x21, 0x21, bytes(12)),
    "v2 long": v2_header(CLIENT, bytes(MAX_HEADER_BYTES))[:16],
}


@pytest.mark.parametrize(("header", "client"), HEADERS.values(), ids=HEADERS)
def test_header_is_parsed_once_it_is_complete(header: bytes, client: str | None) -> None:
    assert all(parse_proxy_header(header[:size]) is None for size in range(len(header)))
    assert parse_proxy_header(header + REQUEST) == ProxyHeader(len(header), (client, CLIENT_PORT) if client else None)


@pytest.mark.parametrize("data", [b"G", b"PU", b"PROPFIND", b"\r\nGET", b"\x16\x03\x01"])
def test_other_data_is_not_a_header(data: bytes) -> None:
    assert parse_proxy_header(data) == ProxyHeader(0)


@pytest.mark.parametrize(("header", "client"), HEADERS.values(), ids=HEADERS)
@on_uvloop
async def test_http_headers_are_not_believed_after_a_header(header: bytes, client: str | None) -> None:
    """Regression test: they were believed if the header did not name a client."""
    async with running_http_server(http=HTTP) as service, service.client() as connection:
        await connection.send(header + REQUEST + REQUEST)
        assert [(await connection.read_response()).json[0] for _ in range(2)] == [client or PROXY] * 2


@pytest.mark.parametrize("header", [b"", v2_header("10.0.0.1")], ids=["no header", "header names a proxy"])
@on_uvloop
async def test_http_headers_of_a_trusted_proxy_are_still_believed(header: bytes) -> None:
    async with running_http_server(http=HTTP) as service:
        assert (await service.request(header + REQUEST)).json[0] == "6.6.6.6"


@pytest.mark.parametrize("header", [v1_header(CLIENT), v2_header(CLIENT, b"\x04\x00\x01\x00")], ids=["v1", "v2"])
@on_uvloop
async def test_header_may_be_split_across_packets(header: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[bytes] = []

    def parse(data: bytes) -> ProxyHeader | None:
        seen.append(data)
        return parse_proxy_header(data)

    monkeypatch.setattr(proxy_protocol, "parse_proxy_header", parse)
    async with running_http_server(http=HTTP) as service, service.client() as connection:
        for part in (header[:1], header[1:14], header[14:-1]):
            await connection.send(part)
            await until(lambda part=part: seen and seen[-1].endswith(part))  # type: ignore[misc]
        await connection.send(header[-1:] + REQUEST)
        assert (await connection.read_response()).json[0] == CLIENT


@pytest.mark.parametrize("header", MALFORMED.values(), ids=MALFORMED)
@on_uvloop
async def test_malformed_header_closes_the_connection(header: bytes) -> None:
    async with running_http_server(LimitsConfig(header_seconds=600), http=HTTP) as service, service.client() as client:
        await client.send(header + REQUEST)
        assert await client.read_until_closed() == b""


@pytest.mark.parametrize("header", [v1_header(CLIENT), v2_header(CLIENT)], ids=["v1", "v2"])
@pytest.mark.parametrize(("source", "http"), [("127.0.0.2", HTTP), (PROXY, HttpConfig(trusted_proxies=(PROXY,)))])
@on_uvloop
async def test_header_needs_both_a_trusted_peer_and_the_setting(header: bytes, source: str, http: HttpConfig) -> None:
    async with running_http_server(http=http) as service, service.client(source) as client:
        await client.send(header + REQUEST)
        assert (await client.read_response()).status == 400


@on_uvloop
async def test_client_cannot_add_a_header_of_its_own() -> None:
    async with running_http_server(http=HTTP) as service:
        assert (await service.request(v2_header(CLIENT) + v1_header("6.6.6.6") + REQUEST)).status == 400


@pytest.mark.parametrize("data", [b"", b"PROXY TCP4 "])
@on_uvloop
async def test_silent_proxy_is_disconnected(data: bytes) -> None:
    async with running_http_server(LimitsConfig(header_seconds=0.1), http=HTTP) as service, service.client() as client:
        await client.send(data)
        assert await client.read_until_closed() == b""
        await until(lambda: not service.server._opening)


@on_uvloop
async def test_tls_handshake_follows_the_header(tmp_path: Path) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    await asyncio.to_thread(make_certificate, certificate, key)
    trust = ssl.create_default_context(cafile=str(certificate))
    async with running_http_server(tls=tls_context(certificate, key), http=HTTP) as service:
        for header, address in ((v1_header(CLIENT), CLIENT), (v2_header(CLIENT), CLIENT), (b"", "6.6.6.6")):
            async with service.client() as client:
                await client.send(header)
                await client.writer.start_tls(trust, server_hostname=PROXY)
                await client.send(REQUEST)
                assert (await client.read_response()).json == [address, "https://here"]


@on_uvloop
async def test_connection_limit_applies_to_each_client_and_not_to_the_proxy() -> None:
    async with running_http_server(LimitsConfig(connections_per_client=1), http=HTTP) as service:
        async with service.client() as first:
            await first.send(v2_header(CLIENT) + REQUEST)
            assert (await first.read_response()).status == 200
            assert (await service.request(v1_header(CLIENT) + REQUEST)).status == 429
            assert (await service.request(v1_header("192.0.2.2") + REQUEST)).status == 200
        await until(lambda: not service.server.connections)
        assert len(service.server._usage) == 0
