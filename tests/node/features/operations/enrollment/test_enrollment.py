"""Join tokens and certificate renewal, on one in-process node that is presented as the only member of a cluster."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from dataclasses import replace as replace_fields
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import httpx
import msgspec
import pytest
from cryptography import x509
from msgspec.structs import replace

from consensus.errors import LogUnavailable
from consensus.model.members import Member, Membership
from consensus.state.read.resources import list_resources
from consensus.system import clock
from node.config.schema import ClusterConfig, LimitsConfig
from node.errors import Conflict, InvalidRequest, ManagementError
from node.features.operations.enrollment import tokens
from node.features.operations.enrollment.authority import (
    Authority,
    StoredCa,
    is_replacing_a_member,
    require_authority,
    store_authority,
)
from node.features.operations.enrollment.join import (
    JOIN_PATH,
    JoinFailed,
    fetch_ca,
    request_certificate,
    serve_join,
    signing_request,
)
from node.features.operations.enrollment.renewal import Renewal
from node.features.operations.enrollment.tokens import (
    JoinReply,
    JoinRequest,
    Token,
    TokenRequest,
    create_tokens,
    redeem,
)
from node.http import server as http_server
from node.http.server import HttpServer
from node.management.services import Services
from node.pki.ca import CertificateAuthority, generate_key
from node.pki.credentials import create_credentials, read_certificate
from node.pki.peer_tls import client_context, server_context
from tests.support.access import advance_wall_clock
from tests.support.management import api_client, managed_node
from tests.support.waiting import until

CLUSTER_ID = "c" * 32


@dataclass
class Cluster:
    services: Services
    renewal: Renewal
    server: HttpServer
    membership: Membership

    async def token(self, **fields: Any) -> Token:
        return Token.decode((await create_tokens.handler(self.services, TokenRequest(**fields))).tokens[0])


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    async with managed_node(tmp_path) as node:
        config = replace(node.services.config, cluster=ClusterConfig(id=CLUSTER_ID, members=("eu-1=eu:1",)))
        services = replace_fields(node.services, config=config)
        create_credentials(tmp_path, CLUSTER_ID, "eu-1")
        renewal = Renewal(config, services.read, AsyncMock(), services.proposer, services.keyring)
        await renewal.check()
        listener, join_app = socket.create_server(("127.0.0.1", 0)), partial(serve_join, services)
        first = Member("eu-1", "1", "eu", "127.0.0.1:1", f"127.0.0.1:{listener.getsockname()[1]}", voter=True)
        tls = server_context(config)
        server = HttpServer(AsyncMock(), LimitsConfig(), tls=tls, verify_peer=bool, anonymous_app=join_app)
        await server.start(listener)
        result = Cluster(services, renewal, server, Membership(CLUSTER_ID, 1, (first,)))
        monkeypatch.setattr(tokens, "get_membership", lambda _: result.membership)
        yield result
        await server.drain(0)


def request_for(token: Token, name: str = "us-1", address: str = "us:5200") -> JoinRequest:
    return JoinRequest(
        secret=token.secret, name=name, region="us", address=address, csr=signing_request(generate_key())
    )


def not_before(reply: JoinReply) -> float:
    return x509.load_pem_x509_certificate(reply.certificate).not_valid_before_utc.timestamp()


async def test_token_works_for_one_key_until_its_member_is_removed(cluster: Cluster) -> None:
    token = await cluster.token(role="learner")
    request, ca = request_for(token), await asyncio.to_thread(fetch_ca, token)
    for _ in range(2):  # The first reply may have been lost.
        reply = await asyncio.to_thread(request_certificate, token, ca, request)
        certificate = x509.load_pem_x509_certificate(reply.certificate)
        certificate.verify_directly_issued_by(ca)
        assert (certificate.public_key(), reply.role) == (x509.load_pem_x509_csr(request.csr).public_key(), "learner")
    with pytest.raises(JoinFailed, match="has been used by us-1"):
        await asyncio.to_thread(request_certificate, token, ca, request_for(token))
    with pytest.raises(InvalidRequest, match="is for the member us-1"):
        await redeem(cluster.services, replace(request, name="us-2"))
    cluster.membership = cluster.membership.without("us-1", revoke_ms=clock.wall_ms())
    with pytest.raises(Conflict, match="has been used"):
        await redeem(cluster.services, request)
    again = await redeem(cluster.services, request_for(await cluster.token()))
    assert [cluster.membership.is_revoked("us-1", not_before(each)) for each in (reply, again)] == [True, False]


async def test_state_has_neither_the_secret_nor_the_ca_key(cluster: Cluster) -> None:
    secret = (await cluster.token()).secret
    stored = await cluster.services.read(
        lambda txn: [list_resources(txn, each) for each in (tokens.KIND, "ClusterAuthority")]
    )
    assert all(stored)
    for forbidden in (secret.hex(), msgspec.json.encode(secret).decode().strip('"'), "PRIVATE KEY"):
        assert forbidden not in repr(stored)


async def test_token_without_a_role_is_checked_for_the_role_that_the_node_would_get(cluster: Cluster) -> None:
    two_voters = cluster.membership.with_member(Member("sa-1", "2", "sa", "sa:1", "sa:2", voter=True))
    cluster.membership = two_voters.with_bootstrap_list("eu-1", ["eu-1", "ap-1"])
    with pytest.raises(Conflict, match="does not list sa-1, us-1"):
        await redeem(cluster.services, request_for(await cluster.token()))
    await redeem(cluster.services, request_for(await cluster.token(role="learner")))


async def test_join_is_refused_until_the_bootstrap_node_lists_enough_members(cluster: Cluster) -> None:
    token = await cluster.token()
    cluster.membership = cluster.membership.with_bootstrap_list("eu-1", ["eu-1"])
    with pytest.raises(Conflict, match="does not list us-1"):
        await redeem(cluster.services, request_for(token))

    cluster.membership = cluster.membership.with_bootstrap_list("eu-1", [])
    assert await redeem(cluster.services, request_for(token))


@pytest.mark.parametrize("shared", ["token", "name"])
async def test_only_one_of_several_racing_nodes_gets_a_token_or_a_name(cluster: Cluster, shared: str) -> None:
    token = await cluster.token()
    requests = [
        request_for(token, f"us-{n}") if shared == "token" else request_for(await cluster.token()) for n in range(4)
    ]
    results = await asyncio.gather(*(redeem(cluster.services, each) for each in requests), return_exceptions=True)
    assert sorted(type(each).__name__ for each in results) == ["Conflict"] * 3 + ["JoinReply"]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"secret": b"guess"}, "unknown or has expired"),
        ({"name": "eu-1"}, "already a member"),
        ({"name": "a..b"}, "not a valid member name"),
        ({"address": "127.0.0.1:1"}, "same name or address"),
        ({"address": "nowhere"}, "invalid address"),
        ({"csr": b"garbage"}, "certificate signing request"),
    ],
)
async def test_refused_request_does_not_use_the_token(cluster: Cluster, fields: dict[str, Any], message: str) -> None:
    token = await cluster.token()
    with pytest.raises(ManagementError, match=message):
        await redeem(cluster.services, replace(request_for(token), **fields))
    await redeem(cluster.services, request_for(token))


async def test_expired_token_is_refused_and_then_deleted(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    token, later = await cluster.token(ttl_seconds=60), clock.wall_ms() + 61_000
    monkeypatch.setattr(clock, "wall_ms", lambda: later)
    with pytest.raises(InvalidRequest, match="has expired"):
        await redeem(cluster.services, request_for(token))
    await cluster.token()
    assert len(await cluster.services.read(lambda txn: list_resources(txn, tokens.KIND))) == 1


async def test_token_stops_working_when_the_ca_is_replaced(cluster: Cluster) -> None:
    token, services = await cluster.token(), cluster.services
    new = await StoredCa.encrypt(CertificateAuthority.create(CLUSTER_ID), services.keyring)
    await store_authority(services.proposer, Authority(new))
    with pytest.raises(InvalidRequest, match="for an earlier CA"):
        await redeem(services, request_for(token))


async def test_secret_is_not_sent_to_a_server_without_a_certificate_from_the_pinned_ca(cluster: Cluster) -> None:
    token = await cluster.token()
    with pytest.raises(JoinFailed, match="its CA is not the one in the token"):
        await asyncio.to_thread(fetch_ca, replace(token, pin=bytes(32)))
    other = CertificateAuthority.create(CLUSTER_ID).certificate
    with pytest.raises(JoinFailed, match="certificate verify failed"):
        await asyncio.to_thread(request_certificate, token, other, request_for(token))
    await redeem(cluster.services, request_for(token))


@pytest.mark.parametrize("text", ["", "TOKEN", "meridian1_é", Token(bytes(16), bytes(32), {"a": "a:1"}).encode()[:-3]])
def test_garbage_is_not_a_token(text: str) -> None:
    with pytest.raises(ValueError, match="not a complete join token"):
        Token.decode(text)


async def test_node_of_an_older_build_gets_no_certificate(cluster: Cluster) -> None:
    body = msgspec.json.encode(request_for(await cluster.token()))
    async with api_client(partial(serve_join, cluster.services)) as client:
        assert (await client.post("http://peer/meridian/join/v1/certificate", content=body)).status_code == 404


async def test_client_without_a_certificate_reaches_only_the_join_requests(cluster: Cluster) -> None:
    async with api_client(partial(serve_join, cluster.services)) as client:
        for path, body, status in ((JOIN_PATH, b"{", 400), (JOIN_PATH, bytes(5000), 413), ("/v2/", b"", 404)):
            assert (await client.post(f"http://peer{path}", content=body)).status_code == status
    url = f"https://{cluster.membership.members[0].peer_address}/meridian/peer/v1/keys/fetch"
    async with httpx.AsyncClient(verify=False, trust_env=False) as client:  # noqa: S501
        assert (await client.post(url, json={})).status_code == 404


async def test_connections_without_a_certificate_are_few_and_short(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls, address = client_context(cluster.services.config)(), cluster.server.address
    assert address
    tls.check_hostname = False
    anonymous = httpx.create_ssl_context(verify=False)
    monkeypatch.setattr(http_server, "MAX_ANONYMOUS_CONNECTIONS_PER_CLIENT", 1)
    streams = [await asyncio.open_connection(*address, ssl=each) for each in (tls, anonymous, anonymous)]
    await until(lambda: any(reader.at_eof() or reader.exception() for reader, _ in streams))
    assert len(cluster.server.connections) == 2
    monkeypatch.setattr(http_server, "ANONYMOUS_SECONDS", 0)
    await until(lambda: [bool(each.certificate) for each in cluster.server.connections] == [True])
    for _, writer in streams:
        writer.transport.abort()


async def test_renewal_keeps_the_start_of_validity_and_needs_a_current_state(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    services, renewal = cluster.services, cluster.renewal
    before, later = read_certificate(services.config), clock.wall_ms() + 86_400_000
    monkeypatch.setattr(clock, "wall_ms", lambda: later)
    new = await StoredCa.encrypt(CertificateAuthority.create(CLUSTER_ID), services.keyring)
    await store_authority(services.proposer, Authority(new, previous=(await require_authority(services)).signer))
    with pytest.raises(LogUnavailable):
        await replace_fields(renewal, metadata=AsyncMock(sync=AsyncMock(side_effect=LogUnavailable("none")))).check()
    assert read_certificate(services.config) == before
    await renewal.check()
    after = read_certificate(services.config)
    assert (after.trusted, after.issuer) == ([before.issuer, new.certificate], new.certificate)
    assert after.chain[0].not_valid_before_utc == before.chain[0].not_valid_before_utc


def test_rotation_waits_for_the_successor_of_a_replaced_member() -> None:
    both = Membership("id", 1, (Member("eu", "1", voter=True), Member("us", "2", voter=True)))
    replacing = both.without("us", replaced=True)
    assert is_replacing_a_member(replacing, 5000)
    assert not is_replacing_a_member(replacing, 600_000)
    rejoined = replacing.with_member(Member("us", "3"))
    assert not any(is_replacing_a_member(each, 5000) for each in (both, rejoined, rejoined.without("us"), None))


async def test_fast_clock_leaves_no_long_lived_token_and_no_unusable_certificate(cluster: Cluster) -> None:
    config = cluster.services.config
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, 100 * 86400)
        create_credentials(config.data, CLUSTER_ID, "eu-1")
        await cluster.renewal.check()
        token = await cluster.token()
    await cluster.renewal.check()
    assert not read_certificate(config).problem("eu-1", CLUSTER_ID)
    with pytest.raises(InvalidRequest, match="has expired"):
        await redeem(cluster.services, request_for(token))
