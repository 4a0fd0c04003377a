"""The counts, names and states that several pages about images must agree on."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser


async def test_a_repository_counts_the_tags_that_its_list_shows(secured: SecuredNode, admin: Browser) -> None:
    digest = await secured.admin.node.push_image("team/app", "v1")
    await secured.admin.node.push_image("team/app", "sha256-short")
    await secured.admin.node.push_image("team/app", f"{digest.replace(':', '-')}.sig", "signature")
    assert (await admin.get("/ui/repositories/team/app")).text.count("<tr data-key") == 2
    assert "<td>2 tags</td>" in (await admin.get("/ui/repositories")).text
