"""Retention after a clock was wrong and has been corrected."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.images import LastPull, RecordPulls
from consensus.system import clock
from node.features.content.catalog.queries import Listing, find_tags
from tests.support.access import advance_wall_clock
from tests.support.lifecycle.retention import Repo, policy
from tests.support.management import managed_node

YEAR_SECONDS = 365 * 86_400


@contextmanager
def clock_off_by(seconds: int) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, seconds)
        yield


@pytest.mark.parametrize("seconds", [-600, YEAR_SECONDS])
async def test_the_log_orders_pushes_across_undo(tmp_path: Path, seconds: int) -> None:
    async with managed_node(tmp_path) as api:
        repo = Repo(api)
        await repo.images("d", "c")
        with clock_off_by(seconds):
            await repo.image("b")
        await repo.image("a")

        for count in (2, 1, 3):
            await api.apply(policy(keep_last=count))
            run = await repo.run()
            assert [*await repo.tags()] == ["a", "b", "c"][:count]
            await api.post("/retention/undo", run=run["id"])
        listing = Listing(text="", sort="updated", descending=False, offset=0, limit=10)
        listed = await api.services.read(partial(find_tags, repository=1, listing=listing))
        assert [tag.name for tag in listed] == ["d", "c", "b", "a"]


@pytest.mark.parametrize("seconds", [-YEAR_SECONDS, YEAR_SECONDS])
async def test_a_wrong_age_counts_from_the_next_event(
    repo: Repo, monkeypatch: pytest.MonkeyPatch, seconds: int
) -> None:
    await repo.image("latest")
    advance_wall_clock(monkeypatch, 5000)
    with clock_off_by(seconds):
        await repo.images("latest", "")
    await repo.api.apply(policy(keep_younger_than="1000s", remove_untagged_after="1000s"))
    await repo.run()
    assert await repo.manifests() == set(repo.pushed)

    advance_wall_clock(monkeypatch, 2000)
    await repo.run()
    assert not await repo.manifests()


async def test_a_pull_in_the_future_protects_for_one_period(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    digest = await repo.image("v1")
    advance_wall_clock(monkeypatch, 5000)
    pull = LastPull(RepositoryName(repo.name), Digest.parse(digest), clock.wall_ms() + 1000 * YEAR_SECONDS)
    await repo.api.node.proposer.propose(RecordPulls((pull,)))
    await repo.api.apply(policy(keep_pulled_within="1000s"))
    assert (await repo.run())["tags"] == 0

    advance_wall_clock(monkeypatch, 2000)
    assert (await repo.run())["tags"] == 1
