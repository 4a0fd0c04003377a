"""The confirmations, fields and figures of the pages about images."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import build_index
from consensus.system import clock
from node.features.reports.pulls import ManifestPulls
from node.telemetry.logs import timestamp
from tests.support.console.client import Browser, Document
from tests.support.management import ManagedNode, document, managed_node
from tests.support.security.images import INDEX, Pushable, image_of
from tests.support.security.node import ScanningNode

HISTORY = "/ui/images/team/app:v1?tab=history"
MANAGE = "/ui/images/team/app:v1?tab=manage"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as running:
        yield running


@pytest.fixture
def browser(api: ManagedNode) -> Browser:
    return Browser(api, "http://localhost")


def text_of(response: httpx.Response) -> str:
    return " ".join(Document(response).text.split())


def rows_of(response: httpx.Response) -> list[str]:
    return re.findall(r"<tr data-key.*?</tr>", response.text, re.DOTALL)


def input_values(response: httpx.Response) -> dict[str, str]:
    return {field["name"]: field.get("value", "") for tag, field in Document(response).elements if tag == "input"}


async def test_history_and_rollback_show_the_verdicts(api: ManagedNode, browser: Browser) -> None:
    good, bad, gone, _ = [await api.node.push_image("team/app", "v1", seed) for seed in "abca"]
    await api.node.client.delete(f"/v2/team/app/manifests/{gone}")
    await api.apply(document("AdmissionPolicy", "safe", {"repositories": ["team/**"], "blocked_digests": [bad]}))

    rows = rows_of(await browser.get(HISTORY))
    assert [re.findall("Admitted|Blocked|Current", row) for row in rows] == [
        ["Admitted", "Current"],
        [],
        ["Blocked"],
        ["Admitted"],
    ]

    question = text_of(await browser.submit(HISTORY, "Roll back", digest=bad))
    assert f"The tag team/app:v1 moves from {good[:19]} to {bad[:19]}." in question
    assert f"Pulls will be refused, because team/app@{bad[:19]} is blocked by admission policy safe" in question
    assert "Clients in every region get" not in question
    assert "gets its verdict only once it is restored" in text_of(
        await browser.submit(HISTORY, "Roll back", digest=gone)
    )

    admitted = await api.post("/rollbacks", repositories="team/app", tags="new", to=good, dry_run=True)
    assert [change["warning"] for change in admitted["changes"]] == [""]


async def test_promote_takes_displayed_targets_and_questions_a_bare_word(api: ManagedNode, browser: Browser) -> None:
    await api.node.push_image("team/app", "v1")
    question = text_of(await browser.submit(MANAGE, "Promote", target="stable"))
    assert "is a new repository outside any project" in question
    assert "use the target team/app:stable" in question
    assert [repository["name"] for repository in await api.items("/repositories")] == ["team/app"]

    for target, created in {"localhost/prod/app:v2": "prod/app:v2", ":stable": "team/app:stable"}.items():
        response = await browser.submit(MANAGE, "Promote", target=target)
        assert response.headers["location"] == f"/ui/images/{created}"

    mistakes = {"other.example:5000/prod/app": "enter prod/app instead", "a/b@sha256:1234": "cannot have a digest"}
    for target, message in mistakes.items():
        assert message in text_of(await browser.submit(MANAGE, "Promote", target=target))
    for field, pair in {"source": ("Team/app:v1", "prod/app"), "target": ("team/app:v1", "Prod/app")}.items():
        response = await api.client.post("/promotions", json={"images": [{"source": pair[0], "target": pair[1]}]})
        assert [error["field"] for error in response.json()["errors"]] == [f"images[0].{field}"]


async def test_fields_take_an_image_as_the_console_displays_it(api: ManagedNode, browser: Browser) -> None:
    old = await api.node.push_image("team/app", "v1", "old")
    new = await api.node.push_image("team/app", "v2", "new")
    await api.node.push_image("other/app", "v1", "old")

    def forms_of(tag: str, digest: str) -> list[str]:
        short = digest[:19]
        return [tag, short, short[7:], f"team/app@{short}", f"team/app {short}", f"localhost/team/app:{tag}"]

    for old_text, new_text in zip(forms_of("v1", old), forms_of("v2", new), strict=True):
        fields = {"repository": "team/app", "old": old_text, "image": new_text}
        page = text_of(await browser.get("/ui/images/-/diff", params=fields))
        assert f"Oldteam/app {old[:19]}" in page, page
        assert f"Newteam/app {new[:19]}" in page, page

    assert "Packages of team/app@" in text_of(await browser.get("/ui/images/-/packages", params={"image": new[:19]}))
    check = await browser.get("/ui/images/-/check", params={"image": new[:19]})
    assert (check.status_code, input_values(check)["repository"]) == (200, "team/app")
    for path in ("/ui/repositories", "/ui/repositories/team/app"):
        assert f"team/app@{new[:19]}" in text_of(await browser.get(path, params={"q": f"team/app:v2 {new[:19]}"}))

    mistakes = [
        ("/ui/images/-/diff", {"image": "team/app:v2", "old": "sha256:0000"}, "no image that you may pull matches"),
        ("/ui/images/-/diff", {"image": old[:19], "old": "v2"}, "several repositories have this image"),
        ("/ui/images/-/packages", {"image": "team/app:v2", "q": "x" * 400}, "at most"),
        ("/ui/security", {"package": "log4j>="}, "package"),
        ("/ui/activity", {"repositories": "team/["}, "repositories"),
    ]
    for path, fields, message in mistakes:
        response = await browser.get(path, params=fields)
        assert response.status_code in (400, 404), fields
        assert fields.items() <= input_values(response).items()
        assert message in text_of(response).lower()


async def test_a_comparison_labels_old_and_new_where_a_phone_hides_the_headers(
    api: ManagedNode, browser: Browser
) -> None:
    for tag in ("v1", "v2"):
        child = image_of(tag.encode())
        index = build_index([child.descriptor | {"platform": {"os": "linux", "architecture": "amd64"}}])
        await ScanningNode(api).push("team/app", Pushable(index, INDEX, children=(child,)), tag)
    page = await browser.get("/ui/images/-/diff?image=team/app:v2&old=v1")
    (platforms,) = re.findall('<section aria-label="Platforms">.*?</section>', page.text, re.DOTALL)
    assert re.findall(r'data-label="(\w+)"', platforms) == ["old", "new"]


async def test_a_denied_region_offers_no_pull_command(api: ManagedNode, browser: Browser) -> None:
    await api.node.push_image("team/app", "v1")
    paths = ("/ui/repositories/team/app", "/ui/images/team/app:v1")
    assert ["Copy the pull command" in (await browser.get(path)).text for path in paths] == [True, True]

    await api.apply(document("ResidencyRule", "us", {"repositories": ["team/**"], "denied_regions": ["eu"]}))
    tags, overview = [await browser.get(path) for path in paths]
    assert "Copy the pull command" not in tags.text + overview.text
    assert "Why?" in tags.text
    assert "A residency rule does not allow team/app in region eu" in text_of(overview)


async def test_the_old_name_leads_to_the_new_one_which_keeps_the_changes(api: ManagedNode, browser: Browser) -> None:
    first = await api.node.push_image("team/app", "v1", "a")
    await api.node.push_image("team/app", "v2", "b")
    await api.post("/repository-renames/team/app", target="shop/web")

    assert 'href="/ui/repositories/shop/web"' in (await browser.get("/ui/repositories/team/app")).text
    assert (await browser.get("/ui/images/team/app:v1")).headers["location"] == "/ui/images/shop/web:v1"

    await api.node.push_image("team/app", "unrelated", "c")
    assert await api.get("/repository-renames/team/app") == {"renamed_to": None}
    for text, tags in {"shop/web": ["v2", "v1"], "localhost/shop/web:v2": ["v2"], first[:19]: ["v1"]}.items():
        response = await browser.get("/ui/activity", params={"repositories": text, "types": "set"})
        assert re.findall(r">team/app:(\w+)<", response.text) == tags


def test_a_recent_request_that_is_not_counted_is_not_shown_as_the_last_pull() -> None:
    now = timestamp(clock.cluster_ms())
    long_ago = timestamp(clock.cluster_ms() - 40 * 86_400_000)
    cases = [(0, now), (1, now), (0, long_ago), (0, None)]
    assert [ManifestPulls(*case).last_counted_pull for case in cases] == [None, now, long_ago, None]
