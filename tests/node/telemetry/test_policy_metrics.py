"""The replication policy metrics describe only the current policy."""

from __future__ import annotations

from prometheus_client import REGISTRY

from consensus.model.policy import ReplicationPolicy
from node.telemetry import metrics
from replication.placement.slo import SloTracker
from replication.reports import BacklogReport, SloReport, SloWindowReport


def burn_rate(rule: str) -> float | None:
    return REGISTRY.get_sample_value("meridian_policy_slo_burn_rate", {"rule": rule})


def test_burn_rate_of_a_removed_rule_is_reset() -> None:
    """Otherwise an alert on the rule would keep firing until the replicator restarts."""
    late = SloWindowReport(images=1, late=1, burn_rate=20.0)
    rules = [SloReport(rule=name, deadline_seconds=1, slo=0.95, hour=late, day=late) for name in "ab"]
    for slos in (rules, rules[1:]):
        report = BacklogReport(policy=1, blobs=0, size_bytes=0, complete=True, slos=tuple(slos))
        metrics.observe_policy(report, SloTracker(ReplicationPolicy(), "us"))
    assert (burn_rate("a"), burn_rate("b")) == (0.0, 20.0)
