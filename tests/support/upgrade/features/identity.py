"""The identity features of release 0.10. Each function sets one up, and returns its check."""

from __future__ import annotations

import json

import httpx

from chaos.harness import oci
from chaos.harness.access import create_robot, create_user
from tests.support.cli import meridian
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.identity.slapd import password_of
from tests.support.oci_client import retry_on_503
from tests.support.upgrade.deployment import Check, Deployment, Stage, eventually

Form = dict[str, str]


def password_grant(username: str, password: str) -> Form:
    return {"grant_type": "password", "username": username, "password": password}


def request_token(client: httpx.Client, form: Form, scope: str = "repository:private/app:pull,push") -> httpx.Response:
    return retry_on_503(lambda: client.post("/token", data={**form, "scope": scope, "access_type": "offline"}))


def log_in(client: httpx.Client, form: Form) -> dict[str, str]:
    response = request_token(client, form)
    assert response.is_success, (form, response.text)
    return dict(response.json())


def actions_of(client: httpx.Client, session: dict[str, str]) -> set[str]:
    """Return the actions that a session's access token can perform in private/app."""
    headers = {"Authorization": f"Bearer {session['access_token']}"}
    pull = retry_on_503(lambda: client.get("/v2/private/app/manifests/v1", headers=headers))
    push = retry_on_503(lambda: oci.send(client, oci.post_blob("private/app", b"layer").with_headers(headers)))
    return {action for action, response in (("pull", pull), ("push", push)) if response.is_success}


def local_logins(deployment: Deployment) -> list[Form]:
    """Return the logins of a user, a personal access token and a robot. A deny rule keeps them from pushing."""
    user = create_user(deployment.writer, "bob", "writer", ["private/**"])
    robot = create_robot(deployment.writer, "ci", "writer", ["private/**"])
    deployment.apply("Role", "pusher", actions=["push"])
    deployment.apply("Group", "frozen", members=["user:bob", "robot:ci"])
    deployment.apply(
        "RoleBinding", "frozen", subjects=["group:frozen"], role="pusher", repositories=["**"], effect="deny"
    )

    with deployment.client(anonymous=True) as client:
        session = request_token(client, password_grant(*user), "registry:api:*").json()
        headers = {"Authorization": f"Bearer {session['access_token']}"}
        token = client.post("/api/v1/tokens", json={"name": "laptop"}, headers=headers).raise_for_status().json()
    return [password_grant(*user), password_grant(*robot), password_grant(token["username"], token["secret"])]


def provider_logins(deployment: Deployment) -> list[Form]:
    """Return the logins of readers from LDAP, OIDC and a CI platform."""
    issuer = deployment.stack.enter_context(running_issuer())
    deployment.apply("LdapProvider", "staff", **deployment.slapd.spec)
    deployment.apply("OidcProvider", "corp", issuer=issuer.url, client_id=CLIENT_ID, client_secret="client-secret")
    deployment.apply("WorkloadIdentity", "job", issuer=issuer.url, audience="registry", claims={"sub": ["job"]})
    subjects = ["group:staff/devs", "group:corp/devs", "workload:job"]
    deployment.apply("RoleBinding", "providers", subjects=subjects, role="reader", repositories=["private/**"])

    device_grant = {
        "grant_type": "urn:ietf:params:oauth:grant-type:device_code",
        "provider": "corp",
        "device_code": "device",
        "code_verifier": "v" * 43,
    }
    workload_grant = password_grant("workload+job", issuer.token(aud="registry", sub="job"))
    return [password_grant("alice", password_of("alice")), device_grant, workload_grant]


def access(deployment: Deployment) -> Check:
    deployment.push("private/app", "v1")
    logins = [*local_logins(deployment), *provider_logins(deployment)]
    limited = create_robot(deployment.writer, "limited", "reader")
    deployment.apply("RateLimit", "limited", subjects=["robot:limited"], requests_per_second=0.001, burst=2)
    revocable = {stage: create_robot(deployment.writer, f"revoked-{stage}", "reader") for stage in Stage}
    with deployment.client(anonymous=True) as first_client:
        old_sessions = [log_in(first_client, form) for form in logins]

    def check() -> None:
        revoked_login = password_grant(*revocable[deployment.stage])
        with deployment.client(anonymous=True) as client:
            new_sessions = [log_in(client, form) for form in logins]
            revoked_session = log_in(client, revoked_login)
        deployment.call("DELETE", f"/resources/Robot/revoked-{deployment.stage}")

        is_restored = deployment.stage is Stage.RESTORED  # The new cluster signs tokens with a new key.
        valid_sessions = new_sessions if is_restored else [*old_sessions, *new_sessions]
        invalid_sessions = [revoked_session, *old_sessions] if is_restored else [revoked_session]
        for client in deployment.clients(anonymous=True):
            for session in valid_sessions:
                assert actions_of(client, session) == {"pull"}
                if "refresh_token" in session:
                    refreshed = log_in(
                        client, {"grant_type": "refresh_token", "refresh_token": session["refresh_token"]}
                    )
                    assert actions_of(client, refreshed) == {"pull"}
            for session in invalid_sessions:
                assert not actions_of(client, session)

            assert request_token(client, revoked_login).status_code == 401
            assert client.get("/v2/private/app/manifests/v1").status_code == 401
            assert 429 in [client.get("/v2/private/app/tags/list", auth=limited).status_code for _ in range(3)]

    return check


def audit(deployment: Deployment) -> Check:
    image = deployment.push("audited/app", "v1")
    checkpoint = deployment.directory / "checkpoint.jsonl"
    checkpoint.write_text(json.dumps(deployment.call("POST", "/audit/checkpoints")) + "\n")

    def members_that_served(tag: str) -> set[str]:
        members: set[str] = set()
        cursor = ""
        while cursor is not None:
            page = deployment.call("GET", "/audit/records", repositories="audited/**", types="*.pulled", after=cursor)
            members |= {record["member"] for record in page["items"] if record.get("tag") == tag}
            cursor = page["next"]
        return members

    def check() -> None:
        deployment.push("audited/app", deployment.stage, image)
        deployment.assert_served("audited/app", deployment.stage, image)
        eventually(lambda: members_that_served(deployment.stage) == {"eu", "us", "ap"})
        if deployment.stage is not Stage.RESTORED:  # A backup has the changes, but not the members' audit files.
            eventually(lambda: members_that_served(Stage.BEFORE) == {"eu", "us", "ap"})
        result = meridian("audit", "verify", f"--checkpoint={checkpoint}", cwd=deployment.writer.directory)
        assert result.returncode == 0, result

    return check


def anomalies(deployment: Deployment) -> Check:
    deployment.apply("AnomalyPolicy", "default", learning_seconds=0)
    robots = {stage: create_robot(deployment.writer, f"denied-{stage}", "reader", ["none/**"]) for stage in Stage}

    def send_denied_requests(count: int) -> None:
        with deployment.client() as client:
            for number in range(count):
                assert client.get(f"/v2/hidden/app{number}/tags/list", auth=robots[deployment.stage]).is_error

    def is_reported() -> bool:
        send_denied_requests(5)  # A new leader counts only the denials that follow its first query of a member.
        reports = deployment.call("GET", "/anomalies")["items"]
        return f"denials/robot:denied-{deployment.stage}" in [report["resource"] for report in reports]

    def check() -> None:
        send_denied_requests(60)
        eventually(is_reported)

    return check


FEATURES = (anomalies, access, audit)
