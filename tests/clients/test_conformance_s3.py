"""Runs the OCI conformance suite against a node that stores its blobs in an S3 bucket."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from bench.harness.s3_server import SeaweedServer
from bench.harness.servers import MERIDIAN, ServerSpec, start
from tests.clients.conformance import PROGRAM, run_conformance
from tests.support.storage.buckets import BUCKET, with_bucket

pytestmark = pytest.mark.timeout(300)  # Long enough for a busy machine.


def meridian_with_s3(server: SeaweedServer) -> ServerSpec:
    store = f"""
[s3]
bucket = "{BUCKET}"
endpoint = "{server.endpoint}"
credentials = "{server.credentials}"
path_style = true
"""
    return replace(MERIDIAN, config=MERIDIAN.config + store)


@pytest.mark.slow
def test_oci_conformance_suite_passes_with_s3_storage(tmp_path: Path) -> None:
    if not PROGRAM.exists():
        pytest.skip("the OCI conformance program is not installed")
    (tmp_path / "node").mkdir()
    with (
        with_bucket(tmp_path / "seaweed") as server,
        start(meridian_with_s3(server), tmp_path / "node") as node,
    ):
        result = run_conformance(node.address, tmp_path / "results")
    assert result.passed, "\n".join([*result.failed, result.output])
    assert result.skipped == 0, result.output
