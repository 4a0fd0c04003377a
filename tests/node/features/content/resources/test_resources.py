"""The REST operations on resources, and the paging of their lists."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.features.content.resources import api as operations
from node.features.loaded import KINDS
from tests.support.management import ManagedNode, document, managed_node, problems
from tests.support.toy_kinds import HOOK, NEXT_VERSION, TOY


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir, kinds=[TOY, HOOK]) as api:
        yield api


async def test_kinds_are_listed_with_their_schemas(api: ManagedNode) -> None:
    kinds = {kind["name"]: kind for kind in await api.items("/kinds")}
    assert [*kinds] == sorted(kind.name for kind in (*KINDS, TOY, HOOK))
    assert (kinds["ClusterSettings"]["singleton"], kinds["Toy"]["singleton"]) == (True, False)
    assert kinds["Hook"]["schema"]["properties"]["token"]["writeOnly"]
    assert kinds["Toy"]["schema"]["properties"]["color"]["x-since"] == NEXT_VERSION


async def test_put_get_and_delete_respect_versions_and_dry_runs(api: ManagedNode) -> None:
    path, body = "/resources/Toy/a", {"spec": {"size": 1}, "owner": "red", "version": 0}
    assert (await api.client.put(path, json=body | {"dry_run": True})).json()["changes"][0]["action"] == "created"
    assert problems(await api.client.get(path), 404) == {"": "Toy a not found"}
    version = (await api.client.put(path, json=body)).json()["changes"][0]["after"]["version"]
    (event,) = await api.items("/events")
    stored = document("Toy", "a", {"size": 1}, version=version, owner="red", updated_by="anonymous")
    assert await api.get(path) == stored | {"updated": event["time"]}
    assert [*problems(await api.client.put(path, json=body), 409)] == ["version"]
    assert [*problems(await api.client.put(path, json={"spec": {"size": "1"}}))] == ["spec.size"]
    assert [*problems(await api.client.delete(path, params={"version": version + 1}), 409)] == ["version"]
    for parameters in ({"dry_run": True}, {"version": version}):
        (change,) = (await api.client.delete(path, params=parameters)).json()["changes"]
        assert (change["action"], change["before"]["version"], change["after"]) == ("deleted", version, None)
    assert problems(await api.client.delete(path), 404)


async def test_kind_in_a_path_may_be_lower_case_or_plural(api: ManagedNode) -> None:
    await api.client.put("/resources/retentionpolicies/default", json={"spec": {"repositories": ["a"], "keep_last": 1}})
    for kind in ("RetentionPolicy", "retentionpolicy", "RetentionPolicies"):
        assert [each["kind"] for each in await api.items(f"/resources/{kind}")] == ["RetentionPolicy"]
    assert await api.items("/resources/toys") == []
    assert "did you mean RetentionPolicy?" in problems(await api.client.get("/resources/RetentonPolicy"), 404)[""]


async def test_pages_have_no_gaps_or_repeats_across_kinds(api: ManagedNode, subtests: pytest.Subtests) -> None:
    limits = [1, 2, 3, 4, 9, 10]
    names = ["B", "a", "a-1", "z"]
    documents = [document("Hook", name, {"url": ""}) for name in names] + [document("Toy", name) for name in names]
    documents.append(document("User", "default"))
    await api.apply(*reversed(documents))

    for limit in limits:
        with subtests.test(repr(limit)):
            pages = await api.pages("/resources", limit=limit)
            assert [len(page) for page in pages] == [
                len(documents[start : start + limit]) for start in range(0, 9, limit)
            ]
            assert [document(each["kind"], each["name"], each["spec"]) for page in pages for each in page] == documents
            assert [each["name"] for each in await api.items("/resources/Toy", limit=limit)] == names


async def test_cursor_survives_the_deletion_of_its_resource(api: ManagedNode) -> None:
    await api.apply(*(document("Toy", name) for name in "bcde"), owner="git")
    cursor = (await api.get("/resources", limit=2))["next"]
    await api.apply(*(document("Toy", name) for name in "adef"), owner="git", prune=True)
    assert [each["name"] for each in await api.items("/resources", after=cursor)] == ["d", "e", "f"]


async def test_page_of_large_specs_ends_early(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operations, "MAX_PAGE_BYTES", 1500)
    await api.apply(*(document("Toy", name, {"text": "x" * 1000}) for name in "abcde"))
    assert ["".join(each["name"] for each in page) for page in await api.pages("/resources")] == ["ab", "cd", "e"]
