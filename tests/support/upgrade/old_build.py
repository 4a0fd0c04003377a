"""Extracts an earlier release of Meridian from the git history, for the tests of upgrades."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from consensus.system import linux

COMMITS = {"0.9.0": "6340e37", "0.10.0": "7b246d3"}
# Releases up to 0.10 need calls that some builds of Python lack.
MISSING_CALLS = """
import os
import linux_calls

vars(os).setdefault("memfd_create", linux_calls.memfd_create)
vars(os).setdefault("pidfd_open", linux_calls.pidfd_open)
vars(os).setdefault("RWF_NOWAIT", 0)
"""


def extract_release(release: str, root: Path) -> Path:
    """Create the source tree of a release in `root`, and return `root`. Skip the test if git does not have it."""
    command = ["git", "-C", str(Path(__file__).parents[3]), "archive", COMMITS[release]]
    command += ["consensus", "replication", "node"]
    if not shutil.which("git") or (result := subprocess.run(command, capture_output=True, check=False)).returncode:
        pytest.skip(f"the git history does not have release {release}")
    root.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(root)], input=result.stdout, check=True)
    (root / "sitecustomize.py").write_text(MISSING_CALLS)
    shutil.copy(linux.__file__, root / "linux_calls.py")
    return root
