"""Extracts an earlier release of Meridian from the git history, for the tests of upgrades."""

from __future__ import annotations

import io
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

COMMITS = {
    "0.3.0": "f2acceb",
    "0.4.0": "9ef01b3",
    "0.6.1": "25cdbc1",
    "0.7.0": "8693988",
    "0.8.0": "edad4b9",
    "0.9.0": "6340e37",
    "0.10.0": "7b246d3",
}


def extract_release(release: str, root: Path) -> Path:
    """Create the source tree of a release in `root`, and return `root`. Skip the test if git does not have it."""
    command = ["git", "-C", str(Path(__file__).parents[3]), "archive", COMMITS[release]]
    command += ["consensus", "replication", "node"]
    if not shutil.which("git") or (result := subprocess.run(command, capture_output=True, check=False)).returncode:
        pytest.skip(f"the git history does not have release {release}")
    with tarfile.open(fileobj=io.BytesIO(result.stdout)) as archive:
        archive.extractall(root)  # noqa: S202
    return root
