"""The metrics of the `webhooks` feature."""

from node.telemetry.metric_types import Gauge

WEBHOOK_FAILING = Gauge(
    "meridian_webhook_failing_seconds",
    "Time since the first failed attempt to send a cluster-wide webhook's next event, or 0. "
    "Only the leader reports it.",
    "webhook",
)

METRICS = (WEBHOOK_FAILING,)
