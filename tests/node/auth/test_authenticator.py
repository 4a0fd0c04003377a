"""Authentication when the state cannot be confirmed or is too old a version, and the secrecy of credentials."""

from __future__ import annotations

import logging
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn

import httpx
import pytest

from chaos.harness.access import binding
from chaos.harness.images import digest_of
from node.auth import signing_keys
from node.auth.credentials import new_password
from node.errors import StateUnconfirmed
from tests.support.access import SecuredNode, headers_of, secured_node


async def test_an_unconfirmed_state_admits_only_pulls_of_public_blobs(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> NoReturn:
        raise StateUnconfirmed("no leader")

    for name in ("public", "private"):
        await secured.admin.node.push_image(name, "v1")
    robot, layer = await secured.robot("ci", "admin"), digest_of(b"layer ")
    await secured.admin.apply(binding("public", "anonymous", "maintainer", "public"))
    token = await secured.bearer(robot, "registry:api:*")
    assert await secured.pull("private", token) == await secured.pull("private", robot) == 200
    lost = SimpleNamespace(read=refuse, try_fast_read=lambda _: None)
    monkeypatch.setattr(secured.services.authenticator, "_consistency", lost)
    async with secured.real_server() as server:
        for sender in (None, robot, token):
            assert (await server.send(f"/v2/public/blobs/{layer}", sender)).status_code == 200
            strict = {**headers_of(sender), "meridian-consistency": "linearizable"}
            assert (await server.send(f"/v2/public/blobs/{layer}", strict)).status_code == 503
            assert (await server.send(f"/v2/public/blobs/{layer}", sender, "DELETE")).status_code == 503
            for path in (f"/v2/private/blobs/{layer}", "/v2/private/manifests/v1", "/api/v1/resources"):
                assert (await server.send(path, sender)).status_code == 503, path
        assert (await server.send("/token", robot)).status_code == 503


async def use_secrets(node: SecuredNode) -> tuple[list[str], list[httpx.Response]]:
    """Create each kind of secret and use it, rightly and wrongly. Return the secrets and the later responses."""
    alice, robot = await node.user("alice", "admin"), await node.robot("ci", "reader")
    session, refresh_token = await node.log_in(alice)
    personal = (await node.call(session, "POST", "/tokens", name="laptop")).json()["secret"]
    (key,) = (await node.services.read(signing_keys.read_keys)).values()
    pem = await node.services.keyring.decrypt(key.private, signing_keys.PURPOSE)
    secrets = [alice[1], robot[1], personal, refresh_token, session["authorization"][7:], "mistyped-password"]
    provider = {"issuer": "https://idp.example", "client_id": "meridian", "client_secret": "the-client-secret"}
    responses = [
        await node.call(session, "PUT", "/resources/OidcProvider/corp", spec=provider),
        await node.call(session, "PUT", "/users/alice/password", password="too-short"),
        await node.call(session, "PUT", "/users/absent/password", password=alice[1]),
    ]
    for secret in secrets:
        for sender in (("alice", secret), ("robot+ci", secret), (secret, "x"), {"authorization": f"Bearer {secret}"}):
            responses.append(await node.client.get("/v2/a/tags/list", headers=headers_of(sender)))
            responses.append(await node.call(sender, "GET", "/auth/identity"))
        responses.append(await node.refresh(f"{secret}x"))
    paths = ("/resources", "/events", "/users", "/tokens", "/robots/ci/keys", "/audit/chain")
    responses += [(await node.call(session, "GET", path)).raise_for_status() for path in paths]
    adopted = [{**resource, "owner": "git"} for resource in await node.admin.items("/resources")]
    responses.append((await node.call(session, "POST", "/apply", resources=adopted, dry_run=True)).raise_for_status())
    parts = [each[-40:] for each in secrets] + [headers_of(alice)["authorization"][6:]]
    return [*parts, "too-short", "the-client-secret", pem.splitlines()[2]], responses


async def test_passwords_are_hashed_with_argon2id() -> None:
    assert (await new_password("a password", "user:admin")).hash.startswith("$argon2id$v=19$m=19456,t=2,p=1$")


@pytest.mark.usefixtures("cheap_passwords")
async def test_no_secret_is_logged_stored_or_returned(data_dir: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with secured_node(data_dir) as node:
        secrets, responses = await use_secrets(node)
        stored = b"".join(path.read_bytes() for name in ("wal", "state") for path in files_in(data_dir / name))
        accounts = (await node.services.read(node.services.access.load)).accounts.values()
    hashes = [each.hash for account in accounts for each in account.credentials.values()]
    assert all(each.encode() in stored for each in hashes)
    outputs = {
        "responses": repr([(each.headers, each.text) for each in responses]),
        "logs": repr([vars(record) for record in caplog.records]) + repr(node.admin.node.recorder.finished),
        "audit records": repr(node.audited),
    }
    for name, text in outputs.items():
        assert not [each for each in (*secrets, *hashes, "_credentials") if each in text], name
    assert not [each for each in secrets if each.encode() in stored]


def files_in(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]
