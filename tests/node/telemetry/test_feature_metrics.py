"""The metrics that features declare behave like those of `prometheus_client`."""

import pytest
from prometheus_client import REGISTRY

from node.telemetry.feature_metrics import Counter, Gauge
from node.telemetry.metrics import metrics


@pytest.mark.parametrize("metric", [Counter("toys_total", "Toys.", outcome=()), Gauge("toys", "Toys.", "outcome")])
def test_labels_are_given_in_order_or_by_name(metric: Counter | Gauge, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics(), "of_features", [])
    try:
        assert metric.labels(outcome="ok") is metric.labels("ok")
    finally:
        REGISTRY.unregister(metric.collector)
