"""The pages under Security, and the summary that the image page fetches."""

from __future__ import annotations

import html
import re
from unittest.mock import Mock

import pytest

from node.errors import Conflict
from node.features.security.scanning.api import ImageSelector
from tests.support.access import SecuredNode
from tests.support.console.client import LIVE, Browser, Document
from tests.support.security.images import python_image
from tests.support.security.node import ScanningNode, speed_up
from tests.support.security.shop import REVISION, SOURCE, set_up_shop

REPORT = "/ui/security/images/team/app"


async def text_of(browser: Browser, path: str) -> str:
    response = await browser.get(path, headers=LIVE)
    assert response.status_code == 200, Document(response).text
    assert "<xss>" not in response.text
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", response.text)).split())


async def test_findings_verdicts_and_policies_are_shown(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    speed_up(monkeypatch)
    async with (node := ScanningNode(secured.admin)).controllers():
        await set_up_shop(node)
    pages = {
        "/ui/security": ("critical CVE-2024-2 in jinja 1.0 (fixed in 1.2)",),
        "/ui/security/totals": (
            "Blocked images 1 Critical findings 1 High findings 0",
            "team/app:bad admission policy safe",
        ),
        "/ui/security?package=click": ("good click 8.0",),
        "/ui/security?severity=low": ("low CVE-2024-1",),
        "/ui/security?vulnerability=CVE-1999-1": ("It is unknown whether", "loaded feed knows the id"),
        "/ui/security?package=cli": ("Packages with similar names: click", "You may pull 2 images"),
        "/ui/security/admission": (
            "safe Enforce team/** Refuses findings",
            "Unscanned images: deny",
            "CVE-2024-3 team/** shop in ",
        ),
        "/ui/security/admission?preview=1": ("covers 2 tags, of which 1 would be blocked", "team/app:bad"),
        f"{REPORT}:bad?summary=1": ("1 critical 1 low", "Blocked", SOURCE, REVISION),
        f"{REPORT}:bad": ("Upgrade jinja from 1.0 to 1.2 (2 findings)", "<xss>", "Suppressed findings", "CVE-2024-3"),
        f"{REPORT}:good": ("Findings None Admission Admitted",),
    }
    for path, phrases in pages.items():
        text = await text_of(admin, path)
        assert not [each for each in phrases if each not in text], text
    monkeypatch.setattr("node.features.reports.pages.security.PAGE_SIZE", 1)
    first, second = [await text_of(admin, f"{REPORT}:bad{query}") for query in ("", "?after=1")]
    assert [("CVE-2024-1" in each, "Next page" in each) for each in (first, second)] == [(False, True), (True, False)]
    await secured.admin.change_settings(scan={"max_advisory_age": "1m"})
    for path in ("/ui/security", "/ui/security/advisories", f"{REPORT}:good", f"{REPORT}:good?summary=1"):
        assert "advisories for PyPI are stale" in await text_of(admin, path)
    outsider = await Browser(secured).log_in(await secured.user("bob", "reader", "other/**"))
    for path in ("/ui/security", "/ui/security/totals"):
        assert "team/app" not in await text_of(outsider, path)
    assert (await outsider.get(f"{REPORT}:bad?summary=1")).status_code == 403


async def test_only_a_writer_can_request_a_scan(secured: SecuredNode, admin: Browser) -> None:
    await ScanningNode(secured.admin).push("team/app", python_image(jinja="1.0"), "v1")
    reader = await Browser(secured).log_in(await secured.user("alice", "reader"))
    text = await text_of(reader, f"{REPORT}:v1")
    assert ("Not scanned Findings Unknown" in text, "Scan now" in text) == (True, False)
    response = await admin.submit(f"{REPORT}:v1", "Scan now")
    assert "A scan is in progress" in await text_of(admin, response.headers["location"])


async def test_the_image_page_does_not_depend_on_scans(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    monkeypatch.setattr(ImageSelector, "resolve", Mock(side_effect=Conflict("scans are unavailable")))
    elements = Document(await admin.get("/ui/images/team/app:v1")).elements
    (url,) = [each["data-url"] for _, each in elements if each.get("id") == "security"]
    assert "Scans are unavailable" in await text_of(admin, url)


async def test_the_standard_sources_are_offered_until_they_exist(admin: Browser) -> None:
    path = "/ui/security/advisories"
    question = await admin.submit(path, "Set up the standard sources")
    assert "The first downloads exceed 2 GB" in question.text
    await admin.submit(question, "Set up")
    text = await text_of(admin, path)
    assert "Debian/all.zip" in text
    assert "Set up the standard sources" not in text


async def test_blocked_tag_is_not_green_and_its_pages_explain_why(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    speed_up(monkeypatch)
    node = ScanningNode(secured.admin)
    async with node.controllers():
        await set_up_shop(node)
    await node.push("team/app", python_image(six="1.0"), "unscanned")

    for tag in ("good", "bad", "unscanned"):
        row = (await admin.get(f"/ui/repositories/team/app?q={tag}")).text.split("tbody>")[1]
        for markup in (row, (await admin.get(f"/ui/images/team/app:{tag}")).text):
            assert ("status good" in markup) == ("docker pull" in markup) == (tag == "good")

    assert 'href="https://nvd.nist.gov/vuln/detail/CVE-2024-2"' in (await admin.get(f"{REPORT}:bad")).text
    for path, phrase in {
        "packages?image=team/app:bad": "jinja 1.0 pypi 1 critical 1 low",
        "packages?image=team/app:unscanned": "The packages are unknown",
        "diff?image=team/app:good&old=bad": "Fixed CVE-2024-2",
        "diff?image=team/app:unscanned&old=bad": "Findings unknown",
        "diff?image=unscanned&old=bad&repository=team/app": "has not been scanned yet; a writer can request a scan",
        "check?image=team/app:bad": "blocked by admission policy safe",
        "check": "Check a pull",
    }.items():
        assert phrase in await text_of(admin, f"/ui/images/-/{path}")
    for image, status in (("team/app:absent", 404), ("<xss>:1", 400)):
        mistake = await admin.get(f"/ui/images/-/diff?image={image}&old=bad")
        assert (mistake.status_code, 'name="old"' in mistake.text, "<xss>" in mistake.text) == (status, True, False)
