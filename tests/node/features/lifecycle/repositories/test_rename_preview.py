"""The preview of a rename shows what the rules of the new name would do."""

from __future__ import annotations

from tests.support.console.client import Browser, Document
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.lifecycle.retention import Repo, policy
from tests.support.management import document
from tests.support.terminal import terminal as terminal


async def test_preview_has_the_images_that_are_blocked_removed_exposed_or_unmanaged(team: Team) -> None:
    admin = team.node.admin
    repo = Repo(admin, "pay/app")
    *_, bad = await repo.images("old", "pinned", "bad")
    await repo.pin("pinned")
    await Repo(admin, "pay/app-2").images("other", "tags")
    await admin.post("/projects", name="shop", public=True)
    await admin.apply(
        document("AdmissionPolicy", "gate", {"repositories": ["shop/**"], "blocked_digests": [bad]}),
        document("TagRule", "names", {"deny": ["latest"]}, project="pay"),
        policy(repositories=["shop/**"], keep_last=1),
    )

    async def effects(target: str) -> list[tuple[str, str, list[str]]]:
        impact = (await admin.post("/repository-renames/pay/app", target=target, dry_run=True))["impact"]
        assert not impact["unchecked"]
        reasons = [(found["effect"], reason) for found in impact["consequences"] for reason in found["reasons"]]
        return [(effect, reason["reason"].partition(":")[0], reason["examples"]) for effect, reason in reasons]

    blocked, removed, exposed = await effects("shop/app")
    assert blocked == ("block", "AdmissionPolicy gate", ["pay/app:bad"])
    assert (removed[0], removed[2]) == ("remove", ["pay/app:old"])
    assert exposed == ("expose", "shop/app is public", ["pay/app"])
    assert await effects("pay/api") == []
    assert await effects("nowhere/app") == [("block", "user", ["pay/app"])]

    output = await team.run("root", "repo rename pay/app nowhere/app --dry-run")
    assert "user:carol loses pull" in output
    assert "nowhere/app is in no project" in output
    assert "These rules no longer apply: TagRule pay/names." in output

    browser = await Browser(team.node).log_in(team.users["root"])
    question = await browser.submit("/ui/repositories/-/settings/pay/app", "Rename repository", target="shop/app")
    assert "would block 1 of 3 tags" in Document(question).text
    assert "pay/app:bad" in Document(question).text

    await browser.submit(question, "Rename")
    decisions = await Repo(admin, "shop/app").decisions()
    assert [tag for tag in ("old", "pinned", "bad") if decisions[tag].startswith("remove")] == ["old"]
    assert (await admin.node.client.get("/v2/shop/app/manifests/bad")).status_code == 403
