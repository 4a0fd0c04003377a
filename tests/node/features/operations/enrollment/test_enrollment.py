"""Join tokens and certificate renewal, on one in-process node that is presented as the only member of a cluster."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import nullcontext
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

from chaos.harness.ports import free_addresses
from consensus.errors import LogUnavailable
from consensus.model.members import Member, Membership
from consensus.state.read.resources import list_resources
from consensus.system import clock
from node.access import SystemCaller
from node.auth.join_tokens import JOIN_TOKENS
from node.config.addresses import split_address
from node.config.contacts import with_contacts
from node.config.schema import (
    AuthConfig,
    ClusterConfig,
    Config,
    LimitsConfig,
    ListenConfig,
    NodeConfig,
    SupervisorConfig,
)
from node.errors import Conflict, InvalidRequest, ManagementError
from node.features.identity.access.offboarding import UserDeletion, delete_user
from node.features.operations.enrollment import join, tokens
from node.features.operations.enrollment.authority import (
    Authority,
    StoredCa,
    is_replacing_a_member,
    removal_proofs,
    require_authority,
    store_authority,
)
from node.features.operations.enrollment.data_directory import joins_drained
from node.features.operations.enrollment.join import redeem, serve_join
from node.features.operations.enrollment.new_node import NewNode, asgi_app, request_certificate, signing_request
from node.features.operations.enrollment.protocol import (
    JOIN_PATH,
    EnrollmentFailed,
    JoinReply,
    JoinRequest,
    Proven,
    Token,
    connect,
)
from node.features.operations.enrollment.removal_proof import is_removal_proven
from node.features.operations.enrollment.renewal import Renewal
from node.features.operations.enrollment.tokens import TokenRequest, create_tokens
from node.features.operations.members.removal import revoke_access
from node.http import server as http_server
from node.http.request import Request
from node.http.response import Response, json_response
from node.http.server import HttpServer
from node.management.services import Services
from node.metadata.drains import stored_drains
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

    async def redeem(self, token: Token, request: JoinRequest | None = None) -> JoinReply:
        """Redeem a token for a node that counts as reachable."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(join, "_dial_back", AsyncMock())
            return await redeem(self.services, token.id, request or request_for())


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    async with managed_node(tmp_path) as node:
        config = replace(node.services.config, cluster=ClusterConfig(id=CLUSTER_ID, members=("eu-1=eu:1",)))
        services = replace_fields(node.services, config=config)
        create_credentials(tmp_path, CertificateAuthority.create(CLUSTER_ID), "eu-1")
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


def request_for(name: str = "us-1") -> JoinRequest:
    return JoinRequest(name=name, region="us", address="us:5200", csr=signing_request(generate_key()), auth_mode="none")


def node_config(directory: Path, *join_addresses: str) -> Config:
    raft, peer_api = free_addresses(2)
    return Config(
        node=NodeConfig(name="us-1", region="us", data_dir=str(directory)),
        listen=ListenConfig(raft=raft, peer_api=peer_api),
        auth=AuthConfig(mode="none"),
        cluster=ClusterConfig(address=f"{raft}/{peer_api.rpartition(':')[2]}", join=join_addresses),
        supervisor=SupervisorConfig(create_wait_seconds=0),
    )


def not_before(reply: JoinReply) -> float:
    return x509.load_pem_x509_certificate(reply.certificate).not_valid_before_utc.timestamp()


@pytest.mark.parametrize("port", ["raft", "peer_api"])
async def test_node_joins_only_once_both_of_its_ports_are_reachable(
    cluster: Cluster, tmp_path: Path, port: str
) -> None:
    token = await cluster.token(role="learner")
    config = node_config(tmp_path / "us")
    unreachable = NewNode(replace(config, listen=replace(config.listen, **{port: "127.0.0.1:0"})), nullcontext)
    async with unreachable.listen():
        with pytest.raises(
            EnrollmentFailed, match=f"cannot reach .* at {getattr(config.listen, port)}: connection ref"
        ):
            await unreachable.join(token)

    config = node_config(tmp_path / "other-key")
    node = NewNode(config, nullcontext)
    async with node.listen():
        await node.join(token)
    joined = with_contacts(config)
    assert (joined.cluster.role, list(joined.cluster.addresses)) == ("learner", ["eu-1", "us-1"])
    assert not read_certificate(joined).problem("us-1", CLUSTER_ID)


async def test_server_in_the_middle_gets_no_secret_and_can_use_no_proof(cluster: Cluster, tmp_path: Path) -> None:
    token = await cluster.token()
    received = []

    async def relay_and_reflect(request: Request) -> Response:
        body = b"".join([chunk async for chunk in request.chunks()])
        async with connect(cluster.membership.members[0].peer_address) as connection:
            received.extend([body, *await connection.send("POST", JOIN_PATH, body)])
        return json_response(msgspec.json.decode(body, type=Proven))

    config = node_config(tmp_path / "middle")
    create_credentials(config.data, CertificateAuthority.create(), "middle")
    server = HttpServer(asgi_app(relay_and_reflect), LimitsConfig(), tls=server_context(config))
    await server.start(socket.create_server(split_address(config.listen.peer_api)))
    with pytest.raises(EnrollmentFailed, match="has not proven that it knows the token"):
        await request_certificate(config.listen.peer_api, token, msgspec.json.encode(request_for()))
    await server.drain(0)

    body, status, refusal = received
    assert status == 400
    assert "the proof of the token is wrong" in str(refusal)
    assert token.secret.hex() not in str(body)
    assert msgspec.json.encode(token.secret).decode() not in str(body)


async def test_create_needs_every_other_node_to_be_waiting_without_data(cluster: Cluster, tmp_path: Path) -> None:
    other = node_config(tmp_path / "other")
    (other.data / "state").mkdir(parents=True)
    member_address = cluster.membership.members[0].peer_address
    node = NewNode(node_config(tmp_path / "new", member_address, other.listen.peer_api), nullcontext)
    async with NewNode(other, nullcontext).listen():
        with pytest.raises(EnrollmentFailed, match=r"is a member of a cluster; .* is waiting with data"):
            await node.create()


async def test_two_nodes_that_create_at_once_do_not_both_succeed(tmp_path: Path) -> None:
    configs = [node_config(tmp_path / name) for name in ("a", "b")]
    addresses = tuple(config.listen.peer_api for config in configs)
    first, second = (NewNode(replace(c, cluster=replace(c.cluster, join=addresses)), nullcontext) for c in configs)
    async with first.listen(), second.listen():
        results = await asyncio.gather(first.create(), second.create(), return_exceptions=True)
    assert "it is creating a cluster" in str(results)


async def test_token_works_for_one_key_until_its_member_is_removed(cluster: Cluster) -> None:
    token = await cluster.token(role="learner")
    request = request_for()
    for _ in range(2):  # The first reply may have been lost.
        reply = await cluster.redeem(token, request)
        certificate = x509.load_pem_x509_certificate(reply.certificate)
        assert (certificate.public_key(), reply.role) == (x509.load_pem_x509_csr(request.csr).public_key(), "learner")
    with pytest.raises(Conflict, match="has been used by us-1"):
        await cluster.redeem(token)
    with pytest.raises(InvalidRequest, match="is for the member us-1"):
        await cluster.redeem(token, replace(request, name="us-2"))
    cluster.membership = cluster.membership.without("us-1", revoke_ms=clock.wall_ms())
    with pytest.raises(Conflict, match="has been used"):
        await cluster.redeem(token, request)
    again = await cluster.redeem(await cluster.token())
    assert [cluster.membership.is_revoked("us-1", not_before(each)) for each in (reply, again)] == [True, False]


async def test_reusable_token_is_listed_and_revoked_with_the_person_who_created_it(cluster: Cluster) -> None:
    services = cluster.services
    request = TokenRequest(reusable=True)
    person = SystemCaller("")
    person.name = "user:ada"
    created = await create_tokens.handler(replace_fields(services, caller=person), request)
    token = Token.decode(created.tokens[0])
    for name in ("us-1", "us-2"):
        await cluster.redeem(token, request_for(name))

    result = await delete_user.handler(services, UserDeletion(user="ada"))
    assert result.join_tokens == (token.id[:12],)
    with pytest.raises(InvalidRequest, match="unknown, revoked or expired"):
        await cluster.redeem(token, request_for("us-3"))


async def test_removal_names_the_reusable_tokens(cluster: Cluster) -> None:
    token = await cluster.token(reusable=True)
    warnings = await revoke_access(cluster.services, "us-1")
    assert token.id[:12] in warnings[0]


async def test_removed_member_gets_a_proof_from_the_ca_that_it_trusts(cluster: Cluster, tmp_path: Path) -> None:
    services = cluster.services
    new = await StoredCa.encrypt(CertificateAuthority.create(CLUSTER_ID), services.keyring)
    rotating = replace(await require_authority(services), next=new)
    membership = cluster.membership.with_member(Member("us-1", "removed")).without("us-1")
    proofs = await removal_proofs(rotating, membership, services.keyring)
    await store_authority(services.proposer, replace(rotating, removal_proofs=proofs).advanced().advanced())

    addresses = [cluster.membership.members[0].peer_address]
    assert await is_removal_proven(services.config, "removed", addresses)
    assert not await is_removal_proven(services.config, "1", addresses)
    stranger = node_config(tmp_path / "stranger")
    create_credentials(stranger.data, CertificateAuthority.create(CLUSTER_ID), "us-1")
    assert not await is_removal_proven(stranger, "removed", addresses)


async def test_state_has_neither_the_secret_nor_the_ca_key(cluster: Cluster) -> None:
    secret = (await cluster.token()).secret
    stored = await cluster.services.read(
        lambda txn: [list_resources(txn, each) for each in (JOIN_TOKENS.name, "ClusterAuthority")]
    )
    assert all(stored)
    for forbidden in (secret.hex(), msgspec.json.encode(secret).decode().strip('"'), "PRIVATE KEY"):
        assert forbidden not in repr(stored)


@pytest.mark.parametrize("shared", ["token", "name"])
async def test_only_one_of_several_racing_nodes_gets_a_token_or_a_name(
    cluster: Cluster, shared: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join, "_dial_back", AsyncMock())
    token = await cluster.token(reusable=shared == "name")
    requests = [request_for(f"us-{n}" if shared == "token" else "us-1") for n in range(4)]
    redemptions = [redeem(cluster.services, token.id, request) for request in requests]
    results = await asyncio.gather(*redemptions, return_exceptions=True)
    assert sorted(type(each).__name__ for each in results) == ["Conflict"] * 3 + ["JoinReply"]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"auth_mode": "rbac"}, "set the same on us-1"),
        ({"cluster_id": "d" * 32}, "data of another cluster"),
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
        await cluster.redeem(token, replace(request_for(), **fields))
    await cluster.redeem(token)


async def test_expired_token_is_refused_and_then_deleted(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    token, later = await cluster.token(ttl_seconds=60), clock.wall_ms() + 61_000
    monkeypatch.setattr(clock, "wall_ms", lambda: later)
    with pytest.raises(InvalidRequest, match="or expired"):
        await cluster.redeem(token)
    await cluster.token()
    assert len(await cluster.services.read(lambda txn: list_resources(txn, JOIN_TOKENS.name))) == 1


async def test_only_a_reusable_token_outlives_the_ca(cluster: Cluster) -> None:
    reusable = await cluster.token(reusable=True)
    token, services = await cluster.token(), cluster.services
    new = await StoredCa.encrypt(CertificateAuthority.create(CLUSTER_ID), services.keyring)
    await store_authority(services.proposer, Authority(new))
    with pytest.raises(InvalidRequest, match="for an earlier CA"):
        await cluster.redeem(token)
    await cluster.redeem(reusable)


@pytest.mark.parametrize(
    "text", ["", "TOKEN", "0123456789abcdef01234567", "x" * 40, "meridian1_é", Token(bytes(16), ("a:1",)).encode()[:-3]]
)
def test_garbage_and_short_secrets_are_not_tokens(text: str) -> None:
    with pytest.raises(EnrollmentFailed, match="join token"):
        Token.decode(text)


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
        create_credentials(config.data, CertificateAuthority.create(CLUSTER_ID), "eu-1")
        await cluster.renewal.check()
        token = await cluster.token()
    await cluster.renewal.check()
    assert not read_certificate(config).problem("eu-1", CLUSTER_ID)
    with pytest.raises(InvalidRequest, match="or expired"):
        await cluster.redeem(token)


async def drained_regions(cluster: Cluster) -> list[str]:
    return list(await cluster.services.read(stored_drains))


async def test_only_a_region_without_clients_joins_drained(cluster: Cluster) -> None:
    token = await cluster.token(reusable=True)
    with pytest.raises(Conflict, match="would take the other members of region eu out of DNS"):
        await cluster.redeem(token, replace(request_for("eu-2"), region="eu", drained=True))
    await cluster.redeem(token, replace(request_for("ap-1"), region="ap", address="ap:5200"))
    assert await drained_regions(cluster) == []

    assert (await cluster.redeem(token, replace(request_for(), drained=True))).drained
    assert await drained_regions(cluster) == ["us"]


async def test_node_stays_out_until_a_member_confirms_the_drain(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def redeem_as_earlier_release(services: Services, token_id: str, request: JoinRequest) -> JoinReply:
        return await redeem(services, token_id, replace(request, drained=False))

    token = await cluster.token()
    config = node_config(tmp_path / "us")
    config.data.mkdir()
    node = NewNode(config, nullcontext)
    async with node.listen():
        with monkeypatch.context() as patch:
            patch.setattr(join, "redeem", redeem_as_earlier_release)
            with pytest.raises(EnrollmentFailed, match="cannot add a drained region"):
                await node.join(token, drained=True)
        assert not with_contacts(config).cluster.members
        await node.join(token)  # The node's own attempt keeps the choice.
    assert await drained_regions(cluster) == ["us"]
    assert not joins_drained(config)
