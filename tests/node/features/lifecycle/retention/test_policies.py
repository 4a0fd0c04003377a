"""The rules of retention policies, the confirmation of unusual runs, and undo."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.events import TrimEvents
from consensus.state.commands.images import RemoveImages
from consensus.state.commands.manifests import ExpireManifests
from consensus.state.read.gc_queries import has_expired_manifests
from consensus.system import clock
from node.features.lifecycle.retention import planner, runs
from tests.support.access import advance_wall_clock, secured_node
from tests.support.lifecycle.retention import Repo, policy, signature_tag
from tests.support.management import document, problems

pytestmark = pytest.mark.e2e


def builds(count: int) -> list[str]:
    return [f"ci-{number:02d}" for number in range(count)]


async def test_per_image_counts_images_by_their_newest_tag_and_keeps_them_whole(repo: Repo) -> None:
    retagged, _, released, child, newest = await repo.images("ci-1", "ci-2", "ci-3", "ci-4", "ci-5")
    await repo.index("multi", child)
    for digest, tag in ((released, "v1"), (newest, "ci-latest"), (retagged, "ci-promoted")):
        await repo.push_again(digest, tag)
    await repo.image("ci-note", subject=newest)

    await repo.api.apply(policy(tags=["ci-*"], keep_last=2, per_image=True))
    decisions = await repo.decisions()
    assert [name for name in decisions if name.startswith("ci-") and "remove" in decisions[name]] == ["ci-2"]
    assert decisions["ci-3"] == "keep: policy policy: the same image as v1, which stays"
    assert decisions["ci-4"] == "keep: policy policy: belongs to another image"


async def test_except_tags_limits_only_its_own_policy(repo: Repo) -> None:
    await repo.images("dev-1", "v1", "old", "dev-2", "new")
    await repo.api.apply(
        policy(keep_last=1, except_tags=["new", "old"]),
        policy("releases", keep_tags=["*"], except_tags=["dev-*", "old"]),
    )
    await repo.run()
    assert set(await repo.tags()) == {"v1", "old", "dev-2", "new"}


async def test_keep_last_counts_selected_tags_by_the_time_at_which_they_were_set(repo: Repo) -> None:
    oldest, second, *_ = await repo.images("ci-1", "ci-2", "ci-3", "other")
    await repo.push_again(oldest, "ci-promoted")
    await repo.api.apply(policy(tags=["ci-*"], keep_last=2))
    assert await repo.decisions() == {
        "ci-1": "remove: policy policy: not among the 2 newest",
        "ci-2": "remove: policy policy: not among the 2 newest",
        second: "remove: has the tag ci-2, which is removed",
        "ci-3": "keep: policy policy: one of the 2 newest",
        "ci-promoted": "keep: policy policy: one of the 2 newest",
        "other": "keep: no policy selects this tag",
    }
    run = await repo.run()
    assert (run["tags"], run["manifests"], run["skipped"]) == (2, 1, 0)
    assert await repo.manifests() == {*repo.pushed} - {second}
    assert (await repo.run())["id"] is None


async def test_any_policy_that_keeps_a_tag_wins(repo: Repo) -> None:
    await repo.images("latest", "ci-1", "ci-2", "ci-3", "ci-4")
    keep_more, keep_latest = policy("b", tags=["ci-*"], keep_last=3), policy("c", keep_tags=["latest"])
    await repo.api.apply(policy("a", keep_last=1), keep_more, keep_latest)
    await repo.run()
    assert [*await repo.tags()] == ["ci-2", "ci-3", "ci-4", "latest"]


@pytest.mark.parametrize(
    ("rule", "removed"),
    [
        ({"keep_majors": 1}, "1.0.0 1.9.0 1.9.1 1.10.0 1.10.0-alpine 1.11.0-rc.1"),
        ({"keep_minors": 1}, "1.0.0 1.9.0 1.9.1"),
        ({"keep_patches": 1}, "1.9.0 v2.0.0 2.0.0-rc.1"),
        ({"keep_majors": 2, "keep_minors": 2, "keep_patches": 1}, "1.0.0 1.9.0 v2.0.0 2.0.0-rc.1"),
    ],
)
async def test_version_rules_rank_releases_and_spare_other_tags(repo: Repo, rule: dict[str, Any], removed: str) -> None:
    versions = ["v2.0.1", "v2.0.0", "2.0.0-rc.1", "3.0.0-rc.1", "1.10.0", "1.10.0-alpine", "1.11.0-rc.1", "1.9.1"]
    versions += ["1.9.0", "1.0.0", "1.9", "latest"]
    await repo.images(*versions)
    await repo.api.apply(policy(**rule))
    await repo.run()
    assert {*versions} - {*await repo.tags()} == {*removed.split()}


async def test_version_with_build_metadata_is_a_release(repo: Repo) -> None:
    await repo.images("1.3.0", "1.3.1-rc.1_b5", "1.4.0_up1", "1.4.0_up2", "1.5.0")
    await repo.api.apply(policy(keep_minors=2))
    await repo.run()
    assert [*await repo.tags()] == ["1.4.0_up1", "1.4.0_up2", "1.5.0"]


async def test_ages_count_from_the_last_change(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    replaced, _, by_digest = await repo.images("latest", "old", "")
    await repo.api.apply(policy(keep_younger_than="1000s", remove_untagged_after="1000s"))
    advance_wall_clock(monkeypatch, 2000)
    current, young = await repo.images("latest", "")  # The second may be the child of an index that is on its way.
    assert (await repo.decisions())[by_digest].startswith("remove: policy policy: untagged for 33.")
    await repo.run()
    assert await repo.manifests() == {replaced, current, young}


async def test_untagged_images_stay_unless_a_policy_expires_them(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    digest = await repo.image()
    await repo.api.apply(policy(keep_last=1))
    advance_wall_clock(monkeypatch, 10**8)
    assert await repo.decisions() == {digest: "keep: untagged, and no policy sets remove_untagged_after"}


async def test_children_and_signatures_go_and_come_back_with_their_image(repo: Repo) -> None:
    own, shared = await repo.images("", "")
    old = await repo.index("ci-1", own, shared)
    sbom = await repo.image(subject=old)
    removed = {own, old, sbom, await repo.image(subject=sbom), await repo.image(signature_tag(own))}
    await repo.image(signature_tag(await repo.index("ci-2", shared)))  # It must not count as the newest tag.
    tags = await repo.tags()
    await repo.api.apply(policy(keep_last=1))
    await repo.run()
    assert await repo.manifests() == {*repo.pushed} - removed
    assert len(await repo.tags()) == 2
    await repo.api.post("/rollbacks", repositories=repo.name, tags="ci-1")
    assert (await repo.manifests(), await repo.tags()) == ({*repo.pushed}, tags)


async def test_signatures_without_their_subject(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    deleted, elsewhere = await repo.image("v1"), await Repo(repo.api, "other/app").image("v1")
    orphans = {await repo.image(subject=deleted), await repo.image(signature_tag(deleted))}
    foreign, early = await repo.images(signature_tag(elsewhere), signature_tag(f"sha256:{'0' * 64}"))
    await repo.delete(deleted)
    await repo.api.apply(policy(remove_untagged_after="1000s"))
    await repo.run()
    assert await repo.manifests() == {*repo.pushed} - {deleted, *orphans} == {foreign, early}
    advance_wall_clock(monkeypatch, 2000)
    await repo.run()
    assert await repo.manifests() == {foreign}


async def test_replaced_signatures_and_self_references_leave_nothing_behind(repo: Repo) -> None:
    old = await repo.image("ci-1")
    await repo.images(signature_tag(old), signature_tag(old))
    first, second = await repo.image(subject=old), await repo.image(subject=old)
    for referrers in ([first], [first, second]):  # A client without the referrers API maintains this index.
        await repo.index(old.replace(":", "-"), *referrers)
    await repo.push_again(own := await repo.image(), own.replace(":", "-"))
    newest = await repo.image("ci-2")
    await repo.api.apply(policy(keep_last=1))
    await repo.run()
    assert await repo.manifests() == {newest}


@pytest.mark.parametrize("spec", [{"tags": []}, {"keep_tags": ["sha256-*"]}])
async def test_foreign_signatures_can_be_kept(
    repo: Repo, monkeypatch: pytest.MonkeyPatch, spec: dict[str, Any]
) -> None:
    await repo.image(signature_tag(f"sha256:{'0' * 64}"))
    await repo.api.apply(policy(remove_untagged_after="1s", **spec))
    advance_wall_clock(monkeypatch, 10)
    assert (await repo.run())["id"] is None


@pytest.mark.parametrize(("majors", "kept"), [(1, 1), (5, 3)])
async def test_major_version_without_a_release_is_kept_within_the_limit(repo: Repo, majors: int, kept: int) -> None:
    await repo.images("0.9.0-beta", "1.9.0-alpine", "2.0.0")
    await repo.api.apply(policy(keep_majors=majors))
    await repo.run()
    assert len(await repo.tags()) == kept


async def test_child_that_was_pushed_again_waits_for_its_new_index(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    child = await repo.image()
    await repo.index("ci-1", child)
    await repo.image("ci-2")
    advance_wall_clock(monkeypatch, 10)
    await repo.push_again(child)
    await repo.api.apply(policy(keep_last=1))
    assert (await repo.run())["manifests"] == 1
    assert await repo.index("ci-3", child)


async def test_pins_and_immutability_protect_tags(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images("pinned", "undeletable", "unmovable", "newest")
    await repo.pin("pinned", 100)
    rules = {"undeletable": {"allow_move": True}, "unmovable": {"allow_delete": True}}
    for name, spec in rules.items():
        await repo.api.apply(document("TagRule", name, {"repositories": ["**"], "immutable": [name], **spec}))
    await repo.api.apply(policy(keep_last=1))
    decisions = await repo.decisions()
    assert decisions["pinned"] == "keep: pinned"
    assert decisions["undeletable"] == "keep: TagRule undeletable forbids its deletion"
    await repo.run()
    assert [*await repo.tags()] == ["newest", "pinned", "undeletable"]
    advance_wall_clock(monkeypatch, 200)
    await repo.run()
    assert [*await repo.tags()] == ["newest", "undeletable"]


@pytest.mark.parametrize(("tags", "keep_last", "is_unusual"), [(20, 10, False), (21, 10, True), (10, 1, False)])
async def test_unusual_share_needs_confirmation(repo: Repo, tags: int, keep_last: int, is_unusual: bool) -> None:
    await repo.images(*builds(tags))
    await Repo(repo.api, "team/small").images("a", "b")
    await repo.api.apply(document("RetentionPolicy", "p", {"repositories": ["team/**"], "keep_last": keep_last}))
    response = await repo.api.client.post("/retention/runs", json={})
    if is_unusual:
        assert "in team/app, 11 of 21 tags and untagged images would be removed" in problems(response, 409)[""]
        assert len(await repo.tags()) == tags
        await repo.run(confirm=True)
    assert len(await repo.tags()) == keep_last


async def test_removing_every_tag_needs_confirmation(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.image("only")
    await repo.api.apply(policy(keep_younger_than="1s", max_removed_percent=99))
    advance_wall_clock(monkeypatch, 10)
    assert "every tag would be removed" in problems(await repo.api.client.post("/retention/runs", json={}), 409)[""]


async def test_run_with_a_plan_removes_nothing_else(repo: Repo) -> None:
    await repo.images(*builds(3))
    await repo.api.apply(policy(keep_last=2))
    plan = (await repo.api.get("/retention/preview"))["plan"]
    await repo.image("ci-later")  # Without the plan, this would displace ci-01.
    assert (await repo.run(plan=plan))["tags"] == 1
    plan = (await repo.api.get("/retention/preview"))["plan"]
    await repo.api.apply(policy(keep_last=1))
    assert "preview again" in problems(await repo.api.client.post("/retention/runs", json={"plan": plan}), 409)[""]
    assert [*await repo.tags()] == ["ci-01", "ci-02", "ci-later"]


async def test_changing_a_policy_ends_a_run(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images(*builds(4))
    await repo.api.apply(policy(keep_last=1))
    propose = repo.api.services.proposer.propose

    async def propose_and_change(command: Command) -> CommandResult:
        result = await propose(command)
        if isinstance(command, RemoveImages):
            await repo.api.apply(policy(keep_last=100))
        return result

    monkeypatch.setattr(planner, "BATCH_STEPS", 1)
    monkeypatch.setattr(repo.api.services.proposer, "propose", propose_and_change)
    run = await repo.run()
    assert (run["tags"], run["manifests"], run["skipped"]) == (1, 1, 4)


async def test_restored_tags_do_not_displace_the_newest(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    now_ms = clock.wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)  # All tags get the same time.
    await repo.images(*builds(4))
    await repo.api.apply(policy(keep_last=2))
    await repo.api.node.proposer.propose(TrimEvents(10**6, 0))
    for _ in range(3):
        advance_wall_clock(monkeypatch, 10)
        run = await repo.run()
        assert [*await repo.tags()] == ["ci-02", "ci-03"]
        assert await repo.api.post("/retention/undo", run=run["id"]) == {"tags": 2, "manifests": 2, "skipped": 0}
    assert [(each["tags"], each["undone"]) for each in await repo.api.items("/retention/runs")] == [(2, True)] * 3


async def test_records_of_removed_tags_expire_with_the_rollback_window(repo: Repo) -> None:
    await repo.push_again(await repo.image("ci-1"), "ci-2")
    await repo.api.apply(policy(keep_last=1))
    assert (await repo.run())["manifests"] == 0
    has_expired = partial(has_expired_manifests, before_ms=clock.wall_ms())
    assert repo.api.node.state_reader.read_blocking(has_expired)
    await repo.api.node.proposer.propose(ExpireManifests(clock.wall_ms(), 0))
    assert not repo.api.node.state_reader.read_blocking(has_expired)


async def test_undo_leaves_new_tags_alone_and_exceeds_the_quota(repo: Repo) -> None:
    await repo.images(*builds(3))
    await repo.api.apply(policy(keep_last=1), document("Quota", "team", {"max_tags": 2}))
    run_id = (await repo.run())["id"]
    replacement = await repo.image("ci-00")
    assert await repo.api.post("/retention/undo", run=run_id) == {"tags": 1, "manifests": 2, "skipped": 1}
    assert (await repo.tags())["ci-00"] == replacement
    assert problems(await repo.api.client.post("/retention/undo", json={"run": 1}), 404)


async def test_preview_of_a_thousand_images_starts_no_process(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images(*builds(2))
    await repo.api.apply(policy(keep_last=1))
    sizes = {repo.name: 2000}
    monkeypatch.setattr("node.features.lifecycle.retention.queries.repository_sizes", Mock(return_value=sizes))
    monkeypatch.setattr(runs, "_plan_in_process", None)
    assert (await repo.decisions())["ci-00"].startswith("remove")


async def test_large_plan_is_made_in_another_process(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images(*builds(3))
    await repo.api.apply(policy(keep_last=1))
    expected = await repo.decisions()
    monkeypatch.setattr(runs, "MAX_IN_THREAD", 0)
    monkeypatch.setattr(runs, "make_plan", None)
    assert await repo.decisions() == expected
    monkeypatch.setattr(runs, "_PLANNER", "raise SystemExit(1)")
    assert problems(await repo.api.client.get("/retention/preview"), 503)


async def test_maintainers_reach_only_their_repositories(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        own, other = Repo(node.admin, "team/own"), Repo(node.admin, "team/other")
        for each in (own, other):
            await each.images("a", "b")
        await node.admin.apply(policy(keep_last=1))
        robot = await node.robot("ci", "maintainer", "team/own")
        assert "team/other" not in (await node.call(robot, "GET", "/retention/preview")).text
        assert (await node.call(robot, "POST", "/retention/runs")).json()["tags"] == 1
        run = await other.run()
        assert run["tags"] == 1
        assert (await node.call(robot, "POST", "/retention/undo", run=run["id"])).status_code == 404
        assert [*await other.tags()] == ["b"]


@pytest.mark.parametrize(
    "spec", [{}, {"keep_last": 0}, {"keep_last": 1, "tags": []}, {"keep_last": 1, "tags": ["a/b"]}]
)
async def test_policy_without_a_sensible_rule_is_refused(repo: Repo, spec: dict[str, Any]) -> None:
    assert problems(await repo.api.try_apply(policy(**spec)))


async def test_rollback_of_a_deletion_does_not_displace_newer_tags(repo: Repo) -> None:
    await repo.images("old", "new")
    (await repo.api.node.client.delete("/v2/team/app/manifests/old")).raise_for_status()
    await repo.api.post("/rollbacks", repositories="team/app", tags="old")
    assert {*await repo.tags()} == {"old", "new"}
    await repo.api.apply(policy(keep_last=1))
    await repo.run()
    assert [*await repo.tags()] == ["new"]


async def test_one_promotion_of_several_builds_loses_none_of_the_newest(repo: Repo) -> None:
    names = ["c", "b", "a"]
    await repo.images(*names)
    target = Repo(repo.api, "team/renamed")
    images = [{"source": f"{repo.name}:{name}", "target": target.name} for name in sorted(names)]
    await repo.api.post("/promotions", images=images)
    await target.image("later")
    await repo.api.apply(policy(keep_last=2))
    await repo.run()
    assert {"a", "later"} <= {*await target.tags()}


@pytest.mark.parametrize("is_index", [False, True])
async def test_image_that_is_named_after_another_image_outlives_it(repo: Repo, is_index: bool) -> None:
    old, _ = await repo.images("ci-1", "ci-2")
    name = old.replace(":", "-")
    await (repo.index(name, await repo.image()) if is_index else repo.image(name))
    await repo.api.apply(policy(tags=["ci-*"], keep_last=1))
    for _ in range(2):
        await repo.run()
        assert [*await repo.tags()] == ["ci-2", name]

    await repo.api.node.proposer.propose(ExpireManifests(clock.wall_ms() + 1000, 0))
    assert await repo.pull(name)


@pytest.mark.parametrize("is_pushed_twice", [False, True])
async def test_keep_last_leaves_no_platform_behind(repo: Repo, is_pushed_twice: bool) -> None:
    *platforms, old = await repo.docker_push("old")
    if is_pushed_twice:
        for platform in platforms:
            await repo.push_again(platform)
        await repo.push_again(old, "old")
    new = await repo.docker_push("new")

    await repo.api.apply(policy(keep_last=1))
    await repo.run()
    assert await repo.manifests() == set(new)
