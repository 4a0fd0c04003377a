"""With authentication, the fast path responds, counts and audits exactly as the application does."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlencode

import httpx
import pytest
from joserfc import jwt
from joserfc.jwk import ECKey

from chaos.harness.access import binding
from consensus.model.names import RepositoryName
from consensus.system import clock
from node.auth import login, tokens
from node.auth.key_uses import KeyUses
from node.load.gateway import GatewayQueue
from node.load.pulls import PullQueue
from node.metadata.consistency import StandaloneConsistency
from node.telemetry.waits import WaitReason, waiters
from tests.support.access import (
    Credentials,
    RealServer,
    SecuredNode,
    Sender,
    advance_wall_clock,
    headers_of,
    secured_node,
    set_throttle_clock,
)
from tests.support.management import document
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

MANIFEST = "/v2/a/manifests/v1"
TAGS = "/v2/a/tags/list"
UPLOADS = "/v2/a/blobs/uploads/"
TOKEN = "/token?service=meridian&scope=repository%3Aa%3Apull"
DEFAULT_UPSTREAM = document("Upstream", "hub", {"url": "https://registry.invalid", "prefix": "hub", "default": True})


@dataclass
class Paths:
    """A node with the image a:v1, a signing key, and a robot that may pull."""

    node: SecuredNode
    server: RealServer
    robot: Credentials

    async def send(self, target: str, sender: Sender, method: str = "GET", form: bytes = b"") -> httpx.Response:
        """Send a request whose body arrives together with its head, as from a client that is written in Go."""
        url = self.server.client.base_url
        headers = {"host": "registry", "x-request-id": "one", "content-length": len(form), **headers_of(sender)}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        reader, writer = await asyncio.open_connection(url.host, url.port)
        writer.write(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode() + form)
        status_line, *header_lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        received = httpx.Headers([line.partition(": ")[::2] for line in header_lines])
        body = await reader.readexactly(0 if method == "HEAD" else int(received["content-length"]))
        writer.close()
        return httpx.Response(int(status_line.split()[1]), headers=received, content=body)

    async def compare(
        self, target: str, sender: Sender = None, method: str = "GET", form: bytes = b""
    ) -> tuple[int, bool]:
        """Assert that both paths have the same effects. Return the status, and whether the fast path responded."""
        expected = await self._effects(target, {**headers_of(sender), "meridian-explain": "0"}, method, form)
        before = self.server.app_requests
        assert await self._effects(target, sender, method, form) == expected
        return expected["status"], self.server.app_requests == before

    async def bearer(self, sender: Sender) -> dict[str, str]:
        """Get a token from the fast path."""
        before = self.server.app_requests
        token = (await self.send(TOKEN, sender)).json()["token"]
        assert self.server.app_requests == before
        return {"authorization": f"Bearer {token}"}

    async def _effects(self, target: str, sender: Sender, method: str, form: bytes) -> dict[str, Any]:
        records = self.node.admin.node.recorder.finished
        records.clear()
        self.node.audited.clear()
        response = await self.send(target, sender, method, form)
        await until(lambda: records)
        del response.headers["date"]

        body = response.json() if response.content else {}
        for name in {"token", "access_token", "refresh_token"}.intersection(body):
            body[name] = await self.claims_of(body[name])
        return {
            "status": response.status_code,
            "headers": dict(response.headers),
            "body": body,
            "records": [replace(record, seconds=0) for record in records],
            "audited": list(self.node.audited),
        }

    async def claims_of(self, token: str) -> object:
        """Verify a token with an independent library, and return its claims without the random session id."""
        if token == self.robot[1]:
            return token
        (key,) = (await self.node.services.read(self.node.services.access.load)).keys.values()
        claims = jwt.decode(token, ECKey.import_key(key.public), algorithms=["ES256"]).claims
        return claims | {"sid": bool(claims.get("sid"))}


async def prepare(node: SecuredNode, server: RealServer) -> Paths:
    await node.admin.node.push_image("a", "v1")
    robot = await node.robot("ci", "reader", "a")
    assert await node.pull("a", await node.bearer(robot, "repository:a:pull")) == 200
    return Paths(node, server, robot)


@pytest.fixture
async def paths(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Paths]:
    async with secured.real_server() as server:
        prepared = await prepare(secured, server)
        now_ms = clock.wall_ms()
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)  # Tokens contain the time.
        yield prepared


def password_form(username: str, password: str, **fields: str) -> bytes:
    grant = {"grant_type": "password", "username": username, "password": password, "scope": "repository:a:pull,push"}
    return urlencode(grant | fields).encode()


async def test_challenges(paths: Paths) -> None:
    blob = f"/v2/a/blobs/sha256:{'0' * 64}"
    for sender in (None, ("", ""), {"host": "not-a-host!"}):
        host = headers_of(sender).get("host", "registry")
        for target in ("/v2/", "/v2", MANIFEST, f"{MANIFEST}?ns={host}", "/v2/absent/manifests/v1", blob, TAGS):
            assert await paths.compare(target, sender) == (401, True), target
        assert await paths.compare(MANIFEST, sender, "HEAD") == (401, True)
        assert await paths.compare(blob, sender, "HEAD") == (401, True)
    assert await paths.compare(blob, await paths.bearer(paths.robot), "HEAD") == (404, False)

    anonymous_token = await paths.bearer(None)
    assert await paths.compare(MANIFEST, anonymous_token) == (401, True)
    assert await paths.compare("/v2/", anonymous_token) == (200, False)
    assert await paths.compare(MANIFEST, {"authorization": "Bearer junk"}) == (401, False)
    assert await paths.compare(MANIFEST, {"x-forwarded-host": "untrusted"}) == (401, False)
    assert await paths.compare("/v2/b/manifests/v1", await paths.bearer(paths.robot)) == (401, False)


@pytest.mark.parametrize("http", [{"trusted_proxies": ["127.0.0.1"]}, {"external_url": "https://public.example/"}])
async def test_challenge_names_the_public_url(data_dir: Path, http: dict[str, Any]) -> None:
    forwarded = {"x-forwarded-for": "192.0.2.7", "x-forwarded-proto": "https", "x-forwarded-host": "public.example"}
    async with secured_node(data_dir, http=http) as node, node.real_server() as server:
        paths = await prepare(node, server)
        assert await paths.compare(MANIFEST, forwarded) == (401, True)
        challenge = (await paths.send(MANIFEST, forwarded)).headers["www-authenticate"]
    assert 'realm="https://public.example/token"' in challenge


async def test_tokens(paths: Paths) -> None:
    await paths.node.admin.apply(binding("public", "anonymous", "reader", "open"))
    for sender in (None, paths.robot):
        for target in (
            "/token",
            TOKEN,
            f"{TOKEN}&offline_token=true",
            "/token?scope=repository:open:*+repository:INVALID:pull",
            "/token?scope=registry:catalog:*&scope=registry:api:*",
        ):
            assert await paths.compare(target, sender) == (200, True), target
    for form in (
        password_form(*paths.robot),
        password_form(*paths.robot, access_type="offline"),
        urlencode({"grant_type": "refresh_token", "refresh_token": paths.robot[1]}).encode(),
    ):
        assert await paths.compare("/token", None, "POST", form) == (200, True)


async def test_other_token_requests_are_left_to_the_application(paths: Paths) -> None:
    name, key = paths.robot
    distant = await paths.node.robot("distant", allowed_networks=["192.0.2.0/24"])
    for credentials in ((name, key[:-64] + "0" * 64), ("robot+other", key), ("", key), distant):
        assert await paths.compare(TOKEN, credentials) == (401, False)
        assert (await paths.compare("/token", None, "POST", password_form(*credentials)))[1] is False
    assert await paths.compare(TOKEN, await paths.node.user("alice")) == (200, False)
    assert await paths.compare(f"{TOKEN}+repository:b:pull+repository:c:pull", paths.robot) == (200, False)
    assert await paths.compare("/token?scope=%ff", paths.robot) == (400, False)
    assert await paths.compare("/token", paths.robot, "POST", b"grant_type=other") == (400, False)
    assert await paths.compare(MANIFEST, paths.robot, "POST", b"body") == (405, False)


async def test_pulls_and_tag_lists_with_a_new_token(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "decode", lambda *_: pytest.fail("the gateway verified its own token"))
    token = await paths.bearer(paths.robot)
    for target, method in ((MANIFEST, "HEAD"), (MANIFEST, "GET"), (TAGS, "GET"), (f"{TAGS}?n=1&last=a", "GET")):
        assert await paths.compare(target, token, method) == (200, True)
    assert await paths.compare(MANIFEST, token, "DELETE") == (401, False)


async def test_thousand_pulls_with_one_key_share_a_token_and_are_all_audited(paths, monkeypatch):
    spies = {name: Mock(wraps=getattr(tokens, name)) for name in ("encode", "decode")}
    for name, spy in spies.items():
        monkeypatch.setattr(tokens, name, spy)
    hash_key = Mock(wraps=login.hash_key)
    monkeypatch.setattr(login, "hash_key", hash_key)
    paths.node.audited.clear()

    form = password_form(*paths.robot, client_id="containerd-client", scope="repository:a:pull")
    for _ in range(1000):  # The clock stands still.
        token = (await paths.send("/token", None, "POST", form)).json()["token"]
        assert (await paths.send(MANIFEST, {"authorization": f"Bearer {token}"})).status_code == 200

    assert (spies["encode"].call_count, spies["decode"].call_count, hash_key.call_count) == (1, 0, 1)
    await until(lambda: len(paths.node.audited) == 2000)
    assert Counter(record[0] for record in paths.node.audited) == {"login.succeeded": 1000, "manifest.pulled": 1000}


async def test_token_is_shared_only_briefly_and_only_for_pulls(paths, monkeypatch):
    async def two_tokens(target):
        return {(await paths.send(target, paths.robot)).json()["token"] for _ in range(2)}

    (first,) = await two_tokens(TOKEN)
    assert len(await two_tokens("/token?scope=registry:api:*")) == 2
    assert len(await two_tokens(f"{TOKEN}&offline_token=true")) == 2
    assert (await paths.send(TOKEN, (paths.robot[0], paths.robot[1][:-1] + "!"))).status_code == 401
    advance_wall_clock(monkeypatch, 2)
    assert first not in await two_tokens(TOKEN)


async def test_shared_token_is_not_sent_to_an_address_that_may_not_use_the_key(paths):
    await paths.node.admin.apply(document("Robot", "ci", {"allowed_networks": ["10.0.0.0/8"]}))
    issuer = paths.node.registry_app._context.access.issue_token
    request = ("POST", password_form(*paths.robot, scope="repository:a:pull"), None)
    assert issuer.try_issue(*request, "10.0.0.1") == issuer.try_issue(*request, "10.0.0.2") is not None
    assert issuer.try_issue(*request, "192.0.2.1") is None


async def test_token_that_this_gateway_has_not_seen_uses_the_fast_path(paths: Paths) -> None:
    token = await paths.node.bearer(paths.robot, "repository:a:pull")
    assert (await paths.send(MANIFEST, token)).status_code == 200
    assert paths.server.app_requests == 0


@pytest.mark.parametrize("resource", ["RoleBinding/robot-ci", "Robot/ci"])
async def test_unused_token_is_revoked_at_once(paths: Paths, resource: str) -> None:
    tokens_by_target = {target: await paths.bearer(paths.robot) for target in (MANIFEST, TAGS)}
    (await paths.node.admin.client.delete(f"/resources/{resource}")).raise_for_status()
    for target, token in tokens_by_target.items():
        assert (await paths.send(target, token)).status_code == 401
    assert await paths.compare(TOKEN, paths.robot) == ((401, False) if resource == "Robot/ci" else (200, True))


async def test_unused_token_expires(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> None:
    token = await paths.bearer(paths.robot)
    advance_wall_clock(monkeypatch, paths.node.services.config.auth.token_seconds)
    assert (await paths.send(MANIFEST, token)).status_code == 401


async def test_revoked_signing_key_neither_signs_nor_verifies(paths: Paths) -> None:
    old_token = await paths.bearer(paths.robot)
    await paths.node.admin.post("/auth/signing-keys", revoke=True)
    assert (await paths.send(MANIFEST, old_token)).status_code == 401
    new_token = (await paths.send(TOKEN, paths.robot)).json()["token"]
    assert await paths.claims_of(new_token)


async def test_each_request_counts_once_against_rate_limits(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> None:
    set_throttle_clock(monkeypatch, 0)
    token = await paths.bearer(paths.robot)
    limit = {"requests_per_second": 1, "burst": 3, "subjects": ["anonymous", "robot:ci"]}
    await paths.node.admin.apply(document("RateLimit", "tight", limit))
    anonymous: list[tuple[str, Sender, int]] = [("/v2/", None, 401), (MANIFEST, None, 401), (TOKEN, None, 200)]
    robot: list[tuple[str, Sender, int]] = [(TOKEN, paths.robot, 200), (TAGS, token, 200), (MANIFEST, token, 200)]
    for target, sender, status in (*anonymous, *robot):
        assert (await paths.send(target, sender)).status_code == status
    assert paths.server.app_requests == 0
    for target, sender, _ in (*anonymous, *robot):
        assert await paths.compare(target, sender) == (429, False)


async def test_token_request_is_a_use_of_the_key(paths: Paths) -> None:
    robot = await paths.node.robot("new")
    await paths.bearer(robot)
    await until(lambda: KeyUses(paths.node.services.config.data).read([robot[1].split("_")[1]]))


async def test_unconfirmed_state_is_left_to_the_application(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> None:
    token = await paths.bearer(paths.robot)
    monkeypatch.setattr(StandaloneConsistency, "try_fast_read", lambda *_: None)
    assert await paths.compare(MANIFEST) == (401, False)
    assert await paths.compare(TOKEN, paths.robot) == (200, False)
    assert await paths.compare(TAGS, token) == (200, False)


async def test_names_of_the_default_upstream_are_left_to_the_application(paths: Paths) -> None:
    assert await paths.compare("/v2/library/nginx/manifests/v1") == (401, True)
    await paths.node.admin.apply(DEFAULT_UPSTREAM, binding("hub", "robot:ci", "reader", "hub/**"))
    assert await paths.compare("/v2/library/nginx/manifests/v1") == (401, False)
    assert await paths.compare("/token?scope=repository:library/nginx:pull", paths.robot) == (200, False)
    assert await paths.compare(MANIFEST) == (401, True)
    assert await paths.compare(TOKEN, paths.robot) == (200, True)


async def test_stored_only_request_is_not_mapped_to_an_upstream(paths: Paths) -> None:
    node = paths.node.admin.node
    digest = await node.push_image("hub/team/app", "v1")
    await paths.node.admin.apply(DEFAULT_UPSTREAM, binding("public", "anonymous", "reader"))
    target = f"/v2/team/app/manifests/{digest}?ns=registry.invalid"
    assert (await paths.compare(target))[0] == 200
    assert await paths.compare(target, {"cache-control": "only-if-cached"}) == (404, False)
    assert node.registry.fast_pulls.tags(RepositoryName("hub/team/app"), None, 10) is None


async def test_access_that_ends_while_a_pull_waits_for_its_turn_is_refused(
    paths: Paths, monkeypatch: pytest.MonkeyPatch
) -> None:
    @asynccontextmanager
    async def turn_after_revocation(*_: object) -> AsyncIterator[bool]:
        (await paths.node.admin.client.delete("/resources/Robot/ci")).raise_for_status()
        yield True

    token = await paths.bearer(paths.robot)
    monkeypatch.setattr(PullQueue, "turn", turn_after_revocation)
    assert (await paths.send(MANIFEST, {**token, "meridian-explain": "0"})).status_code == 401


@pytest.fixture
async def full_backlog(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ExitStack]:
    """Make new uploads wait until the stack is closed."""
    monkeypatch.setattr(GatewayQueue, "has_waiters", True)
    with ExitStack() as writes:
        for _ in range(100):
            writes.enter_context(paths.node.services.registry.backlogs.writes.item())
        yield writes


async def writer_token(paths: Paths) -> dict[str, str]:
    return await paths.node.bearer(await paths.node.robot("pusher", "writer", "a"), "repository:a:pull,push")


async def send_held_upload(paths: Paths) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    token = (await writer_token(paths))["authorization"]
    url = paths.server.client.base_url
    reader, writer = await asyncio.open_connection(url.host, url.port)
    writer.write(f"POST {UPLOADS} HTTP/1.1\r\nhost: registry\r\nauthorization: {token}\r\n\r\n".encode())
    await until(lambda: waiters[WaitReason.UPLOAD])
    return reader, writer


@pytest.mark.usefixtures("full_backlog", "short_hold")
async def test_upload_is_held_and_refused_without_the_application(paths: Paths) -> None:
    token = await writer_token(paths)
    assert await paths.compare(UPLOADS, token, "POST") == (429, True)
    assert await paths.compare(UPLOADS, {**token, "user-agent": "docker/28.2.2"}, "POST") == (503, True)
    for sender in (None, await paths.bearer(paths.robot)):
        assert await paths.compare(UPLOADS, sender, "POST") == (401, False)


@pytest.mark.parametrize(("is_revoked", "status"), [(False, 202), (True, 401)])
async def test_held_upload_is_authorized_at_its_turn_and_counted_once(
    paths: Paths, full_backlog: ExitStack, monkeypatch: pytest.MonkeyPatch, is_revoked: bool, status: int
) -> None:
    token = await writer_token(paths)
    set_throttle_clock(monkeypatch, 0)
    limit = {"requests_per_second": 1, "burst": 1, "subjects": ["robot:pusher"]}
    await paths.node.admin.apply(document("RateLimit", "tight", limit))
    held = asyncio.create_task(paths.send(UPLOADS, token, "POST"))
    await until(lambda: waiters[WaitReason.UPLOAD])
    assert paths.server.app_requests == 0
    assert (await paths.send(UPLOADS, token, "POST")).status_code == 429

    if is_revoked:
        (await paths.node.admin.client.delete("/resources/Robot/pusher")).raise_for_status()
    full_backlog.close()
    assert (await held).status_code == status
    await until(lambda: not paths.node.services.registry.upload_queue._running)


@pytest.mark.parametrize("headers", [{}, {"meridian-explain": "0"}], ids=["without a task", "in the application"])
async def test_token_may_expire_while_its_upload_waits(
    paths: Paths, full_backlog: ExitStack, monkeypatch: pytest.MonkeyPatch, headers: dict[str, str]
) -> None:
    token = await writer_token(paths)
    held = asyncio.create_task(paths.send(UPLOADS, token | headers, "POST"))
    await until(lambda: waiters[WaitReason.UPLOAD])
    advance_wall_clock(monkeypatch, paths.node.services.config.auth.token_seconds)
    full_backlog.close()
    assert (await held).status_code == 202
    assert (await paths.send(UPLOADS, token | headers, "POST")).status_code == 401


async def test_client_that_has_closed_its_side_opens_no_upload(paths: Paths, full_backlog: ExitStack) -> None:
    reader, writer = await send_held_upload(paths)
    writer.write_eof()
    await paths.send("/v2/", None)  # The server has then seen the end of the input.
    full_backlog.close()
    assert b"HTTP/1.1 429 " in await reader.read()
    writer.close()
    assert not paths.node.services.registry.upload_queue._running


@pytest.mark.usefixtures("full_backlog")
async def test_held_upload_leaves_the_queue_with_its_client(paths: Paths) -> None:
    _, writer = await send_held_upload(paths)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
    await until(lambda: not waiters[WaitReason.UPLOAD])
    assert paths.node.admin.node.recorder.finished[-1].status == 499
    assert paths.server.app_requests == 0
