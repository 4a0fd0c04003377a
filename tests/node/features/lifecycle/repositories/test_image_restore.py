"""The commands that undo the deletion of an untagged image."""

from __future__ import annotations

from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.lifecycle.retention import Repo
from tests.support.terminal import terminal as terminal


async def test_restore_takes_a_whole_or_an_abbreviated_digest(team: Team) -> None:
    repo = Repo(team.node.admin, "pay/app")
    digest = await repo.image()
    deleted = await team.json("carol", f"image delete pay/app@{digest} --yes")
    assert deleted["undo"] == f"meridian image restore pay/app@{digest}"

    assert "would restore" in await team.run("carol", f"image restore pay/app@{digest} --dry-run")
    assert await repo.manifests() == set()
    await team.run("carol", f"image restore pay/app@{digest[:19]}")
    assert (await repo.manifests(), await repo.tags()) == ({digest}, {})
    assert "0 deleted untagged images" in await team.run("carol", f"image restore pay/app@{digest[:19]}", code=1)
