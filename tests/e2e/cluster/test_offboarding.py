"""One person creates every kind of credential and is removed. Each credential is then tried in every region."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, get_args, get_type_hints

import httpx
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from chaos.harness.access import RBAC, apply, binding, call, create_user
from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from node.access import IDENTITY_TOKEN
from node.api.oci.token import _GRANT_FIELDS
from node.auth.credentials import Credential
from node.features.loaded import KINDS, OPERATIONS
from node.features.operations.enrollment.new_node import request_certificate, signing_request
from node.features.operations.enrollment.protocol import EnrollmentFailed, JoinRequest, Token
from tests.support.access import Credentials, Sender, headers_of
from tests.support.cli import meridian
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer, running_issuer
from tests.support.management import document
from tests.support.nodes import running_cluster
from tests.support.oci_client import retry_on_503

pytestmark = pytest.mark.timeout(300)

REGIONS = ("eu", "us", "ap")
ISSUER = "https://ci.example"
REFUSED, PUSHES, MANAGES = "refused", "pushes", "manages"


def test_no_kind_of_credential_is_left_out() -> None:
    """If this fails, make the new kind in `Person`, and then add it here."""
    secret_names = {"secret", "tokens", "token", "password", "key"}
    with_secrets = {
        operation.name
        for operation in OPERATIONS
        if operation.method != "GET"
        for struct in (operation.request_type, operation.response_type)
        if secret_names & {field.name for field in msgspec.structs.fields(struct)}
    }
    # The tokens of `replace_member` are those of `create_tokens`. The keys of the others belong to the cluster.
    made_by_person = {"set_password", "create_personal_token", "create_robot_key", "create_tokens"}
    assert with_secrets == made_by_person | {"replace_member", "create_checkpoint"}

    assert {kind.name for kind in KINDS if kind.is_account} == {"User", "Robot", "WorkloadIdentity"}
    assert set(get_args(get_type_hints(Credential)["type"])) == {"password", "key", "external"}
    # Both flows of OIDC end in the credential "external" of an ExternalUser, as a login with LDAP does.
    oidc_grants = {"authorization_code", "urn:ietf:params:oauth:grant-type:device_code"}
    assert _GRANT_FIELDS.keys() == {"password", "refresh_token"} | oidc_grants


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    settings = {region: {**RBAC, "outbound.allowed_networks": ["127.0.0.1"]} for region in REGIONS}
    with running_cluster(tmp_path_factory.mktemp("offboarding"), *REGIONS, gateways=1, settings=settings) as running:
        running.store_ca()
        yield running


def send(node: NodeProcess, sender: Sender, method: str, path: str, **options: Any) -> httpx.Response:
    with node.client() as client:
        return retry_on_503(lambda: client.request(method, path, headers=headers_of(sender), **options))


def post(node: NodeProcess, sender: Sender, path: str, **fields: Any) -> Any:
    response = send(node, sender, "POST", f"/api/v1{path}", json=fields)
    assert response.is_success, response.text
    return response.json()


def with_tokens(node: NodeProcess, name: str, credentials: Credentials) -> dict[str, Sender]:
    """Return some credentials, and the access token and the refresh token that they get."""
    query = {"scope": "registry:api:*", "offline_token": "true"}
    issued = send(node, credentials, "GET", "/token", params=query).raise_for_status().json()
    return {
        name: credentials,
        f"access token of {name}": {"authorization": f"Bearer {issued['token']}"},
        f"refresh token of {name}": (IDENTITY_TOKEN, issued["refresh_token"]),
    }


def log_in_at_provider(node: NodeProcess, issuer: FakeIssuer) -> Credentials:
    """Log in as an administrator from an OIDC provider, and return the session's refresh token as a password."""
    provider = document("OidcProvider", "corp", {"issuer": issuer.url, "client_id": CLIENT_ID})
    apply(node, provider, binding("sso", "group:corp/devs", "admin"))

    verifier = "v" * 43
    challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")
    common = {"provider": "corp", "redirect_uri": "http://127.0.0.1/callback"}
    url = post(node, None, "/auth/authorizations", code_challenge=challenge, state="s", **common)["url"]
    form = {"grant_type": "authorization_code", "code": issuer.sign_in(url), "code_verifier": verifier, **common}
    return "corp/alice", send(node, None, "POST", "/token", data=form).raise_for_status().json()["refresh_token"]


class Person:
    """An administrator's own credentials, join token and programs. The programs maintain the project `project`."""

    def __init__(self, node: NodeProcess, project: str, login: Credentials, job_token: str) -> None:
        self.project = project
        personal = post(node, login, "/tokens", name="laptop")
        personal_token = (personal["username"], personal["secret"])
        self.own = with_tokens(node, "login", login) | with_tokens(node, "personal token", personal_token)
        self.join_token = Token.decode(post(node, login, "/cluster/tokens")["tokens"][0])

        identity = {"issuer": ISSUER, "audience": CLIENT_ID, "claims": {"sub": ["id-1"]}}
        resources = [
            document("WorkloadIdentity", "job", identity),
            binding("job", f"workload:{project}/job", "maintainer", f"{project}/**"),
        ]
        for robot in ("first", "second", "third"):
            resources += [
                document("Robot", robot),
                binding(robot, f"robot:{project}/{robot}", "maintainer", f"{project}/**"),
            ]
        post(node, login, "/projects", name=project)
        post(node, login, "/apply", resources=resources, project=project)

        def new_key(creator: Credentials, robot: str) -> Credentials:
            key = post(node, creator, f"/robots/{robot}/keys", project=project)
            return key["username"], key["secret"]

        first_key = new_key(login, "first")
        self.programs = with_tokens(node, "robot key", first_key)
        self.programs |= with_tokens(node, "key made with a key", new_key(first_key, "second"))
        self.programs |= with_tokens(node, "key made with a token", new_key(personal_token, "third"))
        self.programs |= with_tokens(node, "CI identity", (f"workload+{project}/job", job_token))

    def abilities(self, cluster: ProcessCluster, senders: dict[str, Sender]) -> dict[str, set[str]]:
        """Return what each of the senders can do, over all regions."""
        return {
            name: {self._ability(cluster[region], sender) for region in REGIONS} for name, sender in senders.items()
        }

    def _ability(self, node: NodeProcess, sender: Sender) -> str:
        request = {"resources": [document("TagRule", "rule", {"deny": ["latest"]})], "project": self.project}
        changes = send(node, sender, "POST", "/api/v1/apply", json=request).status_code
        pushes = send(node, sender, "POST", f"/v2/{self.project}/app/blobs/uploads/").status_code
        return {(200, 202): MANAGES, (403, 202): PUSHES, (401, 401): REFUSED}[changes, pushes]

    def join_refusals(self) -> list[str]:
        """Ask each region to admit a node under a name that is taken, which does not use up the token."""
        csr = signing_request(ec.generate_private_key(ec.SECP256R1()))
        request = msgspec.json.encode(JoinRequest("eu", "eu", "127.0.0.1:1/2", csr, "rbac"))
        refusals = []
        for address in self.join_token.contacts:
            with pytest.raises(EnrollmentFailed) as refusal:
                asyncio.run(request_certificate(address, self.join_token, request))
            refusals.append(str(refusal.value).partition(":")[0])
        return refusals


@pytest.mark.parametrize("removal", ["delete", "disable", "reset", "delete-external"])
def test_the_credentials_of_a_removed_person(cluster: ProcessCluster, removal: str) -> None:
    node = cluster["eu"]
    with running_issuer() as issuer:
        keys = json.dumps({"keys": [issuer.key.as_dict(private=False)]})
        apply(node, document("WorkloadIdentity", "platform", {"issuer": ISSUER, "jwks": keys}))
        login = (
            log_in_at_provider(node, issuer) if removal == "delete-external" else create_user(node, removal, "admin")
        )
        person = Person(node, removal, login, issuer.token(iss=ISSUER))

        def remove(**options: bool) -> Any:
            if removal == "reset":
                return call(
                    cluster["us"], "PUT", "/users/reset/password", password="another long passphrase", **options
                )
            if removal == "disable":
                return call(cluster["us"], "PUT", "/users", user=login[0], disabled=True, **options)
            return call(cluster["us"], "DELETE", "/users", user=login[0], **options)

        everything = person.own | person.programs
        assert person.abilities(cluster, everything) == {name: {MANAGES} for name in everything}
        assert person.join_refusals() == ["eu is already a member"] * 3

        listed = {key["principal"] for key in remove()["keys"]}
        assert listed == {
            f"workload:{removal}/job",
            *(f"robot:{removal}/{name}" for name in ("first", "second", "third")),
        }
        assert person.abilities(cluster, person.own) == {name: {REFUSED} for name in person.own}
        assert person.join_refusals() == ["the token is unknown, revoked or expired"] * 3
        remaining = MANAGES if removal == "reset" else PUSHES  # A person whose password is reset has not left.
        for name, abilities in person.abilities(cluster, person.programs).items():
            is_revoked = removal != "reset" and "CI identity" not in name
            has_lost_its_token = name.endswith("key made with a token")  # Every removal ends personal tokens.
            assert abilities == {REFUSED if is_revoked or has_lost_its_token else remaining}, name

        assert {key["state"] for key in remove(revoke_keys=True)["keys"]} == {"revoked"}
        assert person.abilities(cluster, everything) == {name: {REFUSED} for name in everything}


def test_doctor_names_the_limited_keys_and_those_in_use_that_expire(cluster: ProcessCluster, tmp_path: Path) -> None:
    node = cluster["eu"]
    expires = (datetime.now(UTC) + timedelta(days=3)).isoformat()
    apply(node, document("Robot", "limited"), document("Robot", "expiring", {"expires": expires}))
    post(node, create_user(node, "leaver", "admin"), "/robots/limited/keys")
    call(node, "DELETE", "/users", user="leaver", keep_keys=True)
    key = call(node, "POST", "/robots/expiring/keys")
    send(cluster["ap"], (key["username"], key["secret"]), "GET", "/v2/").raise_for_status()

    report = meridian("doctor", "--server", f"unix://{node.api_socket}", cwd=tmp_path).stdout
    assert "robot:limited can only list, pull and push, because it comes from user:leaver" in report
    assert "robot:expiring is in use, and expires at" in report
