"""The replacement of the keys that a removed member has, on one in-process node whose peers are unreachable."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from dataclasses import replace as replace_fields
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from consensus.model.members import Member, Membership
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.state.read.resources import list_resources
from consensus.system import clock
from node.auth import signing_keys
from node.cluster.client import ClusterClient
from node.config.schema import ClusterConfig
from node.errors import InvalidRequest, SecretUnavailable
from node.features.identity.access import signing
from node.features.operations.enrollment import authority, join, key_replacement, tokens
from node.features.operations.enrollment.new_node import signing_request
from node.features.operations.enrollment.protocol import JoinRequest, Token
from node.features.operations.enrollment.renewal import Renewal
from node.features.operations.members.diagnosis import check_exposed_keys
from node.features.operations.members.exposed_keys import ExposedKeys
from node.management.controllers import ControllerContext
from node.management.services import Services
from node.pki import ca
from node.pki.credentials import SUPPLIED_CA_FILE, create_credentials, store_file
from node.resources.keys import SECRET_KEYS, KeyFiles, Keyring
from node.schemas.api import ApiRequest
from replication.peers.directory import PeerError
from replication.peers.messages import PeerRequest, PeerResponse
from tests.support.access import SecuredNode, headers_of
from tests.support.gateway.controllers import controller_context, in_background
from tests.support.gateway.node import SIGNING_SEED
from tests.support.management import document
from tests.support.waiting import until

CLUSTER_ID = "c" * 32
MEMBERS = (Member("eu-1", "1", "eu", voter=True), Member("us-1", "2", "us"))


class DownPeers:
    """Members that refuse every connection. `called` has those to which a request was sent."""

    def __init__(self) -> None:
        self.called: set[str] = set()
        self.names: set[str] = set()

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        self.called.add(member)
        raise PeerError("connection refused")


@dataclass
class Cluster:
    node: SecuredNode
    services: Services
    context: ControllerContext
    peers: DownPeers
    membership: Membership

    async def record(self, membership: Membership) -> None:
        self.membership = membership
        write = ResourceWrite(MEMBERSHIP_KIND, "cluster", membership.encode())
        await self.services.proposer.propose(WriteResources((write,)))

    async def add_stopped(self, member: Member) -> None:
        self.peers.names.add(member.name)
        await self.record(self.membership.with_member(member))

    async def remove(self, name: str = "us-1") -> None:
        await self.record(self.membership.without(name, revoke_ms=clock.cluster_ms()))

    async def store_ca(self) -> None:
        services = self.services
        await Renewal(services.config, services.read, AsyncMock(), services.proposer, services.keyring).check()

    async def replace_keys(self) -> None:
        await key_replacement.replace_exposed_keys(self.context)

    async def finish_rotation(self) -> None:
        while (current := await authority.require_authority(self.services)).is_rotating:
            await authority.store_authority(self.services.proposer, current.advanced())

    async def exposed(self) -> ExposedKeys:
        return await key_replacement.get_exposed_keys.handler(self.services, ApiRequest())

    async def ca(self) -> authority.CaStatus:
        return await authority.get_ca.handler(self.services, ApiRequest())

    async def secret_keys(self) -> int:
        return len(await self.services.read(lambda txn: list_resources(txn, SECRET_KEYS.name)))

    async def token(self, *, reusable: bool = False) -> Token:
        created = await tokens.create_tokens.handler(self.services, tokens.TokenRequest(reusable=reusable))
        return Token.decode(created.tokens[0])

    async def join(self, token: Token, name: str) -> None:
        csr = signing_request(ca.generate_key())
        request = JoinRequest(name=name, region="us", address=f"{name}:5200", csr=csr, auth_mode="rbac")
        await join.redeem(self.services, token.id, request)


@pytest.fixture
async def cluster(secured: SecuredNode, data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A member that has not stored its CA yet."""
    monkeypatch.setattr(join, "_dial_back", AsyncMock())
    services = secured.admin.services
    config = replace(services.config, cluster=ClusterConfig(id=CLUSTER_ID, members=("eu-1=eu:1",)))
    peers = DownPeers()
    client = ClusterClient(services.this_member, peers.names, peers)
    keyring = Keyring(KeyFiles(config), services.read, services.proposer, client)
    member = {"config": config, "cluster": client, "keyring": keyring}
    context = replace_fields(controller_context(secured.admin), signing_seed=SIGNING_SEED, **member)

    result = Cluster(secured, replace_fields(services, **member), context, peers, Membership(CLUSTER_ID, 1, MEMBERS))
    await result.record(result.membership)
    create_credentials(data_dir, ca.CertificateAuthority.create(CLUSTER_ID), "eu-1")
    return result


async def log_in(node: SecuredNode, credentials: tuple[str, str]) -> dict[str, str]:
    query = {"scope": "registry:api:*", "offline_token": "true"}
    return dict((await node.client.get("/token", params=query, headers=headers_of(credentials))).json())


async def statuses(node: SecuredNode, session: dict[str, str]) -> tuple[int, int]:
    """Return the responses to a session's access token and to its refresh token."""
    access = await node.client.get("/v2/", headers={"authorization": f"Bearer {session['access_token']}"})
    form = {"grant_type": "refresh_token", "refresh_token": session["refresh_token"]}
    return access.status_code, (await node.client.post("/token", data=form)).status_code


def key_id_of(session: dict[str, str]) -> str:
    return str(json.loads(base64.urlsafe_b64decode(session["access_token"].partition(".")[0] + "=="))["kid"])


async def until_member_has_a_key(cluster: Cluster) -> None:
    async def has_key() -> bool:
        keys = await cluster.services.read(signing_keys.read_keys)
        return any(key.member and not key.retired_ms for key in keys.values())

    async with in_background(signing.publish_member_key(cluster.context)):
        await until(has_key)


async def test_removal_keeps_sessions_and_ends_trust_in_every_key_on_the_disk(cluster: Cluster) -> None:
    node = cluster.node
    await cluster.store_ca()
    alice = await node.user("alice")
    from_retired_shared_key = await log_in(node, alice)
    await node.admin.post("/auth/signing-keys")
    from_shared_key = await log_in(node, alice)
    await until_member_has_a_key(cluster)
    session = await log_in(node, alice)
    assert not (await cluster.services.read(signing_keys.read_keys))[key_id_of(session)].private

    await cluster.remove()
    await cluster.replace_keys()

    assert await statuses(node, session) == (200, 200)
    assert await statuses(node, from_shared_key) == await statuses(node, from_retired_shared_key) == (401, 401)
    assert await statuses(node, await log_in(node, alice)) == (200, 200)


async def test_member_never_publishes_a_revoked_key_again(cluster: Cluster) -> None:
    node = cluster.node
    alice = await node.user("alice")
    await until_member_has_a_key(cluster)
    revoked = await log_in(node, alice)

    await node.admin.post("/auth/signing-keys", revoke=True)
    await until_member_has_a_key(cluster)

    assert await statuses(node, revoked) == (401, 401)
    session = await log_in(node, alice)
    assert (await cluster.services.read(signing_keys.read_keys))[key_id_of(session)].member == "eu-1"


async def test_restarts_leave_a_bounded_number_of_keys(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signing_keys, "MAX_KEYS_PER_MEMBER", 2)
    keys: dict[str, signing_keys.SigningKey] = {}
    for seed in (b"first", b"second", b"third"):
        assert signing_keys.own_key_id(keys, "eu-1", seed) is None
        await cluster.services.proposer.propose(signing_keys.publication(keys, "eu-1", seed))
        keys = await cluster.services.read(signing_keys.read_keys)
        assert signing_keys.own_key_id(keys, "eu-1", seed)
    assert len(keys) == 2


async def test_each_removal_replaces_the_keys_once_without_waiting_for_a_stopped_member(cluster: Cluster) -> None:
    await cluster.store_ca()
    old_ca = (await cluster.ca()).fingerprint
    await cluster.replace_keys()
    assert (await cluster.secret_keys(), await cluster.exposed()) == (1, ExposedKeys())

    cluster.peers.names.add("us-1")  # The list of peers follows the log with a delay.
    await cluster.add_stopped(Member("ap-1", "3", "ap"))
    await cluster.remove()
    assert await cluster.exposed() == ExposedKeys(cluster_keys=True, ca=True)
    for _ in range(2):  # A new leader starts afresh.
        await cluster.replace_keys()
    assert (await cluster.secret_keys(), cluster.peers.called) == (2, {"ap-1"})

    await cluster.finish_rotation()
    await cluster.replace_keys()
    assert await cluster.exposed() == ExposedKeys()
    assert (await cluster.ca()).fingerprint != old_ca


async def test_new_secret_key_must_reach_a_quorum(cluster: Cluster) -> None:
    await cluster.store_ca()
    await cluster.add_stopped(Member("ap-1", "3", "ap", voter=True))
    await cluster.remove()
    with pytest.raises(SecretUnavailable, match="did not reach ap-1"):
        await cluster.replace_keys()
    assert (await cluster.exposed()).cluster_keys


async def test_removal_during_a_rotation_causes_another(cluster: Cluster) -> None:
    await cluster.store_ca()
    await cluster.record(cluster.membership.with_member(Member("ap-1", "3", "ap")))
    for name in ("us-1", "ap-1"):
        await cluster.remove(name)
        await cluster.replace_keys()
    await cluster.finish_rotation()
    await cluster.replace_keys()
    assert (await cluster.ca()).step == "trust"


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "from an earlier release"])
async def test_supplied_ca_is_kept_and_reported(
    cluster: Cluster, data_dir: Path, monkeypatch: pytest.MonkeyPatch, is_recorded: bool
) -> None:
    if is_recorded:
        store_file(data_dir, SUPPLIED_CA_FILE, b"")
    else:
        with monkeypatch.context() as patch:
            patch.setattr(ca, "_GENERATED_NAME", "Example Corp")
            create_credentials(data_dir, ca.CertificateAuthority.create(CLUSTER_ID), "eu-1")
    await cluster.store_ca()
    before = await cluster.ca()

    await cluster.remove()
    await cluster.replace_keys()
    assert await cluster.ca() == before
    (finding,) = check_exposed_keys(await cluster.exposed())
    assert (finding.severity, "cluster rotate-ca" in finding.fix) == ("warning", True)

    await authority.rotate_ca.handler(cluster.services, ApiRequest())
    await cluster.finish_rotation()
    assert await cluster.exposed() == ExposedKeys()


async def test_rotation_waits_for_an_edge_until_an_operator_requests_it(cluster: Cluster) -> None:
    await cluster.store_ca()
    await cluster.add_stopped(Member("branch", "3", "branch").with_role("edge"))
    await cluster.remove()
    await cluster.replace_keys()

    assert "branch" in (await cluster.ca()).waiting
    (finding,) = check_exposed_keys(await cluster.exposed())
    assert (finding.severity, finding.problem.endswith("waits for branch")) == ("warning", True)
    assert "branch" not in (await authority.rotate_ca.handler(cluster.services, ApiRequest())).waiting


async def test_nodes_join_during_and_after_the_rotation_but_not_with_an_exposed_token(cluster: Cluster) -> None:
    await cluster.store_ca()
    exposed = await cluster.token()
    await cluster.remove()
    used_later = await cluster.token()
    await cluster.replace_keys()

    with pytest.raises(InvalidRequest, match="unknown, revoked or expired"):
        await cluster.join(exposed, "us-2")
    await cluster.join(await cluster.token(), "us-3")
    assert (await cluster.ca()).waiting["us-3"] == "it is joining the cluster"
    await cluster.finish_rotation()
    await cluster.join(used_later, "us-4")


async def test_reusable_tokens_and_secrets_are_reported_until_they_are_changed(cluster: Cluster) -> None:
    async def apply_webhook(secret: str) -> None:
        await cluster.node.admin.apply(document("Webhook", "ci", {"url": "https://ci.example", "secret": secret}))

    await cluster.store_ca()
    token = await cluster.token(reusable=True)
    await apply_webhook("first secret")
    await cluster.remove()
    await cluster.replace_keys()
    await cluster.finish_rotation()
    await cluster.token(reusable=True)

    await apply_webhook("first secret")
    assert await cluster.exposed() == ExposedKeys(join_tokens=(token.id[:12],), secrets=("Webhook ci",))
    await apply_webhook("second secret")
    await tokens.delete_join_token.handler(cluster.services, tokens.TokenDeletion(token.id[:12]))
    assert await cluster.exposed() == ExposedKeys()


async def test_former_members_of_a_converted_cluster_cause_no_replacement(cluster: Cluster) -> None:
    await cluster.remove()
    await cluster.replace_keys()
    await cluster.store_ca()
    await cluster.replace_keys()
    assert (await cluster.secret_keys(), await cluster.exposed()) == (1, ExposedKeys())
