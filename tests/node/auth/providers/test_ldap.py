"""Tests the LDAP client against servers that misbehave. tests/e2e/identity has the tests with a real directory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

from node.auth.providers import breaker
from node.auth.providers.kinds import LdapProvider
from node.auth.providers.ldap import LdapClient
from node.config.schema import Config, OutboundConfig
from node.errors import ProviderUnavailable

LOOPBACK = Config(outbound=OutboundConfig(allowed_networks=("127.0.0.1",)))


@asynccontextmanager
async def _server(response: bytes) -> AsyncIterator[tuple[LdapProvider, asyncio.Future[bytes]]]:
    """Yield a provider that sends `response` to the first request, and all that it receives until the client closes."""
    received: asyncio.Future[bytes] = asyncio.Future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.read(4096)
        # The response gets the message id of the request.
        message_id = request[2 : 4 + request[3]] if request else b""
        writer.write(bytes([0x30, len(message_id + response)]) + message_id + response if response else b"")
        rest = await reader.read()
        writer.close()
        received.set_result(request + rest)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"ldap://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield LdapProvider(url=url, user_base_dn="dc=a", bind_dn="cn=b", bind_password="secret"), received


@pytest.mark.parametrize(
    ("response", "reason"),
    [("78070a010204000400", "StartTLS failed with protocolError"), ("ffffff", "the request failed")],
)
async def test_no_password_is_sent_without_tls(response: str, reason: str) -> None:
    async with _server(bytes.fromhex(response)) as (provider, received):
        with closing(LdapClient(LOOPBACK)) as client, pytest.raises(ProviderUnavailable, match=reason):
            await client.authenticate(provider, "alice", "secret")
        assert b"secret" not in await received


async def test_silent_server_is_disconnected_and_then_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(breaker, "TIMEOUT_SECONDS", 0.5)
    monkeypatch.setattr(breaker, "RETRY_SECONDS", 3600)
    async with _server(b"") as (provider, received):
        with closing(LdapClient(LOOPBACK)) as client:
            for reason in ("did not respond", "recent request timed out"):
                with pytest.raises(ProviderUnavailable, match=reason):
                    await client.lookup(provider, "alice")
            await received


@pytest.mark.parametrize(("config", "reason"), [(Config(), "outbound.allowed_networks"), (LOOPBACK, "cannot connect")])
async def test_unreachable_server(config: Config, reason: str) -> None:
    with closing(LdapClient(config)) as client, pytest.raises(ProviderUnavailable, match=reason):
        await client.lookup(LdapProvider(url="ldaps://127.0.0.1:1", user_base_dn="dc=a"), "alice")
