"""Tests for the commands `scan`, `image search` and `admission`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from node.client.api import ApiClient, ApiUnavailable, RequestFailed
from node.schemas.api import ErrorDetail
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import image_of, python_image
from tests.support.security.node import ScanningNode, speed_up
from tests.support.security.shop import BUILDER, REVISION, SOURCE, TEAM, set_up_shop
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.usefixtures("cheap_passwords")


@pytest.fixture
async def node(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> ScanningNode:
    """The terminal's node, without controllers. The user is an administrator."""
    speed_up(monkeypatch)
    monkeypatch.setattr("node.features.reports.cli.scan.POLL_SECONDS", 0.01)
    monkeypatch.setattr("node.features.reports.cli.check.POLL_SECONDS", 0.01)
    await terminal.log_in(await terminal.node.user("root", "admin"))
    return ScanningNode(terminal.node.admin)


async def test_findings_are_ranked_filtered_and_found(terminal: Terminal, node: ScanningNode) -> None:
    async with node.controllers():
        await set_up_shop(node)
    text = await terminal.run("image scan team/app:bad")
    assert "findings:   1 critical, 1 low" in text
    assert "verdict:    blocked: AdmissionPolicy safe" in text
    assert "Upgrade jinja from 1.0 to 1.2 (2 findings):" in text
    assert text.index("CVE-2024-2") < text.index("CVE-2024-1") < text.index("Suppressed:") < text.index("CVE-2024-3")
    text = await terminal.run("image scan team/app:bad --severity high --fail-on critical", code=1)
    assert ("CVE-2024-2" in text, "CVE-2024-1" in text) == (True, False)
    assert "findings:   none" in await terminal.run("image scan team/app:good --fail-on unknown")
    (run,) = json.loads(await terminal.run("image scan team/app:bad --sarif -"))["runs"]
    assert [result["ruleId"] for result in run["results"]] == ["CVE-2024-1", "CVE-2024-2"]
    assert (await terminal.json("image scan team/app:bad")).items() > (await node.report("team/app", "bad")).items()

    assert [each["tags"] for each in (await terminal.json("image search cve-2024-2"))["items"]] == [["bad"]]
    row, counts = (await terminal.run("image search --package click@8.0")).splitlines()[1:]
    assert counts.startswith("You may pull 2 images: 0 not scanned")
    assert row.split()[:2] == ["team/app", "good"]
    assert "no loaded feed knows" in await terminal.run("image search CVE-1999-1", code=3)
    assert "give an ID" in await terminal.run("image search", code=2)


async def test_every_summary_agrees_with_the_pull(terminal: Terminal, node: ScanningNode) -> None:
    rule = {"deny_severity": "high", "unscanned": "allow"}
    policy = document("AdmissionPolicy", "safe", {"vulnerabilities": rule, **TEAM})
    await node.api.change_settings(scan={"repositories": []})  # Only a request starts a scan.
    await node.api.apply(policy)
    await node.push("team/app", python_image(jinja="1.0"), "high")
    await node.push("team/app", python_image(click="8.0"), "unrated")
    await terminal.run("image check team/app:high --wait --timeout 0.05", code=3)

    async with node.controllers():
        await node.advise(
            osv_record("CVE-2024-1", "PyPI", "jinja", severity="high"), osv_record("CVE-2024-2", "PyPI", "click")
        )
        await terminal.run("image check team/app:high --wait --timeout 30", code=1)
        await terminal.run("image check team/app:unrated --wait --timeout 30")
    assert await node.refusal("team/app", "high")
    assert not await node.refusal("team/app", "unrated")
    assert "is blocked by" in await terminal.run("image scan team/app:high --fail-on critical", code=1)

    totals = await node.api.get("/security-totals")
    assert (totals["images"], [image["tag"] for image in totals["blocked_images"]]) == (2, ["high"])
    assert totals["findings"] == {"critical": 0, "high": 1, "medium": 0, "low": 0, "unknown": 1}

    policy["spec"]["vulnerabilities"]["unknown_severity"] = "deny"
    assert "admission would block 1 of 2 tags" in await terminal.run("apply -f -", json.dumps(policy))


async def test_wait_requests_a_scan_and_outlasts_errors(
    terminal: Terminal, node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.push("team/app", python_image(jinja="1.0"), "v1")
    await node.push("team/app", image_of(b"\x1f\x8b is not gzip"), "broken")
    unavailable, call = ApiUnavailable(ErrorDetail("UNAVAILABLE", "no quorum")), ApiClient.call
    errors = [unavailable, None, unavailable, RequestFailed("refused", timed_out=False)]

    def flaky(*arguments: Any) -> Any:
        if errors and (error := errors.pop(0)):
            raise error
        return call(*arguments)

    monkeypatch.setattr(ApiClient, "call", flaky)
    async with node.controllers():
        text = await terminal.run("image scan team/app:v1 --wait --timeout 30 --fail-on low", code=3)
        failure = await terminal.run("image scan team/app:broken --wait --timeout 30 --json", code=1)
    for expected in ("status:     completed", "findings:   unknown", "meridian advisories setup", "Not covered:"):
        assert expected in text
    assert "cannot check --fail-on, because the cluster has no advisories" in text
    assert json.JSONDecoder().raw_decode(failure)[0]["status"] == "failed"


async def test_unfinished_and_denied_scans_are_explained(terminal: Terminal, node: ScanningNode) -> None:
    await node.push("team/app", python_image(jinja="1.0"), "v1")
    name, password = await terminal.node.user("alice", "reader")
    reader: dict[str, Any] = {"MERIDIAN_USERNAME": name, "MERIDIAN_PASSWORD": password}
    assert "without the permission push on team/app" in await terminal.run("image scan team/app:v1", code=3, **reader)
    assert "without the permission push" in await terminal.run("image scan team/app:v1 --rescan", code=1, **reader)
    assert "findings:   unknown" in await terminal.run("image scan team/app:v1", code=3)
    assert "has not finished within 0.05 s" in await terminal.run(
        "image scan team/app:v1 --wait --timeout 0.05", code=3
    )

    log = Path("scan.sarif")
    await terminal.run(f"image scan team/app:v1 --sarif {log}", code=3)
    assert '"executionSuccessful": false' in log.read_text()  # noqa: ASYNC240
    await terminal.run(f"image scan team/app:absent --sarif {log}", code=1)
    assert not log.read_text()  # noqa: ASYNC240


async def test_verdicts_are_explained_and_previewed(
    terminal: Terminal, node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node.controllers():
        await set_up_shop(node)
    text = await terminal.run("image check team/app:bad", code=1)
    for expected in ("Refused: ", "safe (enforce)", "CVE-2024-2", SOURCE, REVISION, BUILDER):
        assert expected in text
    assert (await terminal.json("image check team/app:good"))["admitted"]
    assert (await terminal.run("auth can-i pull-unverified team/app", code=1)).startswith("no: ")

    text = await terminal.run("image promote team/app:bad --to team/web", code=1)
    assert ("is blocked by AdmissionPolicy safe" in text, "whoami" in text) == (True, False)

    monkeypatch.setattr("node.features.security.admission.api.PAGE_SECONDS", -1)  # Each page has one tag.
    unchanged = await terminal.run("export AdmissionPolicy")
    assert "would block 1 tag in total" in await terminal.run("apply -f - --dry-run", unchanged)
    signed = await terminal.run("get AdmissionPolicy signed -o yaml")
    assert not (await terminal.json("apply -f - --dry-run", stdin=signed))["admission"]["items"]
    spec = {"blocked_digests": [python_image(click="8.0").digest], "mode": "warn", **TEAM}
    drafts = json.dumps([document("AdmissionPolicy", "draft", spec), document("Robot", "ci")])
    assert "team/app:good  draft" in await terminal.run("apply -f - --dry-run", drafts)
