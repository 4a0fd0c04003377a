"""Counters and histograms exist at zero before their first event."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from consensus.version import RELEASE
from node.features.loaded import METRICS
from node.gateway.initial_metrics import create_collectors, initial_series

PROGRAM = """
from node.config.schema import Config, NodeConfig
from node.gateway.initial_metrics import initialize_metrics
from node.telemetry.health_metrics import render_health_metrics
from node.telemetry import metrics
from node.telemetry.metric_files import render_metrics
initialize_metrics(Config(node=NodeConfig(name="eu-1", region="eu")))
metrics.PEER_REACHABLE.replace_series({"removed": 0, "returned": 0})
metrics.PEER_REACHABLE.replace_series({})
metrics.PEER_REACHABLE.replace_series({"returned": 1})
print((render_metrics()[0] + render_health_metrics([], None)).decode())
"""


def test_every_labelled_counter_and_histogram_has_initial_series() -> None:
    labelled = {each for each in create_collectors() if each._labelnames and each.describe()[0].type != "gauge"}
    labelled -= {metric.collector for metric in METRICS}  # Their declarations have the label values.
    labelled -= {metric.collector for metric in initial_series()}
    assert all(each._metrics for each in labelled), "declare the label values, or add them to initial_metrics.py"


@pytest.mark.e2e
def test_first_scrape_has_every_counter_at_zero_and_no_removed_series(tmp_path: Path) -> None:
    variables = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    body = subprocess.check_output([sys.executable, "-c", PROGRAM], env=variables, text=True)
    families = {each.name: each for each in text_string_to_metric_families(body)}
    assert families.keys() == {each.describe()[0].name for each in create_collectors()}
    counters = [each for each in families.values() if each.type in {"counter", "histogram"}]
    assert {sample.value for each in counters for sample in each.samples} == {0}
    assert {each.name for each in counters if not each.samples} == {"meridian_policy_images"}
    assert 'meridian_http_requests_total{method="PUT",route="manifest",status="503"} 0.0' in body
    assert f'meridian_build_info{{cluster_id="",node="eu-1",region="eu",release="{RELEASE}"}} 1.0' in body
    peers = families["meridian_peer_reachable"].samples
    assert [(each.labels, each.value) for each in peers] == [({"member": "returned"}, 1)]
