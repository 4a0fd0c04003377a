"""Changes to resources: validation, atomicity, versions, dry runs, pruning, limits and races."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest

from consensus.model.spec import ResourceSpec, since
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.errors import InvalidRequest
from node.resources import service
from node.resources.kinds import MAX_SPEC_BYTES, ResourceKind, Review, Secret
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from tests.support.management import Json, ManagedNode, document, managed_node, problems
from tests.support.toy_kinds import NEXT_VERSION, TOY, Toy, raise_to_next_version


async def allow_one_side(review: Review) -> None:
    if len(review.after) > 1:
        raise ValueError("Right right and the other side exclude each other")


SIDES = [ResourceKind(name, Toy, review=allow_one_side, related=("Left", "Right")) for name in ("Left", "Right")]
KINDS = (TOY, ResourceKind("Scarce", Toy, max_count=2), ResourceKind("Future", Toy, since=NEXT_VERSION), *SIDES)
RULE = {"repositories": ["team/**"], "regions": ["eu"]}
LEFT, RIGHT = document("Left", "left", {"size": 1}), document("Right", "right", {"size": 1})


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir, kinds=KINDS) as api:
        yield api


def toy(name: str, size: int = 1, **fields: Any) -> Json:
    return document("Toy", name, {"size": size}, **fields)


def rule(**spec: Any) -> Json:
    return document("ReplicationRule", "rule", RULE | spec)


def actions(result: Json) -> dict[str, str]:
    return {change["name"]: change["action"] for change in result["changes"]}


async def sizes(api: ManagedNode) -> dict[str, int]:
    return {each["name"]: each["spec"].get("size", 0) for each in await api.items("/resources")}


def interfere(api: ManagedNode, monkeypatch: pytest.MonkeyPatch, *documents: Json) -> None:
    """Let another client apply `documents` between the planning and the commit of the next change."""
    propose = api.services.proposer.propose

    async def propose_later(command: Command) -> CommandResult:
        monkeypatch.setattr(api.services.proposer, "propose", propose)
        await api.apply(*documents)
        return await propose(command)

    monkeypatch.setattr(api.services.proposer, "propose", propose_later)


async def test_apply_reports_each_change_and_commits_them_at_one_index(api: ManagedNode) -> None:
    await api.apply(toy("kept"), toy("changed"))
    first = (await api.get("/resources/Toy/kept"))["version"]
    result = await api.apply(toy("kept"), toy("changed", 2), toy("new"))
    assert actions(result) == {"kept": "unchanged", "changed": "updated", "new": "created"}
    changed = result["changes"][1]
    assert (changed["before"]["spec"], changed["after"]["spec"]) == ({"size": 1}, {"size": 2})
    second = api.services.state.applied()
    versions = {each["name"]: each["version"] for each in await api.items("/resources")}
    assert versions == {"kept": first, "changed": second, "new": second}
    assert versions == {change["name"]: change["after"]["version"] for change in result["changes"]}


async def test_equivalent_spec_writes_nothing_to_the_log(api: ManagedNode) -> None:
    await api.apply(rule())
    applied = api.services.state.applied()
    reordered = document("ReplicationRule", "rule", dict(reversed(RULE.items())))
    assert actions(await api.apply(reordered)) == {"rule": "unchanged"}
    assert api.services.state.applied() == applied


async def test_spec_that_another_release_stored_in_another_order_is_unchanged(api: ManagedNode) -> None:
    reordered = msgspec.json.encode(dict(reversed(RULE.items())))
    await api.services.proposer.propose(WriteResources((ResourceWrite("ReplicationRule", "rule", reordered),), {}))
    assert actions(await api.apply(rule())) == {"rule": "unchanged"}


async def test_invalid_document_names_its_field_and_nothing_is_applied(
    api: ManagedNode, subtests: pytest.Subtests
) -> None:
    cases = [
        (document("Toys", "a"), "kind", "unknown kind 'Toys'; did you mean Toy?"),
        (document("SecretKey", "a"), "kind", "unknown kind"),
        (document("Toy", "a b"), "name", "such as team-releases"),
        (document("ClusterSettings", "mine"), "name", "must be named default"),
        (toy("valid"), "name", "twice"),
        (toy("a", labels={}), "labels", "unknown field"),
        (toy("a", -1), "spec.size", "Toy a: expected int >= 0"),
        (document("Toy", "a", {"sise": 1}), "spec.sise", "did you mean size?"),
        (document("Toy", "a", {"text": "x" * MAX_SPEC_BYTES}), "spec", f"the limit is {MAX_SPEC_BYTES}"),
        (document("ReplicationRule", "a"), "spec.repositories", "required"),
        (rule(repositories=["team/**", "Team"]), "spec.repositories[1]", "such as team/app or team/**"),
        (rule(min_regions=2), "spec.min_regions", "lists only 1"),
    ]

    for invalid, field, message in cases:
        with subtests.test(repr(invalid)):
            assert message in problems(await api.try_apply(toy("valid"), invalid))[f"resources[1].{field}"]
            assert await sizes(api) == {}


async def test_errors_of_several_documents_are_reported_up_to_a_limit(api: ManagedNode) -> None:
    response = await api.try_apply(*(toy(f"t{number}", -1) for number in range(100)))
    assert [*problems(response)] == [f"resources[{number}].spec.size" for number in range(service.MAX_PROBLEMS)]


async def test_review_rejects_a_document_that_contradicts_another_resource(api: ManagedNode) -> None:
    assert "exclude" in problems(await api.try_apply(toy("a"), LEFT, RIGHT))["resources[2].spec"]
    await api.apply(RIGHT)
    assert "exclude" in problems(await api.try_apply(toy("a"), LEFT))["resources[1].spec"]
    assert [*await sizes(api)] == ["right"]


async def test_version_is_a_condition_for_the_whole_request(api: ManagedNode) -> None:
    version = (await api.apply(toy("a", version=0)))["changes"][0]["after"]["version"]
    for stale in (toy("a", 2, version=0), toy("a", 1, version=version - 1), toy("absent", version=version)):
        assert "expected version" in problems(await api.try_apply(toy("b"), stale), 409)["resources[1].version"]
    assert await sizes(api) == {"a": 1}
    await api.apply(toy("a", 2, version=version))
    assert await sizes(api) == {"a": 2}


async def test_dry_run_reports_the_same_changes_but_makes_none(api: ManagedNode) -> None:
    await api.apply(toy("changed"), toy("pruned"), owner="git")
    applied, documents = api.services.state.applied(), (toy("changed", 2), toy("new"))
    preview = await api.apply(*documents, owner="git", prune=True, dry_run=True)
    assert (preview["dry_run"], api.services.state.applied()) == (True, applied)
    assert problems(await api.try_apply(toy("changed", version=0), dry_run=True), 409)
    result = await api.apply(*documents, owner="git", prune=True)
    assert actions(result) == {"changed": "updated", "new": "created", "pruned": "deleted"}
    for change in result["changes"][:2]:
        del change["after"]["version"]
    assert [change | {"effective_spec": None} for change in preview["changes"]] == result["changes"]


async def test_prune_deletes_only_the_resources_of_its_owner_in_any_kind(api: ManagedNode) -> None:
    await api.apply(toy("red-1"), toy("red-2"), rule(), toy("blue", owner="blue"), owner="red")
    await api.apply(toy("unowned"))
    assert actions(await api.apply(toy("red-1"), owner="red")) == {"red-1": "unchanged"}
    result = await api.apply(toy("red-1"), owner="red", prune=True)
    assert actions(result) == {"red-1": "unchanged", "red-2": "deleted", "rule": "deleted"}
    assert [*await sizes(api)] == ["blue", "red-1", "unowned"]


async def test_pipeline_takes_over_the_manual_resources_in_its_files_and_no_others(api: ManagedNode) -> None:
    await api.apply(toy("alice"), toy("bob"), toy("elsewhere"), owner="manual")
    await api.apply(toy("alice", owner="manual"), toy("bob", owner="manual"), owner="git", prune=True)
    result = await api.apply(toy("alice", owner="manual"), owner="git", prune=True)
    assert actions(result) == {"alice": "unchanged", "bob": "deleted"}
    assert (await api.get("/resources/Toy/elsewhere"))["owner"] == "manual"


async def test_owner_stays_until_another_is_named(api: ManagedNode) -> None:
    for size, owner, expected in [(1, "red", "red"), (2, "", "red"), (2, "blue", "blue")]:
        await api.apply(toy("a", size), owner=owner)
        assert (await api.get("/resources/Toy/a"))["owner"] == expected


async def test_taking_over_a_resource_is_warned_about(api: ManagedNode) -> None:
    assert (await api.apply(toy("a"), owner="red"))["warnings"] == []
    (warning,) = (await api.apply(toy("a"), owner="blue"))["warnings"]
    assert warning == "Toy a belonged to the owner red, and passes to blue"
    assert (await api.apply(toy("a", 7)))["warnings"] == ["Toy a belongs to the owner blue"]


async def test_prune_without_an_owner_or_a_project_is_refused(api: ManagedNode) -> None:
    await api.apply(toy("unowned"))
    assert [*problems(await api.try_apply(toy("a"), prune=True))] == ["owner"]
    assert [*await sizes(api)] == ["unowned"]


async def test_shortening_the_history_is_warned_about(api: ManagedNode) -> None:
    (warning,) = (
        await api.apply(document("ClusterSettings", "default", {"history": {"max_events": 5}}), dry_run=True)
    )["warnings"]
    assert warning.startswith("history.max_events falls from 10000000 to 5")


@pytest.mark.parametrize("field_type", [Secret | None, tuple[Secret, ...]])
def test_kind_with_a_secret_that_would_not_be_encrypted_is_refused(field_type: type) -> None:
    spec_type = msgspec.defstruct("Leaky", [("token", field_type)], bases=(ResourceSpec,), frozen=True)
    with pytest.raises(TypeError, match="would not be encrypted"):
        ResourceKind("Leaky", spec_type)  # type: ignore[type-var]


async def test_count_of_a_kind_is_limited_after_pruning(api: ManagedNode) -> None:
    a, b, c = (document("Scarce", name) for name in "abc")
    await api.apply(a, b, owner="git")
    assert "at most 2" in problems(await api.try_apply(a, c))["resources[1].kind"]
    await api.apply(a, c, owner="git", prune=True)
    assert [*await sizes(api)] == ["a", "c"]


async def test_change_that_does_not_fit_in_one_command_is_refused(api: ManagedNode) -> None:
    large = [document("Toy", f"t{number}", {"text": "x" * 60_000}) for number in range(20)]
    assert "apply fewer resources" in problems(await api.try_apply(*large), 413)[""]
    assert await sizes(api) == {}


async def test_new_kind_and_new_field_wait_for_the_cluster_version(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents = document("Future", "a"), document("Toy", "b", {"color": "red"})
    found = problems(await api.try_apply(*documents))
    assert [*found] == ["resources[0].kind", "resources[1].spec.color"]
    assert all(f"needs cluster version {NEXT_VERSION}" in message for message in found.values())
    assert (await api.try_apply(document("Toy", "b", {"color": ""}))).status_code == 400  # A default is stored too.
    await api.apply(document("Toy", "b", {}))
    assert (await api.get("/resources/Toy/b"))["spec"] == {}
    await raise_to_next_version(api.services.proposer, monkeypatch)
    assert actions(await api.apply(*documents)) == {"a": "created", "b": "updated"}


async def test_one_of_several_concurrent_conditional_applies_wins(api: ManagedNode) -> None:
    responses = await asyncio.gather(*(api.try_apply(toy("a", n, version=0), toy("b", n)) for n in range(8)))
    statuses = [response.status_code for response in responses]
    assert sorted(statuses) == [200, *[409] * 7]
    assert await sizes(api) == dict.fromkeys("ab", statuses.index(200))


async def test_concurrent_unconditional_applies_all_succeed(api: ManagedNode) -> None:
    results = await asyncio.gather(*(api.apply(toy("a", n), toy("b", n)) for n in range(6)))
    last = max(range(6), key=lambda n: results[n]["changes"][0]["after"]["version"])
    assert await sizes(api) == {"a": last, "b": last}


async def test_concurrent_applies_cannot_combine_into_a_contradiction(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    interfere(api, monkeypatch, LEFT)
    assert "exclude" in problems(await api.try_apply(RIGHT))["resources[0].spec"]


async def test_concurrent_change_to_an_unchanged_document_is_noticed(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.apply(toy("a", 1), toy("b", 1))
    interfere(api, monkeypatch, toy("a", 2), toy("b", 1))
    await api.apply(toy("a", 1), toy("b", 2))
    assert await sizes(api) == {"a": 1, "b": 2}


async def test_prune_notices_a_concurrent_change_of_ownership(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.apply(toy("taken"), owner="red")
    interfere(api, monkeypatch, toy("taken", owner="blue"), toy("late", owner="red"))
    assert actions(await api.apply(owner="red", prune=True)) == {"late": "deleted"}


async def test_apply_gives_up_if_it_keeps_losing_races(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RETRY_SECONDS", 0)
    interfere(api, monkeypatch, toy("a", 2))
    assert "nothing was changed" in problems(await api.try_apply(toy("a"), toy("b")), 409)[""]
    assert await sizes(api) == {"a": 2}


class Section(ResourceSpec, frozen=True):
    delay_seconds: Annotated[int, since(NEXT_VERSION)] = 0


class Sections(ResourceSpec, frozen=True):
    one: Section | None = None
    listed: tuple[Section, ...] = ()
    named: dict[str, Section] = {}  # noqa: RUF012


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"one": {"delay": "1s"}}, "spec.one.delay"),
        ({"listed": [{}, {"delay": "0s"}]}, "spec.listed[1].delay"),
        ({"named": {"a": {"delay_seconds": 1}}}, "spec.named.a.delay"),
    ],
)
def test_nested_field_waits_for_the_cluster_version(spec, field):
    kinds = {"Sections": ResourceKind("Sections", Sections)}
    resource = ResourceDocument(kind="Sections", name="a", spec=spec)
    with pytest.raises(InvalidRequest, match=f"needs cluster version {NEXT_VERSION}") as raised:
        validate(resource, kinds, NEXT_VERSION - 1)
    assert [problem.field for problem in raised.value.problems] == [field]
    assert validate(resource, kinds, NEXT_VERSION).keys() == spec.keys()
