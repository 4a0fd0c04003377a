"""Tests that MERIDIAN_REQUIRE_CLIENTS=1 turns every kind of skip into a failure, so CI cannot pass without a tool."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.e2e

SUITE = """
import pytest

def test_passes():
    pass

def test_skips():
    pytest.skip("crane is not installed")

@pytest.mark.skipif(True, reason="FUSE is missing")
def test_is_marked():
    pass

@pytest.mark.xfail(reason="known")
def test_is_expected_to_fail():
    raise AssertionError
"""


@pytest.mark.parametrize(
    ("strict", "outcome"), [("0", "1 passed, 3 skipped, 1 xfailed"), ("1", "1 failed, 1 passed, 1 xfailed, 2 errors")]
)
def test_skips_fail_only_in_strict_mode(strict: str, outcome: str, tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    (tmp_path / "test_suite.py").write_text(SUITE)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_module')\n")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "no:cacheprovider",
        "--override-ini=markers=fast",
        "--rootdir",
        str(tmp_path),
        "-ra",
        str(tmp_path),
    ]
    result = subprocess.run(
        [*command, "--continue-on-collection-errors"],
        # The sample suite needs no plugins, and loading them would take most of the time.
        env={
            **os.environ,
            "MERIDIAN_REQUIRE_CLIENTS": strict,
            "MERIDIAN_SEED": "",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        },
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert outcome in result.stdout
    assert result.returncode == (0 if strict == "0" else 1)
    if strict == "1":
        assert "skipped, although MERIDIAN_REQUIRE_CLIENTS=1" in result.stdout
