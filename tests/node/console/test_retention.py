"""The console previews, runs and undoes retention, pins an image, and purges one."""

from __future__ import annotations

from pathlib import Path

import httpx

from tests.support.console.client import Browser, Document, invalid_inputs
from tests.support.gateway.node import image
from tests.support.lifecycle.retention import Repo, policy
from tests.support.management import managed_node


async def test_pin_preview_run_undo_and_purge(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        repo, browser = Repo(api), Browser(api, "http://localhost")
        digests = await repo.images("ci-1", "ci-2", "ci-3")
        await api.apply(policy(keep_last=1))
        await browser.submit(
            await browser.get("/ui/images/team/app:ci-1?tab=manage"), "Pin", days="2", reason="in production"
        )
        assert "(in production)" in Document(await browser.get("/ui/images/team/app:ci-1")).text
        preview = await browser.get("/ui/policies/preview?show=all")
        assert "A run removes 1 tag and 1 manifest" in Document(preview).text
        assert "Pinned." in Document(preview).text

        question = await browser.submit(preview, "Run now")
        await repo.image("ci-4")  # The run must not remove more than the preview showed.
        await browser.submit(question, "Remove")
        assert [*await repo.tags()] == ["ci-1", "ci-3", "ci-4"]

        await browser.submit(await browser.submit(await browser.get("/ui/policies"), "Undo"), "Undo")
        assert len(await repo.tags()) == 4

        question = await browser.submit(await browser.get("/ui/policies"), "Review the purge", digest=digests[1])
        assert "From team/app: 1 manifest, 1 blob and 1 tag (ci-2)" in Document(question).text
        assert len(await repo.tags()) == 4
        await browser.submit(question, "Purge")
        assert [*await repo.tags()] == ["ci-1", "ci-3", "ci-4"]


async def test_imported_tags_show_their_source_time_or_are_marked_as_undated(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        browser = Browser(api, "http://localhost")
        await api.node.push_blob("team/app", b"{}")
        for tag, time in (("v1", "unknown"), ("v2", "2020-02-03T00:00:00Z")):
            (await api.node.push_manifest("team/app", tag, image(), meridian_tag_time=time)).raise_for_status()

        tag_list = await browser.get("/ui/repositories/team/app")
        assert tag_list.text.count("(undated)") == 1
        assert "2020-02-03" in tag_list.text
        assert "(undated)" in (await browser.get("/ui/images/team/app:v1")).text


async def test_purge_takes_the_digests_that_the_console_displays(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        browser = Browser(api, "http://localhost")
        digest = await Repo(api).image("v1", seed="same")
        await Repo(api, "other/copy").image("v1", seed="same")

        async def review(text: str) -> httpx.Response:
            return await browser.submit(await browser.get("/ui/policies"), "Review the purge", digest=text)

        for text in (digest, digest[:19], digest[7:19]):
            assert "from 2 repositories" in Document(await review(text)).text
        for text in (f"team/app@{digest}", f"team/app {digest[:19]}", f"docker pull localhost/team/app@{digest}"):
            assert "from 1 repository" in Document(await review(text)).text
        for text in ("team/app:v1", "sha256:0123456789ab"):
            assert invalid_inputs(await review(text)) == ["digest"]

        await browser.submit(await review(f"team/app@{digest[:19]}"), "Purge")
        assert (await Repo(api).tags(), await Repo(api, "other/copy").tags()) == ({}, {"v1": digest})


async def test_purged_tags_are_not_offered_for_a_restore(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        repo = Repo(api)
        purged, deleted, _ = await repo.images("purged", "deleted", "untagged")
        await repo.delete(deleted)
        await repo.delete("untagged")
        await api.post("/purges", digest=purged)

        listed = await api.get("/repository-deletions/team/app")
        assert [tag["name"] for tag in listed["tags"]["items"]] == ["deleted", "untagged"]
