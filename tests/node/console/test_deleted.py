"""The console deletes only the images that the user saw, and lists them under Deleted."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.lifecycle.retention import Repo, signature_tag
from tests.support.management import document, problems

DELETED = "/ui/repositories/-/deleted/team/app"


async def delete_image(repo: Repo, digest: str) -> None:
    (await repo.api.client.delete(f"/images/{repo.name}/manifests/{digest}")).raise_for_status()


async def test_untagged_image_is_listed_once_and_restored_over_the_quota(secured: SecuredNode, admin: Browser) -> None:
    repo = Repo(secured.admin)
    tagged, replaced, platform = await repo.images("v1", "v2", "")
    index = await repo.index("", platform)
    parts = {platform, await repo.image(subject=index), await repo.image(signature_tag(index))}
    for digest in (tagged, replaced, index):
        await delete_image(repo, digest)
    newer = await repo.image("v2")  # The list of deleted tags no longer leads to the former image.
    await repo.api.apply(document("Quota", "team", {"max_bytes": 1}))

    first = (await repo.api.get("/repository-deletions/team/app", limit=1))["images"]
    second = (await repo.api.get("/repository-deletions/team/app", limit=1, images_after=first["next"]))["images"]
    assert [image["digest"] for image in first["items"] + second["items"]] == [index, replaced]
    assert second["next"] is None

    assert (await admin.submit(DELETED, "Restore image")).headers["location"] == f"/ui/images/team/app@{index}"
    assert await repo.manifests() == {newer, index, *parts}
    assert set(await repo.tags()) == {"v2", signature_tag(index)}
    for digest, status in ((index, 409), (f"sha256:{'0' * 64}", 404)):
        assert problems(await repo.api.client.post("/image-restores/team/app", json={"digest": digest}), status)


async def test_selected_tag_that_is_pushed_again_is_not_deleted(secured: SecuredNode, admin: Browser) -> None:
    repo = Repo(secured.admin)
    first, second = await repo.images("v1", "v2")
    page = await admin.get("/ui/repositories/team/app")
    newer = await repo.image("v1")
    warning = f"v1 is not deleted, because it was pushed again after you selected it. It now points to {newer[:19]}."

    refused = await admin.submit(page, "Delete selected tags", **{"tag:v1": first})
    assert (refused.status_code, warning in Document(refused).text) == (409, True)

    question = await admin.submit(page, "Delete selected tags", **{"tag:v1": first, "tag:v2": second})
    assert warning in Document(question).text
    assert "Delete 1 tag of team/app?" in Document(question).text
    await admin.submit(question, "Delete")
    assert await repo.tags() == {"v1": newer}


async def test_deleted_repositories_link_to_their_tab_deleted(secured: SecuredNode, admin: Browser) -> None:
    for name in ("team/app", "other/app"):
        await Repo(secured.admin, name).image("v1")
        await secured.admin.post(f"/repository-deletions/{name}")

    page = await admin.get("/ui/repositories/-/deleted?project=team")
    assert f'href="{DELETED}"' in page.text
    assert "other/app" not in page.text


async def test_repository_whose_last_image_was_deleted_is_found(secured: SecuredNode, admin: Browser) -> None:
    emptied, used = Repo(secured.admin), Repo(secured.admin, "team/used")
    await delete_image(emptied, await emptied.image("v1"))
    await delete_image(used, (await used.images("v1", "v2"))[0])

    assert 'href="/ui/repositories/-/deleted">Find a deleted' in (await admin.get("/ui/repositories")).text
    assert f'href="{DELETED}"' in (await admin.get("/ui/repositories/-/deleted")).text
    listed = await secured.admin.items("/deleted-repositories")
    assert [(row["name"], row["tags"], row["manifests"]) for row in listed] == [("team/app", 1, 1)]


async def test_refusal_does_not_quote_the_command_of_a_button(secured: SecuredNode, admin: Browser) -> None:
    repo = Repo(secured.admin)
    await repo.pin(await repo.image("v1"))
    refused = await admin.submit("/ui/repositories/-/settings/team/app", "Delete repository")
    assert "Remove the repository's pins first." in Document(refused).text


async def test_restore_of_a_repository_asks_before_it_leaves_something_out(
    secured: SecuredNode, admin: Browser
) -> None:
    repo = Repo(secured.admin)
    first, _ = await repo.images("v1", "v2")
    await repo.api.post("/repository-deletions/team/app")
    newer = await repo.image("v2")

    question = await admin.submit(DELETED, "Restore repository")
    assert "1 tag will be left out" in Document(question).text
    assert await repo.tags() == {"v2": newer}
    await admin.submit(question, "Restore")
    assert await repo.tags() == {"v1": first, "v2": newer}
