"""The messages and pages that must lead a new user to the next step."""

from __future__ import annotations

import html
import re
from pathlib import Path

import pytest

from tests.support.console.client import Browser, Document
from tests.support.identity.team import Team, push
from tests.support.identity.team import team as team
from tests.support.management import document, managed_node
from tests.support.security.images import image_of
from tests.support.security.layers import layer
from tests.support.security.node import scanning_node
from tests.support.terminal import terminal as terminal


async def test_errors_name_the_next_step(team: Team) -> None:
    admin = team.node.admin
    await push(team.node, "pay/app")
    assert "has a wildcard" in await team.run("carol", "tag delete pay/app:ci-* --yes", code=2)
    assert "--package log4j" in await team.run("carol", "image search log4j", code=3)
    assert "No pulls have been recorded" in await team.run("carol", "project usage pay")

    await admin.apply(document("TagRule", "all", {"immutable": ["*"]}, project="pay"))
    assert "a maintainer of project pay" in await team.run("carol", "tag delete pay/app:v1 --yes", code=1)

    headers = {"authorization": f"Bearer mrd_{'0' * 24}_{'0' * 64}"}
    for path in ("/v2/", "/api/v1/projects"):
        response = await team.node.client.get(path, headers=headers)
        assert response.status_code == 401
        assert "Basic authentication" in response.text


async def test_deleted_repository_can_be_found_again(team: Team) -> None:
    await push(team.node, "pay/app")
    await team.run("root", "repo rename pay/app pay/api")
    await push(team.node, "pay/app")
    await team.run("carol", "repo delete pay/app --yes")
    assert re.search("it was deleted. .*repo restore pay/app", await team.run("carol", "repo show pay/app", code=1))


async def test_console_finds_pasted_denied_and_deleted_images(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as api:
        browser = Browser(api, "http://localhost")
        await api.post("/projects", name="pay")
        await api.node.push_image("pay/app", "v1")
        for host in ("localhost", "docker://localhost", "other.example:7403"):
            for page in ("repositories", "repositories/pay/app"):
                assert "/ui/images/pay/app:v1" in (await browser.get(f"/ui/{page}?q={host}/pay/app:v1")).text
            assert "/ui/repositories/pay/app" in (await browser.get(f"/ui/projects/pay?q={host}/pay/app:v1")).text
        for page in ("check", "diff", "packages"):
            response = await browser.get(f"/ui/images/-/{page}?image=other.example:7403/pay/app:v1")
            assert "enter pay/app:v1 instead" in response.text
            assert "/ui/images/other" not in response.text

        digest = await api.node.push_image("pay/old", "v1")
        await api.node.client.delete(f"/v2/pay/old/manifests/{digest}")
        await api.apply(document("ResidencyRule", "pay", {"repositories": ["pay/**"], "allowed_regions": ["mars"]}))
        live = await browser.get("/ui/images/pay/app:v1", headers={"meridian-live": "1"})
        assert "100% is still stored" in live.text

        await api.post("/repository-renames/pay/app", target="pay/api")
        await api.post("/repository-deletions/pay/api")
        (link,) = re.findall('href="([^"]*)">Find a deleted', (await browser.get("/ui/projects/pay")).text)
        listed = (await browser.get(html.unescape(link))).text
        assert re.findall('"/ui/repositories/-/deleted/(.*?)"', listed) == ["pay/api", "pay/old"]
        assert "it was renamed to pay/api" in Document(await browser.get("/ui/repositories/pay/app")).text


async def test_search_says_that_an_image_has_no_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.push("team/app", image_of(layer({"notes.txt": b"text"})), "v1")
        await node.scan("team/app", "v1")
        results = await node.api.get("/search/contents", package="log4j")
        assert [gap["detail"] for gap in results["gaps"]] == ["no packages were found in 1 image"]
