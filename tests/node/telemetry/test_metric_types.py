"""Declared metrics behave like those of `prometheus_client`."""

import pytest
from prometheus_client import REGISTRY

from node.telemetry import metric_files
from node.telemetry.metric_types import Counter, Gauge


@pytest.mark.parametrize("metric", [Counter("toys_total", "Toys.", outcome=()), Gauge("toys", "Toys.", "outcome")])
def test_labels_are_given_in_order_or_by_name(metric: Counter | Gauge, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metric_files, "COLLECTORS", [])
    try:
        assert metric.labels(outcome="ok") is metric.labels("ok")
    finally:
        REGISTRY.unregister(metric.collector)
