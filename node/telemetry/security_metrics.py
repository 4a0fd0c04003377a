"""The metrics of scanning, signatures, admission and unusual activity. Access them as `metrics().security`."""

from __future__ import annotations


class SecurityMetrics:
    """The declarations. Only `node.telemetry.metrics` may create an instance, because doing so imports the library."""

    def __init__(self) -> None:
        self._add_scan_metrics()
        self._add_activity_metrics()
        self._add_advisory_metrics()

    def _add_scan_metrics(self) -> None:
        from prometheus_client import Counter, Gauge

        self.jobs = Counter(
            "meridian_scan_jobs_total",
            "Scans and signature checks that this member finished, by kind (scan, signature or external) and by "
            "outcome (ok or failed).",
            ["kind", "outcome"],
        )
        self.layers = Counter("meridian_scanned_layers_total", "Layers that this member read for a scan.")
        self.queued_jobs = Gauge(
            "meridian_scan_jobs_queued",
            "Scans and signature checks that have not finished. Only the leader reports it.",
            multiprocess_mode="livemostrecent",
        )
        self.oldest_job = Gauge(
            "meridian_scan_oldest_job_seconds",
            "The age of the oldest unfinished job for a push or a request. Only the leader reports it.",
            multiprocess_mode="livemostrecent",
        )
        self.violations = Counter(
            "meridian_admission_violations_total",
            "Pulls and promotions of images that break an admission policy, by what happened: denied, warned or "
            "bypassed with the permission pull-unverified.",
            ["outcome"],
        )

    def _add_advisory_metrics(self) -> None:
        from prometheus_client import Gauge

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(name, f"{text} Only the leader reports it.", labels, multiprocess_mode="livemostrecent")

        self.advisories_age = gauge("meridian_advisories_age_seconds", "The age of the newest feed, or 0 without one.")
        self.matching_seconds = gauge("meridian_advisory_matching_seconds", "The duration of the last full matching.")
        self.matching_failures = gauge("meridian_advisory_matching_failures", "Failed attempts in a row to match.")
        self.source_failures = gauge("meridian_advisory_source_failures", "Failed syncs in a row, by source.", "source")

    def _add_activity_metrics(self) -> None:
        from prometheus_client import Counter

        self.unusual_activity = Counter("meridian_unusual_activity_total", "Reports of unusual activity.", ["signal"])
