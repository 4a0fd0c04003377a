"""Runs the OCI conformance suite against a node that keeps its log in etcd.

One node and one etcd member keep this test short. The tests of the engine cover three members.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from chaos.harness.cluster import loopback_cluster
from chaos.harness.etcd import EtcdCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT
from tests.clients.conformance import PROGRAM, run_conformance

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]  # Long enough for a busy machine.


def test_oci_conformance_suite_passes_on_etcd(tmp_path: Path) -> None:
    if not PROGRAM.exists():
        pytest.skip("the OCI conformance program is not installed")
    settings = {"node.gateways": 1, "telemetry.access_log": False}
    with (
        EtcdCluster(tmp_path, 1) as etcd,
        loopback_cluster(tmp_path, ["eu"], settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster,
    ):
        cluster.use_etcd(etcd.endpoints)
        asyncio.run(cluster.start())
        result = run_conformance(cluster["eu"].address, tmp_path / "results")
        assert etcd.etcdctl("get", "", "--prefix", "--keys-only", "--limit=1").strip()
    assert result.passed, "\n".join([*result.failed, result.output])
    assert result.skipped == 0, result.output
