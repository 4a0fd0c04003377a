"""The console shows the health checks that have not passed."""

from __future__ import annotations

from pathlib import Path

from node.health.checks import Check, Outcome
from tests.support.console.client import Browser, Document
from tests.support.management import managed_node


async def test_members_page_and_overview_show_a_failed_check(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as api:
        outcome = Outcome("failed", "the bucket <b>images</b> is down", "Start the S3 server.")
        api.node.gateway.inputs.health.table.report(Check.STORE, outcome, valid_seconds=600)

        browser = Browser(api, "http://127.0.0.1:5000")
        members = Document(await browser.get("/ui/operations")).text
        assert "The bucket <b>images</b> is down." in members
        assert "Start the S3 server." in members
        assert "Degraded" in Document(await browser.get("/ui/operations/overview")).text


async def test_result_from_before_the_redirects_were_turned_off_is_not_shown(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as api:
        health = api.node.gateway.inputs.health
        health.table.report(Check.REDIRECTS, Outcome("degraded", "the CDN refuses"), valid_seconds=600)
        assert Check.REDIRECTS not in [result.name for result in health.reported_checks()]
