"""Pushes images with skopeo."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench.comparison.dataset import write_layout
from bench.harness.load import LoadFailed, LoadResult, SyntheticBlob
from bench.harness.servers import RunningServer, program
from consensus.system import clock

PUSH_TIMEOUT_SECONDS = 300


def push(server: RunningServer, repository: str, layers: Sequence[SyntheticBlob]) -> LoadResult:
    """Push one image that consists of these layers, without recompressing them.

    Raises:
        LoadFailed: skopeo failed.
    """
    with tempfile.TemporaryDirectory(dir=server.directory) as directory:
        write_layout(Path(directory), layers, ["latest"])
        options = ["--quiet", "--preserve-digests", "--dest-tls-verify=false"]
        target = f"docker://{server.address}/{repository}:latest"
        command = [program("skopeo"), "--insecure-policy", "copy", *options, f"oci:{directory}:latest", target]
        started = clock.monotonic()
        process = subprocess.run(command, capture_output=True, text=True, timeout=PUSH_TIMEOUT_SECONDS, check=False)
        seconds = clock.monotonic() - started
    if process.returncode:
        raise LoadFailed(f"skopeo copy failed: {process.stderr}")
    return LoadResult(1, sum(layer.size_bytes for layer in layers), seconds, p50_ms=seconds * 1e3, p99_ms=seconds * 1e3)
