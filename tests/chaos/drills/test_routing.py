"""Tests the DNS cache of the probe clients."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import Any, cast

import dns.message
import dns.rrset
import pytest

from chaos.drills import routing
from chaos.drills.routing import ClientSite, DnsAnswer, DnsCache, RoutedClient


class Nameserver(asyncio.DatagramProtocol):
    """Answers every query with `address` and a TTL of 10 s."""

    address = "127.0.0.1"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, sender: Any) -> None:
        query = dns.message.from_wire(data)
        response = dns.message.make_response(query)
        response.answer.append(dns.rrset.from_text(query.question[0].name, 10, "IN", "A", self.address))
        self.transport.sendto(response.to_wire(), sender)


async def test_client_keeps_an_address_for_the_ttl_of_its_last_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def address_at(seconds: float) -> str:
        monkeypatch.setattr(routing, "monotonic", lambda: seconds)
        await client.update()
        return client.route.url

    loop = asyncio.get_running_loop()
    transport, nameserver = await loop.create_datagram_endpoint(Nameserver, local_addr=("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]
    site = ClientSite("eu", "http://registry.test:1", nameserver=f"127.0.0.1:{port}")
    client = RoutedClient(site, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    with contextlib.closing(transport):
        async with client.session:
            assert await address_at(100) == "http://127.0.0.1:1"
            assert await address_at(107) == "http://127.0.0.1:1"
            nameserver.address = "127.0.0.2"
            assert await address_at(116.9) == "http://127.0.0.1:1"
            assert await address_at(117) == "http://127.0.0.2:1"


def test_cache_follows_an_answer_without_a_ttl_at_once_but_ignores_its_order() -> None:
    cache = DnsCache()
    assert cache.choose(DnsAnswer(["a", "b"], 0), now=1) == "a"
    assert cache.choose(DnsAnswer(["b", "a"], 0), now=2) == "a"
    assert cache.choose(DnsAnswer(["b"], 0), now=2) == "b"
