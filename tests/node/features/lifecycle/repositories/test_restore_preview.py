"""The dry run of a restore has the outcome of the restore."""

from __future__ import annotations

import pytest

from consensus.state.apply.repositories import deletion as batches
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.lifecycle.retention import Repo, signature_tag
from tests.support.management import document
from tests.support.terminal import terminal as terminal


@pytest.mark.parametrize("batch_size", [1, 100])
async def test_dry_run_counts_what_is_skipped(team: Team, monkeypatch: pytest.MonkeyPatch, batch_size: int) -> None:
    monkeypatch.setattr(batches, "BATCH_SIZE", batch_size)
    repo = Repo(team.node.admin, "pay/app")
    kept, _, purged, same = await repo.images("kept", "moved", "purged", "same")
    await repo.index("multi", await repo.image())
    await repo.image(signature_tag(kept))
    await repo.api.post("/repository-deletions/pay/app")
    await repo.image("moved")
    await repo.api.post("/rollbacks", repositories="pay/app", tags="same", to=same)
    await team.run("root", f"image purge {purged} --yes")
    await repo.api.apply(document("TagRule", "names", {"repositories": ["**"], "deny": ["moved", "purged", "same"]}))

    output = await team.run("carol", "repo restore pay/app --dry-run", code=1)
    assert "would restore 4 tags and 6 manifests of pay/app" in output
    assert "2 tags and 1 manifest would not be restored" in output

    preview = await repo.api.post("/repository-restores/pay/app", dry_run=True)
    assert set(await repo.tags()) == {"moved", "same"}
    assert await repo.api.post("/repository-restores/pay/app") == preview | {"dry_run": False}


async def test_dry_run_is_refused_by_a_tag_rule(team: Team) -> None:
    repo = Repo(team.node.admin, "pay/app")
    await repo.images("v1", "old")
    await repo.api.post("/repository-deletions/pay/app")
    await repo.api.apply(document("TagRule", "names", {"repositories": ["**"], "deny": ["old"]}))

    for command in ("repo restore pay/app", "tag restore pay/app:old"):
        for option in ("--dry-run", ""):
            assert "pay/app:old is not allowed" in await team.run("carol", f"{command} {option}", code=1)


async def test_dry_run_of_an_image_is_refused_without_a_required_project(team: Team) -> None:
    repo = Repo(team.node.admin, "loose/app")
    digest = await repo.image()
    assert await repo.delete(digest)
    await repo.api.apply(document("ClusterSettings", "default", {"require_project": True}))

    for option in ("--dry-run", ""):
        assert "project loose" in await team.run("root", f"image restore loose/app@{digest} {option}", code=1)
