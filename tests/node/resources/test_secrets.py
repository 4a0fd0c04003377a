"""Secret fields of resources are encrypted before they enter the log, and only controllers can read them."""

from __future__ import annotations

import base64
import json
import logging
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from consensus.state.read.resources import get_resource
from node.errors import SecretUnavailable
from tests.support.management import Json, ManagedNode, document, managed_node, problems
from tests.support.toy_kinds import HOOK

SECRET = "correct-horse-battery-staple"
URL = "https://ci.example.com/hook"


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir, kinds=[HOOK]) as api:
        yield api


def hook(name: str = "ci", **spec: Any) -> Json:
    return document("Hook", name, {"url": URL, **spec})


def encrypted(api: ManagedNode, name: str = "ci") -> str:
    """Return the token as it is stored, or an empty string if there is none."""
    stored = api.services.state.read_blocking(lambda txn: get_resource(txn, "Hook", name))
    assert stored
    return str(json.loads(stored.spec).get("token", ""))


async def decrypted(api: ManagedNode, name: str = "ci") -> str:
    return await api.keyring.decrypt(encrypted(api, name), HOOK.secret_purpose(name, "token"))


async def change(api: ManagedNode, resource: Json, **options: Any) -> tuple[str, list[str]]:
    (result,) = (await api.apply(resource, **options))["changes"]
    return result["action"], result["changed_secrets"]


def files_below(directory: Path) -> bytes:
    return b"".join(file.read_bytes() for file in directory.rglob("*") if file.is_file())


async def test_secret_and_key_are_not_in_the_log_or_the_state(api: ManagedNode, data_dir: Path) -> None:
    assert await change(api, hook(token=SECRET)) == ("created", ["token"])
    assert await decrypted(api) == SECRET
    key = files_below(data_dir / "keys")
    for content in (files_below(data_dir / "wal"), files_below(data_dir / "state")):
        assert encrypted(api).encode() in content
        for private in (SECRET.encode(), key):
            assert not [
                form for form in (private, base64.b64encode(private), private.hex().encode()) if form in content
            ]


async def test_secret_is_in_no_response_event_or_log_record(api: ManagedNode, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    responses = [
        await api.try_apply(hook(token=SECRET), dry_run=True),
        await api.try_apply(hook(token=SECRET)),
        await api.try_apply(hook(token=SECRET)),
        await api.client.put("/resources/Hook/ci", json={"spec": {"url": URL, "retries": 1}}),
        *[await api.client.get(path) for path in ("/resources", "/resources/Hook", "/resources/Hook/ci", "/events")],
    ]
    stored = encrypted(api)
    responses.append(await api.client.delete("/resources/Hook/ci"))
    assert {response.status_code for response in responses} == {200}
    text = repr([[each.text for each in responses], [*map(vars, caplog.records)], api.node.recorder.finished])
    assert SECRET not in text
    assert stored not in text


@pytest.mark.parametrize(
    "invalid",
    [
        hook(token=[SECRET]),
        hook(token={SECRET: SECRET}),
        hook(token=SECRET * 1000),
        hook(tokn=SECRET),
        hook(token=SECRET, retries=SECRET),
        hook(token=SECRET) | {"version": 99},
        hook() | {"token": SECRET},
        hook() | {"spec": SECRET},
    ],
)
async def test_secret_is_in_no_error_message(api: ManagedNode, invalid: Json) -> None:
    response = await api.try_apply(invalid)
    assert response.status_code in {400, 409}
    assert SECRET not in response.text


async def test_omitted_secret_is_kept_and_repeated_secret_is_unchanged(api: ManagedNode) -> None:
    await api.apply(hook(token=SECRET))
    stored = encrypted(api)
    assert await change(api, await api.get("/resources/Hook/ci")) == ("unchanged", [])
    assert await change(api, hook(token=SECRET)) == ("unchanged", [])
    assert await change(api, hook(retries=3)) == ("updated", [])
    assert encrypted(api) == stored


async def test_secret_can_be_replaced_and_cleared(api: ManagedNode) -> None:
    await api.apply(hook(token=SECRET))
    assert await change(api, hook(token="new"), dry_run=True) == ("updated", ["token"])
    assert await decrypted(api) == SECRET
    assert await change(api, hook(token="new")) == ("updated", ["token"])
    assert await decrypted(api) == "new"
    assert await change(api, hook(token="")) == ("updated", ["token"])
    assert encrypted(api) == ""


async def test_new_url_requires_the_secret_again(api: ManagedNode) -> None:
    await api.apply(hook(token=SECRET))
    found = problems(await api.try_apply(hook(url="https://attacker.example.com")))
    assert found == {"resources[0].spec.token": "Hook ci: url has changed, so supply it again"}
    assert (await api.get("/resources/Hook/ci"))["spec"] == {"url": URL}
    assert await change(api, hook(url="https://new.example.com", token=SECRET)) == ("updated", [])
    assert await decrypted(api) == SECRET


async def test_secret_is_bound_to_its_resource(api: ManagedNode) -> None:
    await api.apply(hook(token=SECRET))
    stored = encrypted(api)
    with pytest.raises(SecretUnavailable):
        await api.keyring.decrypt(stored, HOOK.secret_purpose("copy", "token"))
    await api.apply(hook("copy", token=stored))  # An encrypted value is treated like any other text.
    assert await decrypted(api, "copy") == stored
    await api.client.delete("/resources/Hook/ci")
    await api.apply(hook())
    assert encrypted(api) == ""


async def test_dry_run_creates_no_key(api: ManagedNode, data_dir: Path) -> None:
    applied = api.services.state.applied()
    assert await change(api, hook(token=SECRET), dry_run=True) == ("created", ["token"])
    assert (api.services.state.applied(), files_below(data_dir / "keys")) == (applied, b"")


async def test_key_cannot_be_listed_or_pruned(api: ManagedNode) -> None:
    await api.apply(hook(token=SECRET), owner="git")
    assert [each["kind"] for each in await api.items("/resources")] == ["Hook"]
    assert problems(await api.client.get("/resources/SecretKey"), 404)
    assert await change(api, hook(), owner="git", prune=True) == ("unchanged", [])


async def test_secret_can_be_supplied_again_after_its_key_is_lost(api: ManagedNode, data_dir: Path) -> None:
    await api.apply(hook(token=SECRET))
    shutil.rmtree(data_dir / "keys")
    with pytest.raises(SecretUnavailable, match="no reachable member has the key"):
        await decrypted(api)
    assert await change(api, hook(token=SECRET)) == ("updated", ["token"])
    assert await decrypted(api) == SECRET
