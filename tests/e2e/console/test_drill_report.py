"""The report that a drill writes as a file of its own."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from chaos.drills.report import write_reports
from tests.chaos.drills.test_analysis import judge, leader_loss
from tests.e2e.console.conftest import NARROW, problems_in_all_views

pytestmark = pytest.mark.slow


def test_report_is_accessible_and_shows_its_verdicts_on_a_phone(page: Page, tmp_path: Path) -> None:
    run = leader_loss()
    write_reports(judge(run, pull_rto_seconds=1), run, tmp_path)
    page.goto((tmp_path / "report.html").as_uri())
    assert problems_in_all_views(page, "drill-report") == []

    page.set_viewport_size({"width": NARROW, "height": 2000})
    expect(page.get_by_role("cell", name="failed", exact=True)).to_be_in_viewport(ratio=0.99)
