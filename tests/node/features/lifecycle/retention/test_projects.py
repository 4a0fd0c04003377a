"""A project's retention policies neither override the cluster-wide ones nor affect other projects."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.images import RemoveImages
from node.features.lifecycle.retention import pins, runs, schedule
from node.features.lifecycle.retention.kinds import PIN, RetentionPolicy, ignored_principals
from tests.support.access import advance_wall_clock, secured_node
from tests.support.gateway.controllers import controller_context, in_background
from tests.support.identity.project_resources import in_project, maintainer_of, projects
from tests.support.lifecycle.retention import Repo, policy, signature_tag
from tests.support.management import Json, problems
from tests.support.waiting import until


def own_policy(project: str = "team", **spec: Any) -> Json:
    return in_project(project, "RetentionPolicy", **{"max_removed_percent": 100, **spec})


async def test_cluster_wide_policy_keeps_its_tags_and_untagged_images(
    repo: Repo, monkeypatch: pytest.MonkeyPatch
) -> None:
    *_, untagged = await repo.images("v1", "v2", "ci-1", "ci-2", "")
    await repo.api.apply(*projects("team"), own_policy(keep_last=1, remove_untagged_after="1s"))
    advance_wall_clock(monkeypatch, 2000)
    assert (await repo.decisions())[untagged].startswith("remove")

    await repo.api.apply(policy(tags=["v*"], keep_last=5))
    await repo.run()
    assert set(await repo.tags()) == {"v1", "v2", "ci-2"}
    assert (await repo.decisions())[untagged] == "keep: untagged, and the cluster-wide policy policy keeps it"

    for seconds, action in ((3000, "keep"), (1000, "remove")):
        await repo.api.apply(policy(tags=[], remove_untagged_after=f"{seconds}s"))
        assert (await repo.decisions())[untagged].startswith(action)


async def test_longer_limit_does_not_select_more_signatures(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.image(signature_tag(f"sha256:{'0' * 64}"))
    cluster_wide = policy(tags=[], remove_untagged_after="1s")
    await repo.api.apply(*projects("team"), cluster_wide, own_policy(remove_untagged_after="2s"))
    advance_wall_clock(monkeypatch, 10)
    assert (await repo.run())["id"] is None


def test_project_cannot_hide_pulls_from_a_cluster_wide_policy() -> None:
    own = RetentionPolicy(repositories=("team/**",), keep_last=1, ignore_pulls_by=("robot:prod",))
    by_count = RetentionPolicy(repositories=("**",), keep_last=1)
    by_pulls = RetentionPolicy(repositories=("**",), keep_pulled_within_seconds=1, ignore_pulls_by=("robot:scan",))
    assert ignored_principals({"team/own": own, "all": by_count}) == set()
    assert ignored_principals({"team/own": own, "all": by_pulls}) == {"robot:scan"}


async def test_only_a_cluster_wide_policy_can_ignore_pulls(repo: Repo) -> None:
    spec: Json = {"keep_last": 1, "ignore_pulls_by": ["robot:prod"]}
    await repo.api.apply(*projects("team"), policy(**spec))
    response = await repo.api.client.post("/apply", json={"resources": [own_policy(**spec)]})
    (message,) = problems(response).values()
    assert "team/own belongs to a project, so it cannot have ignore_pulls_by" in message


async def test_scheduled_run_obeys_the_cluster_wide_share(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images(*(f"ci-{number}" for number in range(11)))
    cluster_wide = policy(keep_tags=["v*"], max_removed_percent=10, interval="0s")
    await repo.api.apply(*projects("team"), cluster_wide, own_policy(keep_last=1, interval="1000s"))
    advance_wall_clock(monkeypatch, 2000)
    async with in_background(schedule.RetentionJob.run(controller_context(repo.api, "retention"))):
        await until(lambda: repo.api.items("/retention/runs", project="team"))
    (run,) = await repo.api.items("/retention/runs", project="team")
    assert "more than 10%" in run["held"][0]["unusual"]


async def test_stuck_run_delays_no_other_project(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images("a", "b")
    await Repo(repo.api, "slow/app").images("a", "b")
    policies = [own_policy("slow", keep_last=1, interval="1s"), own_policy(keep_last=1, interval="1000s")]
    await repo.api.apply(*projects("slow", "team"), *policies)
    compute_plan = runs.compute_plan

    async def hang_in_one_project(*arguments: Any) -> Any:
        if "slow/app" in arguments[2].repositories:
            await asyncio.Event().wait()
        return await compute_plan(*arguments)

    async def has_run() -> bool:
        return set(await repo.tags()) == {"b"}

    monkeypatch.setattr(runs, "compute_plan", hang_in_one_project)
    advance_wall_clock(monkeypatch, 2000)
    async with in_background(schedule.RetentionJob.run(controller_context(repo.api, "retention"))):
        await until(has_run)


async def test_change_stops_a_run_only_in_its_own_project(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    other = Repo(repo.api, "other/app")
    await repo.images("a", "b")
    await other.images("a", "b")
    await repo.api.apply(*projects("other"), policy(repositories=["**"], keep_last=1))
    proposer_type = type(repo.api.services.proposer)
    propose = proposer_type.propose

    async def change_first(self: Any, command: Command, *arguments: Any, **options: Any) -> CommandResult:
        if isinstance(command, RemoveImages):
            await repo.api.apply(own_policy("other", keep_tags=["*"]))
        return await propose(self, command, *arguments, **options)

    monkeypatch.setattr(proposer_type, "propose", change_first)
    await repo.run()
    assert (set(await repo.tags()), set(await other.tags())) == ({"b"}, {"a", "b"})


async def test_maintainer_sees_and_displaces_only_own_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "MAX_RUNS", 2)
    monkeypatch.setattr(runs, "MAX_RUNS_PER_PROJECT", 2)
    async with secured_node(tmp_path) as node:
        await node.admin.apply(*projects("team", "other"), own_policy(keep_last=1), own_policy("other", keep_last=1))
        lead = await maintainer_of(node, "team")
        other = Repo(node.admin, "other/app")
        await other.images("a", "b")
        foreign = [(await other.run())["id"]]
        await other.images("c")
        foreign.append((await other.run(repositories="other/**"))["id"])

        own = []
        for number in range(3):
            await Repo(node.admin).images(f"a{number}", f"b{number}")
            own.append((await node.call(lead, "POST", "/retention/runs")).json()["id"])

        for query in ({}, {"project": "team"}):
            listed = (await node.call(lead, "GET", "/retention/runs", **query)).json()["items"]
            assert [run["id"] for run in listed] == own[:0:-1]
        assert {run["id"] for run in await node.admin.items("/retention/runs")} == {foreign[0], *own[1:]}
        assert [run["id"] for run in await node.admin.items("/retention/runs", project="other")] == foreign[::-1]
        assert problems(await node.call(lead, "GET", "/retention/runs", project="other"), 403)
        assert problems(await node.call(lead, "POST", "/retention/undo", run=foreign[1]), 404)
        assert (await node.call(lead, "POST", "/retention/undo", run=own[-1])).json()["tags"] == 2
        assert (await node.admin.items("/retention/runs", project="team"))[0]["undone"]


async def test_one_project_cannot_use_up_the_pins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pins, "GUARANTEED_PER_PROJECT", 1)
    monkeypatch.setitem(PIN.__dict__, "max_count", 4)
    async with secured_node(tmp_path) as node:
        await Repo(node.admin).image("v1")
        await Repo(node.admin, "other/app").image("v1")
        robots = [await node.robot(f"robot{number}", "writer", "**") for number in range(3)]

        async def pin(number: int, repository: str) -> int:
            images = [{"repository": repository, "reference": "v1"}]
            return (await node.call(robots[number], "POST", "/pins", images=images)).status_code

        assert [await pin(number, "team/app") for number in (0, 1, 2, 0)] == [200, 200, 409, 200]
        assert await pin(0, "other/app") == 200
