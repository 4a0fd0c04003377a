"""The defaults that README.md and SECURITY.md state. The tests of the mechanisms mostly use other values."""

from __future__ import annotations

import subprocess
from pathlib import Path

from consensus.model.history import HistoryPolicy
from node.config.schema import Config
from node.registry.rules import DELETED_QUOTA_FACTOR
from tests.support.cli import clean_environment
from tests.support.project.sources import ROOT

DAY_SECONDS = 86_400


def test_defaults_have_the_stated_values() -> None:
    config = Config()
    assert config.auth.mode == "none"
    assert config.auth.token_seconds == 15 * 60
    assert config.cluster.default_copies == 2
    assert config.registry.max_staleness_seconds == DAY_SECONDS
    assert HistoryPolicy().rollback_window_seconds == 14 * DAY_SECONDS
    assert DELETED_QUOTA_FACTOR == 20


def test_make_installs_packages_with_hashes(tmp_path: Path) -> None:
    command = ["make", "--dry-run", f"VENV={tmp_path}", "up", "test"]
    recipe = subprocess.check_output(command, cwd=ROOT, env=clean_environment({"MAKEFLAGS": ""}), text=True)

    installs = [line for line in recipe.splitlines() if "pip install" in line]
    downloads = [line for line in installs if not line.endswith("--no-deps --no-build-isolation --editable .")]
    assert downloads
    assert [line for line in downloads if "--require-hashes" not in line] == []
