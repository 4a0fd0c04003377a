"""Runs nodes and commands from a changed copy of the source tree."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from chaos.harness.node import NodeProcess

PACKAGES = ("consensus", "replication", "node")
ROOT = Path(__file__).parents[3]
# The release whose members must work in one cluster with this build.
PREVIOUS_RELEASE = "1.0.0rc3"
PREVIOUS_COMMIT = "9a8a537f"
PREVIOUS_CLUSTER_VERSION = 20


def copy_sources(tree: Path) -> Path:
    """Copy the product's packages into a new directory, and return it."""
    for package in PACKAGES:
        shutil.copytree(ROOT / package, tree / package)
    return tree


def unpack_release(commit: str, tree: Path) -> Path:
    """Write the product's packages as of a commit into a new directory, and return it."""
    tree.mkdir()
    archive = subprocess.check_output(["git", "archive", commit, *PACKAGES], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    return tree


def run(command: str, tree: Path, node: NodeProcess) -> str:
    """Run a `meridian` command from a source tree against a node, and return its output."""
    program, *arguments = shlex.split(command)
    assert program == "meridian"
    environment = os.environ | {"MERIDIAN_SERVER": f"http://{node.address}", "PYTHONPATH": str(tree)}
    result = subprocess.run(
        [sys.executable, "-m", "node.cli", *arguments],
        cwd=tree,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout
