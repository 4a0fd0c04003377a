"""The detector finds the plain attacks in a short trace, with few false alarms."""

from __future__ import annotations

from bench.anomalies.replay import evaluate, format_results
from bench.anomalies.trace import generate
from node.features.identity.anomalies.detector import DAY_MS, SIGNALS


def test_short_trace() -> None:
    result = evaluate(generate(1, days=4), learning_ms=DAY_MS)
    plain = {attack: delay is not None for attack, delay in result.delays.items() if not attack.is_subtle}
    assert {attack.kind for attack, is_detected in plain.items() if is_detected} == set(SIGNALS)
    assert sum(plain.values()) >= 0.8 * len(plain)
    assert len(result.false_alarms) / result.principal_days < 0.15
    assert f"| all | {sum(plain.values())} of 22 |" in format_results([result])
