"""The metrics of the `webhooks` feature."""

from node.telemetry.feature_metrics import Counter, Gauge

WEBHOOK_ATTEMPTS = Counter(
    "meridian_webhook_attempts_total",
    "Attempts to send an event to a webhook, by result: delivered or failed. The webhooks of all projects are "
    "counted as */*.",
    webhook=(),
    result=(),
)
WEBHOOK_LAG = Gauge(
    "meridian_webhook_lag_seconds",
    "Age of the event that is being sent to a cluster-wide webhook, or 0. Only the leader reports it.",
    "webhook",
)
WEBHOOK_FAILING = Gauge(
    "meridian_webhook_failing_seconds",
    "Time since the first failed attempt to send a cluster-wide webhook's next event, or 0. "
    "Only the leader reports it.",
    "webhook",
)

METRICS = (WEBHOOK_ATTEMPTS, WEBHOOK_LAG, WEBHOOK_FAILING)
