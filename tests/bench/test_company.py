"""Tests that `python -m bench company` passes on a small company."""

from pathlib import Path

import pytest

from bench import __main__ as runner

SMALL_RUN = "--images 300 --seconds 6 --rollout-requests 200 --rollout-seconds 2 --settle-seconds 0 --pulls 4"


@pytest.mark.timeout(400)  # It starts five nodes and an S3 server, and waits for garbage collection.
def test_small_company_has_no_failed_request_stale_read_or_lost_image(tmp_path: Path) -> None:
    status = runner.main(["company", *SMALL_RUN.split(), "--gc-grace-seconds", "8", "--work-dir", str(tmp_path)])

    assert status == 0
    page = (tmp_path / "company.md").read_text()
    assert "| retention: images removed | 30 |" in page
    assert "| lost images | 0 |" in page
    assert (tmp_path / "company-raft.svg").exists()
