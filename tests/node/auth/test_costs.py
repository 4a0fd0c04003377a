"""One maintainer's globs and changes do not make requests slow for anyone else."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.model import globs
from consensus.model.resource_index import StoredResource
from node.auth import authenticator, kinds, rules, tokens
from node.auth.principal import Principal
from node.resources import service
from node.resources.glob_limits import MAX_COSTLY_GLOBS
from node.runtime import time_slices
from tests.support.access import SecuredNode, headers_of
from tests.support.management import Json, document

pytestmark = pytest.mark.e2e

LONG_GLOB = f"team/{'*a' * 100}z"
LONG_TAG_GLOB = "*a" * 60
NAMES = [f"team/{'a' * 230}{number}" for number in range(12)]
URL = "https://ci.example.com/hook"


def grant(name: str, glob: str, **fields: Any) -> Json:
    return binding(name, "anonymous", "reader", glob) | fields


@pytest.fixture
async def lead(secured: SecuredNode) -> dict[str, str]:
    await secured.admin.apply(document("Project", "team"), document("Project", "other"))
    headers, _ = await secured.log_in(await secured.user("lead", "maintainer", "team/**"))
    return headers


async def test_long_globs_are_refused_wherever_a_maintainer_writes_one(
    secured: SecuredNode, lead: dict[str, str]
) -> None:
    for resource in (
        grant("x", LONG_GLOB, project="team"),
        document("Robot", "x", {"repositories": [LONG_GLOB]}, project="team"),
        document("TagRule", "x", {"immutable": ["*"], "except_tags": [LONG_TAG_GLOB]}, project="team"),
        document("TagRule", "x", {"deny": [LONG_TAG_GLOB]}, project="team"),
        document("RetentionPolicy", "x", {"keep_last": 1, "keep_tags": [LONG_TAG_GLOB]}, project="team"),
        document("Webhook", "x", {"url": URL, "tags": [LONG_TAG_GLOB]}, project="team"),
        document("AdmissionPolicy", "x", {"expression": "true", "repositories": [LONG_GLOB]}, project="team"),
        document("ReplicationRule", "x", {"regions": ["eu"], "tags": [LONG_TAG_GLOB]}, project="team"),
    ):
        response = await secured.call(lead, "POST", "/apply", resources=[resource])
        assert (response.status_code, "from its first wildcard on" in response.text) == (400, True), response.text

    response = await secured.call(lead, "POST", "/tokens", name="x", repositories=[LONG_GLOB])
    assert (response.status_code, "from its first wildcard on" in response.text) == (400, True)


async def test_costly_globs_are_counted_across_resources(secured: SecuredNode, lead: dict[str, str]) -> None:
    costly = [grant(f"costly-{number}", f"team/*/{number}", project="team") for number in range(MAX_COSTLY_GLOBS + 1)]
    cheap = [grant(f"cheap-{number}", f"team/{number}-*", project="team") for number in range(50)]
    assert (await secured.call(lead, "POST", "/apply", resources=[*cheap, *costly[1:]])).status_code == 200
    refused = await secured.call(lead, "POST", "/apply", resources=costly[:1])
    assert (refused.status_code, f"at most {MAX_COSTLY_GLOBS} globs" in refused.text) == (400, True)


async def test_globs_outside_projects_are_not_limited(secured: SecuredNode) -> None:
    await secured.admin.apply(*(grant(f"old-{number}", f"{LONG_GLOB}{number}") for number in range(210)))
    repository = f"team/{'a' * 200}z7"
    await secured.admin.node.push_image(repository, "v1")
    assert await secured.pull(repository, None) == 200


async def test_project_does_not_count_against_the_cluster_wide_totals(
    secured: SecuredNode, lead: dict[str, str]
) -> None:
    limit = kinds.ROLE_BINDING.max_per_project
    await secured.admin.apply(*(grant(f"old-{number}", "team/a") for number in range(1250)))  # They use every point.
    members = [binding(f"m{number}", f"user:corp/u{number}", "writer", "team/**") for number in range(limit - 1)]
    assert (await secured.call(lead, "POST", "/apply", resources=members, project="team")).status_code == 200

    responses = [
        await secured.call(lead, "PUT", "/projects/team/members", subject=subject, role="writer")
        for subject in ("user:corp/last", "user:corp/excess")
    ]
    assert [response.status_code for response in responses] == [200, 400]
    assert f"at most {limit} resources" in responses[1].text


async def test_loops_over_access_checks_yield_to_other_requests(
    secured: SecuredNode, lead: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every check is treated as slow, so each round of the event loop may check only one repository."""
    for name in NAMES:
        await secured.admin.node.push_image(name, "v1")
    projects = [f"q{number}" for number in range(len(NAMES))]
    await secured.admin.apply(*(document("Quota", project, {"max_tags": 1}) for project in projects))
    quota_globs = [f"{project}/**" for project in projects]

    checked: list[set[str]] = [set()]  # In each round.
    allows = Principal.allows

    def recording_allows(principal: Principal, action: Any, repositories: str = "**") -> bool:
        if repositories in NAMES + quota_globs and asyncio._get_running_loop():
            checked[-1].add(repositories)
        return allows(principal, action, repositories)

    async def count_rounds() -> None:
        while True:
            checked.append(set())
            await asyncio.sleep(0)

    monkeypatch.setattr(Principal, "allows", recording_allows)
    monkeypatch.setattr(time_slices, "SLICE_SECONDS", -1)
    scopes = "&".join(f"scope=repository:{name}:pull" for name in NAMES)
    paths = ("repositories", "events", "events/recent", "audit/records", "quotas")
    counting = asyncio.create_task(count_rounds())
    try:
        for target in ("/v2/_catalog", f"/token?{scopes}", *(f"/api/v1/{path}" for path in paths)):
            checked[:] = [set()]
            sender = headers_of(("lead", "the password of lead")) if "/token" in target else lead
            responses = await asyncio.gather(*(secured.client.get(target, headers=sender) for _ in range(3)))
            assert [response.status_code for response in responses] == [200] * 3, target
            assert set().union(*checked) == set(quota_globs if "quotas" in target else NAMES), target
            assert max(map(len, checked)) == 1, target
    finally:
        counting.cancel()


async def test_decision_ignores_the_globs_of_other_projects(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.apply(*(grant(f"old-{number}", f"{LONG_GLOB}{number}") for number in range(210)))
    matched: list[str] = []

    def record_match(_: object, name: str) -> list[str]:
        matched.append(name)
        return []

    monkeypatch.setattr(globs._Automaton, "matching", record_match)
    assert [await secured.pull(repository, None) for repository in ("other/app", "team/app")] == [401, 401]
    assert set(matched) == {"team/app"}


async def test_change_keeps_the_other_bindings_and_verified_tokens(
    secured: SecuredNode, lead: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.node.push_image("other/app", "v1")
    token = await secured.bearer(await secured.robot("ci", "reader", "other/**"), "repository:other/app:pull")
    assert await secured.pull("other/app", token) == 200

    monkeypatch.setattr(tokens, "decode", lambda *_: pytest.fail("the token was verified again"))
    decoded: list[str] = []
    decode = rules.BINDINGS._decode

    def record_decoding(stored: StoredResource) -> object:
        decoded.append(stored.name)
        return decode(stored)

    bindings = await secured.services.read(lambda txn: txn.indexed(rules.BINDINGS))
    monkeypatch.setattr(bindings, "_decode", record_decoding)
    await secured.admin.apply(grant("new", "team/**", project="team"), document("Robot", "new", project="team"))
    assert await secured.pull("other/app", token) == 200
    assert decoded == ["team/new"] * 2  # To find the keys that the change revokes, and after the change.

    (await secured.admin.client.delete("/resources/RoleBinding/robot-ci")).raise_for_status()
    assert await secured.pull("other/app", token) == 401


async def test_many_tokens_do_not_evict_those_of_others(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authenticator, "MAX_CACHED_HEADERS", 8)
    quiet = await secured.bearer(await secured.robot("quiet"))
    busy = await secured.robot("busy")
    assert (await secured.client.get("/v2/", headers=quiet)).status_code == 200
    for _ in range(20):
        assert (await secured.client.get("/v2/", headers=await secured.bearer(busy))).status_code == 200

    monkeypatch.setattr(tokens, "decode", lambda *_: pytest.fail("the token was verified again"))
    assert (await secured.client.get("/v2/", headers=quiet)).status_code == 200


async def test_stranger_is_refused_before_the_resources_of_a_project_are_read(
    secured: SecuredNode, lead: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "read_plan", lambda *_: pytest.fail("the sections were read"))
    response = await secured.call(lead, "POST", "/apply", resources=[document("Robot", "x", project="other")])
    assert response.status_code == 403
