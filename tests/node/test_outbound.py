"""Tests the guard for outbound connections."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
from aiohttp import test_utils, web

from node.config.schema import Config, OutboundConfig
from node.outbound import Outbound, OutboundError
from tests.support.certificates import make_certificate
from tests.support.identity.issuer import running_issuer

LOOPBACK = Outbound(Config(outbound=OutboundConfig(allowed_networks=("127.0.0.0/8",))))
NOT_PUBLIC = (
    "127.0.0.1 0.0.0.0 10.1.2.3 172.16.0.1 192.168.0.1 169.254.169.254 100.100.100.200 224.0.0.1 255.255.255.255 :: "
    "::1 fe80::1%eth0 fd00:ec2::254 fec0::1 ff0e::1 ::ffff:127.0.0.1 ::127.0.0.1 64:ff9b::a9fe:a9fe 2002:7f00:1::"
)


@pytest.mark.parametrize("address", NOT_PUBLIC.split())
def test_addresses_that_are_not_public_are_refused(address: str) -> None:
    with pytest.raises(PermissionError, match=r"outbound\.allowed_networks"):
        Outbound(Config()).check(address)


@pytest.mark.parametrize("address", ["1.1.1.1", "2606:4700::1111", "64:ff9b::101:101", "127.0.0.9", "::ffff:127.0.0.1"])
def test_public_and_configured_addresses_are_allowed(address: str) -> None:
    LOOPBACK.check(address)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433", "0x7f.1"])
async def test_no_spelling_of_loopback_is_reached(host: str) -> None:
    with running_issuer() as server, pytest.raises(OutboundError):
        await Outbound(Config()).request("GET", f"http://{host}:{server.server_port}/", seconds=60, headers={})
    assert not server.requests


async def test_responses_are_bounded_and_redirects_are_not_followed() -> None:
    with running_issuer() as server:
        server.responses["/"] = (302, b"12345")
        assert (await LOOPBACK.request("GET", server.url, seconds=60, headers={}, max_bytes=5))[:2] == (302, b"12345")
        with pytest.raises(OutboundError, match="larger than 4 bytes"):
            await LOOPBACK.request("GET", server.url, seconds=60, headers={}, max_bytes=4)


@pytest.mark.parametrize("status", [102, 500])
async def test_endless_responses_end_the_connection(status: int) -> None:
    closed = asyncio.Event()

    async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        with suppress(ConnectionError):
            for _ in range(1000):  # This is far more than the buffers of the sockets hold.
                writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status * 1000)
                await writer.drain()
                await asyncio.sleep(0)
            return
        writer.close()
        closed.set()

    async with await asyncio.start_server(flood, "127.0.0.1", 0) as server, AsyncExitStack() as stack:
        session, url = LOOPBACK.session(), f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        stack.push_async_callback(session.close)
        with suppress(OutboundError):
            assert (await session.post(url, {}, b"", seconds=30)).status == status
        await asyncio.wait_for(closed.wait(), 30)


async def test_certificate_and_host_name_are_verified(tmp_path: Path) -> None:
    make_certificate(tmp_path / "crt", tmp_path / "key", name="server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    server, ca = test_utils.TestServer(web.Application()), (tmp_path / "crt").read_text()
    await server.start_server(ssl=context)

    async def get(host: str, trusted: str) -> int:
        url = f"https://{host}:{server.port}/"
        return (await LOOPBACK.request("GET", url, seconds=60, headers={}, ca_certificate=trusted)).status

    try:
        assert await get("127.0.0.1", ca) == 404
        with pytest.raises(OutboundError, match="certificate verify failed"):
            await get("127.0.0.1", "")
        with pytest.raises(OutboundError, match="Hostname mismatch"):
            await get("localhost", ca)
    finally:
        await server.close()
