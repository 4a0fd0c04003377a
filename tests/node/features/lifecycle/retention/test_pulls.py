"""Last-pull rules see every pull that counts, whether or not it has reached the log."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.images import LastPull, RecordPulls
from consensus.state.commands.usage import DAY_MS, RecordUsage, UsageCount, UsageKind
from consensus.system import clock, sqlite
from node.cluster.former_members import RecordGap
from node.features.identity.pulls.file import RC2_PULLS_FILE
from node.features.lifecycle.retention import pulls, timeline
from node.features.lifecycle.retention.decisions import CANARY_TYPE
from node.replicator.incoming import USAGE_FILE
from tests.support.access import advance_wall_clock
from tests.support.consensus.state_node import mark_as_restored
from tests.support.gateway.pulls import pull_of, record_pulls
from tests.support.lifecycle.retention import Repo, policy, signature_tag
from tests.support.management import managed_node
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


def record(repo: Repo, *digests: str, principal: str = "user:alice") -> None:
    record_pulls(repo.api.node.directory, *(pull_of(repo.name, digest, principal) for digest in digests))


def pending(repo: Repo) -> int:
    with closing(sqlite.connect(repo.api.node.directory / USAGE_FILE)) as connection:
        return int(connection.execute("SELECT count(*) FROM pulls").fetchone()[0])


async def move_to_log(repo: Repo, monkeypatch: pytest.MonkeyPatch, remaining: int) -> None:
    monkeypatch.setattr(pulls, "CHECK_SECONDS", 0.01)
    node = repo.api.node
    context = Mock(
        config=node.config,
        propose_or_raise=node.proposer.propose,
        read_local=AsyncMock(wraps=node.state_reader.read_blocking),
    )
    task = asyncio.create_task(pulls.log_pulls(cast("Any", context)))
    await until(lambda: pending(repo) == remaining)
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


async def test_only_pulls_by_users_keep_an_image(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    pulled, scanned, idle, child = await repo.images("pulled", "scanned", "idle", "")
    canary, signature = await repo.image("canary", artifactType=CANARY_TYPE), await repo.image(signature_tag(idle))
    await repo.index("index", child)
    await repo.api.apply(policy(keep_pulled_within="1000s", ignore_pulls_by=["robot:scanner"]))
    advance_wall_clock(monkeypatch, 2000)
    fresh = await repo.image("fresh")
    monkeypatch.setattr(pulls, "PAGE_SIZE", 2)
    record(repo, pulled, canary, child, signature)
    record(repo, scanned, principal="robot:scanner")
    assert (await repo.decisions())["pulled"].startswith("keep: pulled 0.")
    await repo.run()
    assert await repo.manifests() == {pulled, child, fresh}


async def test_pull_that_is_not_in_the_log_counts_after_a_rename(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    pulled, _ = await repo.images("pulled", "idle")
    await repo.api.apply(policy(keep_pulled_within="1000s"))
    advance_wall_clock(monkeypatch, 2000)
    record(repo, pulled)
    renamed = Repo(repo.api, f"{repo.name}-renamed", repo.pushed)
    await repo.api.post(f"/repository-renames/{repo.name}", target=renamed.name)
    counts = await repo.api.get(f"/pull-counts/{renamed.name}", digests=pulled)
    assert counts["images"][pulled]["last_pull"]
    await renamed.run()
    assert await renamed.manifests() == {pulled}


async def test_untagged_images_can_expire_by_pulls_alone(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    tagged, pulled, _ = await repo.images("v1", "", "")
    await repo.api.apply(policy(tags=[], remove_untagged_after="1s", keep_pulled_within="1000s"))
    advance_wall_clock(monkeypatch, 2000)
    record(repo, pulled)
    await repo.run()
    assert await repo.manifests() == {tagged, pulled}


async def test_rules_wait_for_a_full_period_after_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with managed_node(tmp_path) as api:
        repo = Repo(api)
        await repo.image("old")
        advance_wall_clock(monkeypatch, 5000)
        mark_as_restored(api.services.this_member.state_dir)
        new = await repo.image()
        await api.apply(policy(keep_pulled_within="1000s", remove_untagged_after="1s"))
        advance_wall_clock(monkeypatch, 10)
        decisions = await repo.decisions()
        assert decisions["old"].startswith("keep: pulls are unknown before a restore")
        assert decisions[new].startswith("remove")
        advance_wall_clock(monkeypatch, 1000)
        assert (await repo.decisions())["old"].startswith("remove")


async def test_restored_image_keeps_its_last_pull(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    pulled, _ = await repo.images("v1", "v2")
    advance_wall_clock(monkeypatch, 5000)
    pull = LastPull(RepositoryName(repo.name), Digest.parse(pulled), clock.wall_ms())
    await repo.api.node.proposer.propose(RecordPulls((pull,)))
    await repo.api.apply(policy(keep_last=1))
    await repo.api.post("/retention/undo", run=(await repo.run())["id"])
    await repo.api.apply(policy(keep_last=1, keep_pulled_within="1000s"))
    assert (await repo.decisions())["v1"].startswith("keep: pulled")


async def test_pulled_image_outlives_its_tag_under_a_rule_for_untagged_images(repo: Repo) -> None:
    pulled, _, newest = await repo.images("ci-1", "ci-2", "ci-3")
    untagged = policy("untagged", tags=[], remove_untagged_after="1000s", keep_pulled_within="1000s")
    await repo.api.apply(policy(keep_last=1), untagged)
    record(repo, pulled)
    await repo.run()
    assert ([*await repo.tags()], await repo.manifests()) == (["ci-3"], {pulled, newest})


async def test_pulls_move_to_the_log_after_an_hour(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second, _ = await repo.images("first", "second", "idle")
    await repo.api.apply(policy(keep_pulled_within="10000s"))
    advance_wall_clock(monkeypatch, 20_000)
    record(repo, first)
    advance_wall_clock(monkeypatch, 3700)
    record(repo, second)
    await move_to_log(repo, monkeypatch, remaining=1)
    await repo.run()
    assert [*await repo.tags()] == ["first", "second"]


async def test_unreadable_pulls_stop_only_last_pull_rules(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.images("app", "ci-1", "ci-2")
    await repo.api.apply(policy("a", tags=["app"], keep_pulled_within="1s"), policy("b", tags=["ci-*"], keep_last=1))
    advance_wall_clock(monkeypatch, 10)
    (repo.api.node.directory / RC2_PULLS_FILE).write_bytes(b"corrupt" * 1000)
    record(repo, repo.pushed[0])  # A gateway keeps serving.
    assert (await repo.decisions())["app"] == "keep: waiting for the pulls of region eu"
    assert (await repo.run())["unknown_regions"] == ["eu"]
    assert [*await repo.tags()] == ["app", "ci-2"]


async def test_pull_survives_many_renames_and_a_pull_of_the_old_name(
    repo: Repo, monkeypatch: pytest.MonkeyPatch
) -> None:
    pulled, idle = await repo.images("pulled", "idle")
    await repo.api.apply(policy(keep_pulled_within="10000s"))
    advance_wall_clock(monkeypatch, 20_000)
    record(repo, pulled)
    name = repo.name
    for _ in range(17):
        await repo.api.post(f"/repository-renames/{name}", target=f"{name}x")
        name += "x"

    advance_wall_clock(monkeypatch, 600)
    record(repo, pulled, idle)
    advance_wall_clock(monkeypatch, 3700)
    await move_to_log(repo, monkeypatch, remaining=0)
    renamed = Repo(repo.api, name, repo.pushed)
    await renamed.run()
    assert await renamed.manifests() == {pulled}


@pytest.mark.parametrize(("target", "expected"), [("team/api", 11), ("shop/api", 1)])
async def test_pull_counts_follow_a_rename(
    repo: Repo, monkeypatch: pytest.MonkeyPatch, target: str, expected: int
) -> None:
    digest = await repo.image("v1")
    day = clock.cluster_ms() // DAY_MS + 1
    noon_ms = day * DAY_MS + DAY_MS // 2
    advance_wall_clock(monkeypatch, (noon_ms - clock.cluster_ms()) // 1000)
    await repo.api.post(f"/repository-renames/{repo.name}", target=target)
    advance_wall_clock(monkeypatch, DAY_MS // 1000)

    counts = tuple(
        UsageCount(day + offset, UsageKind.IMAGE_PULLS, "team", repo.name, digest, amount)
        for offset, amount in ((-1, 1), (0, 10), (1, 100))
    )
    await repo.api.node.proposer.propose(RecordUsage("file", 1, "", "", "", since_ms=0, until_ms=0, counts=counts))
    reply = await repo.api.get(f"/pull-counts/{target}", digests=digest)
    assert reply["images"][digest]["pulls"] == expected


async def test_rules_wait_for_a_full_period_after_a_member_was_lost(
    repo: Repo, monkeypatch: pytest.MonkeyPatch
) -> None:
    await repo.image("old")
    await repo.api.apply(policy(keep_pulled_within="1000s"))
    advance_wall_clock(monkeypatch, 5000)
    gap = RecordGap("ap-1", clock.wall_ms())
    monkeypatch.setattr(timeline, "record_gaps", lambda _: [gap])

    advance_wall_clock(monkeypatch, 900)
    assert (await repo.decisions())["old"].startswith("keep: the pulls of ap-1 are unknown")
    advance_wall_clock(monkeypatch, 200)
    assert (await repo.decisions())["old"].startswith("remove")
