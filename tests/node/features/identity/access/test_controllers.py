"""The controllers that create the first administrator, rotate the signing key and delete external users."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from consensus.model.resource_index import StoredResource
from consensus.state.read.resources import list_resources
from node.auth import key_uses, signing_keys
from node.auth.providers.identity import ExternalIdentity
from node.auth.state import EXTERNAL_USER
from node.features.identity.access import accounts, first_admin, last_use, signing
from node.management.controllers import Controller
from tests.support.access import SecuredNode, advance_wall_clock, secured_node
from tests.support.gateway.controllers import controller_context
from tests.support.management import Json, document
from tests.support.waiting import until


@pytest.fixture
async def rbac(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SecuredNode]:
    monkeypatch.setattr(signing, "INTERVAL_SECONDS", 0.002)
    monkeypatch.setattr(accounts, "CLEANUP_BATCH_SIZE", 1)
    async with secured_node(data_dir, auth={"mode": "rbac"}) as node:
        yield node


@asynccontextmanager
async def running(node: SecuredNode, controller: Controller) -> AsyncIterator[asyncio.Future[None]]:
    context = controller_context(node.admin, controller.name)
    task = asyncio.ensure_future(controller.run(context))
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def test_the_first_admin_can_log_in_and_stays_deleted(data_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("a long password\n")
    auth = {"mode": "rbac", "initial_admin_password_file": str(tmp_path / "password")}
    async with secured_node(data_dir, auth=auth) as node, running(node, first_admin.CONTROLLER) as finished:
        await finished
        session, _ = await node.log_in(("admin", "a long password"))
        assert (await node.call(session, "DELETE", "/resources/RoleBinding/user-admin")).status_code == 409
        (await node.admin.client.delete("/resources/RoleBinding/user-admin")).raise_for_status()
        (await node.admin.client.delete("/resources/User/admin")).raise_for_status()
    async with secured_node(data_dir, auth=auth) as node, running(node, first_admin.CONTROLLER) as finished:
        await finished
        assert await node.services.read(lambda txn: list_resources(txn, "User")) == []


async def test_no_account_exists_without_an_initial_password(secured: SecuredNode) -> None:
    async with running(secured, first_admin.CONTROLLER) as finished:
        await finished

    state = await secured.services.read(secured.services.access.load)
    assert not state.accounts


async def test_the_signing_key_is_created_and_replaced(
    rbac: SecuredNode, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[str] = []

    async def has_new_key() -> bool:
        keys = await rbac.services.read(signing_keys.read_keys)
        new = [name for name, key in keys.items() if key.private and name not in seen]
        seen.extend(new)
        return bool(new)

    async with running(rbac, signing.CONTROLLER):
        await until(has_new_key)
        for days in (31, 91):
            advance_wall_clock(monkeypatch, days * 86400)
            await until(has_new_key)
        for path in (data_dir / "keys").iterdir():  # The secret key is lost.
            path.unlink()
        await until(has_new_key)
    keys = await rbac.services.read(signing_keys.read_keys)
    assert [bool(keys[name].private) for name in seen[1:]] == [False, False, True]
    assert seen[0] not in keys
    assert await rbac.bearer(None)


def provider(name: str) -> Json:
    return document("OidcProvider", name, {"issuer": "https://idp.example", "client_id": "meridian"})


async def test_the_users_of_a_deleted_provider_are_deleted(rbac: SecuredNode) -> None:
    async def log_in(provider_name: str, user: str) -> None:
        assert rbac.services.logins
        state = await rbac.services.read(rbac.services.access.load)
        identity = ExternalIdentity(f"{user} of {provider_name}", user, ())
        await rbac.services.logins.external.record(state, provider_name, identity)

    async def only_current_users_remain() -> bool:
        users = await rbac.services.read(lambda txn: list_resources(txn, EXTERNAL_USER))
        return [each.name for each in users] == ["corp/new", "corp2/a"]

    await rbac.admin.apply(provider("corp"), provider("corp2"))
    for names in (("corp", "a"), ("corp", "b"), ("corp2", "a")):
        await log_in(*names)
    (await rbac.admin.client.delete("/resources/OidcProvider/corp")).raise_for_status()
    assert [each["name"] for each in await rbac.admin.items("/users")] == ["corp2/a"]
    await rbac.admin.apply(provider("corp"))
    await log_in("corp", "new")
    async with running(rbac, accounts.CONTROLLER):
        await until(only_current_users_remain)
    same_name = document("LdapProvider", "corp", {"url": "ldaps://ldap.example", "user_base_dn": "dc=example"})
    assert "cannot have the same name" in (await rbac.admin.try_apply(same_name)).text


async def test_the_last_use_of_a_key_outlasts_the_member_that_saw_it(
    rbac: SecuredNode, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(last_use, "CHECK_SECONDS", 0.002)
    monkeypatch.setattr(key_uses, "RECORD_SECONDS", 0)
    await rbac.admin.node.push_image("app", "v1")
    robot = await rbac.robot("ci", "reader")
    await rbac.bearer(None)

    async def last_used() -> object:
        (key,) = await rbac.admin.items("/robots/ci/keys")
        return key["last_used"]

    async def logged_keys() -> list[StoredResource]:
        return await rbac.services.read(lambda txn: list_resources(txn, last_use.KEY_USES.name))

    events = await rbac.admin.items("/events")
    assert await rbac.pull("app", (robot[0], f"{robot[1][:-64]}{'0' * 64}")) == 401
    assert await last_used() is None
    token = await rbac.bearer(robot, "repository:app:pull")
    await until(last_used)
    at_login = await last_used()

    async def has_later_use() -> bool:
        return await last_used() != at_login

    advance_wall_clock(monkeypatch, 300)
    async with rbac.real_server() as server:
        assert (await server.send("/v2/app/manifests/v1", token)).status_code == 200
        await until(has_later_use)
    assert await rbac.admin.items("/events") == events

    async def has_no_record() -> bool:
        return not await logged_keys()

    async with running(rbac, last_use.CONTROLLER):
        await until(logged_keys)
        shutil.rmtree(data_dir / key_uses.KEY_USES_DIRECTORY)
        assert await last_used() not in (None, at_login)
        (await rbac.admin.client.delete("/resources/Robot/ci")).raise_for_status()
        await until(has_no_record)


def test_a_key_reaches_the_log_once_a_day() -> None:
    day_ms = last_use.LOG_INTERVAL_MS
    now_ms = 100 * day_ms
    logged_ms = {"recent": now_ms - day_ms, "old": now_ms - day_ms - 1, "future": 2 * now_ms, "revoked": now_ms}
    used_ms = dict.fromkeys(logged_ms, now_ms)
    writes = last_use._due_writes(used_ms, logged_ms, {"recent", "old", "future"}, now_ms)
    assert [(write.name, bool(write.spec)) for write in writes] == [("future", True), ("old", True), ("revoked", False)]
