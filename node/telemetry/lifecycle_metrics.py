"""The metrics of retention, stores, tag rules, quotas, promotion, webhooks and mirrors, as `metrics().lifecycle`."""

from __future__ import annotations


class LifecycleMetrics:
    """The declarations. Only `node.telemetry.metrics` may create an instance, because doing so imports the library."""

    def __init__(self) -> None:
        self._add_retention_metrics()
        self._add_webhook_metrics()
        self._add_rule_metrics()
        self._add_mirror_metrics()
        self._add_store_metrics()

    def _add_store_metrics(self) -> None:
        from prometheus_client import Gauge

        self.store_refused = Gauge(
            "meridian_store_refused",
            "1 if the node serves nothing because its blob store belongs to another cluster, otherwise 0.",
            multiprocess_mode="livemostrecent",
        )
        self.unknown_blobs = Gauge(
            "meridian_gc_unknown_blobs",
            "Blobs and data objects in the node's store that garbage collection keeps because the log does not know "
            "them.",
            multiprocess_mode="livemostrecent",
        )

    def _add_retention_metrics(self) -> None:
        from prometheus_client import Counter, Gauge

        self.retention_removed = Counter(
            "meridian_retention_removed_total", "Tags and manifests that retention runs removed, by type.", ["type"]
        )
        self.retention_held = Gauge(
            "meridian_retention_held",
            "1 if the policy's last run left a repository alone because it would have removed an unusual share, "
            "otherwise 0. Only the leader reports it.",
            ["policy"],
            multiprocess_mode="livemostrecent",
        )
        self.purged_manifests = Counter("meridian_purged_manifests_total", "Manifests that administrators purged.")

    def _add_rule_metrics(self) -> None:
        from prometheus_client import Counter, Gauge

        self.rule_refusals = Counter(
            "meridian_rule_refusals_total",
            "Requests refused by an immutability rule (move, delete), a naming rule (name) or a quota (bytes, tags).",
            ["kind"],
        )

        def quota_gauge(name: str, help_text: str) -> Gauge:
            help_text += " Only the leader reports it."
            return Gauge(name, help_text, ["quota"], multiprocess_mode="livemostrecent")

        self.quota_used_bytes = quota_gauge("meridian_quota_used_bytes", "Bytes that count towards a quota.")
        self.quota_limit_bytes = quota_gauge("meridian_quota_limit_bytes", "The max_bytes of a quota that has one.")
        self.quota_used_tags = quota_gauge("meridian_quota_used_tags", "Tags that count towards a quota.")
        self.quota_limit_tags = quota_gauge("meridian_quota_limit_tags", "The max_tags of a quota that has one.")
        self.promoted_images = Counter("meridian_promoted_images_total", "Images that were promoted.")

    def _add_webhook_metrics(self) -> None:
        from prometheus_client import Counter, Gauge

        self.webhook_attempts = Counter(
            "meridian_webhook_attempts_total",
            "Attempts to send an event to a webhook, by result: delivered or failed.",
            ["webhook", "result"],
        )
        self.webhook_lag = Gauge(
            "meridian_webhook_lag_seconds",
            "Age of the event that is being sent to a webhook, or 0. Only the leader reports it.",
            ["webhook"],
            multiprocess_mode="livemostrecent",
        )
        self.webhook_failing = Gauge(
            "meridian_webhook_failing_seconds",
            "Time since the first failed attempt to send a webhook's next event, or 0. Only the leader reports it.",
            ["webhook"],
            multiprocess_mode="livemostrecent",
        )

    def _add_mirror_metrics(self) -> None:
        from prometheus_client import Gauge

        def gauge(name: str, help_text: str) -> Gauge:
            help_text += " Only the member that runs the mirror reports it."
            return Gauge(name, help_text, ["mirror"], multiprocess_mode="livemostrecent")

        self.mirror_backlog = gauge("meridian_mirror_backlog_tags", "Tags that a mirror has yet to compare or copy.")
        self.mirror_failed = gauge("meridian_mirror_failed_tags", "Tags whose copy has failed and will be retried.")
        self.mirror_skipped = gauge("meridian_mirror_skipped_tags", "Tags that a mirror must not or cannot copy.")
        self.mirror_failing = gauge("meridian_mirror_failing_seconds", "Age of the oldest unresolved failure, or 0.")
