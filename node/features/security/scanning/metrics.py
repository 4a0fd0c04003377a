"""The metrics of the `scanning` feature."""

from consensus.state.commands.scans import JobKind
from node.telemetry.metric_types import Counter, Gauge

FINISHED_JOBS = Counter(
    "meridian_scan_jobs_total",
    "Scans and signature checks that this member finished, by kind (scan, signature or external) and by outcome (ok "
    "or failed).",
    kind=tuple(JobKind),
    outcome=("ok", "failed"),
)
QUEUED_JOBS = Gauge(
    "meridian_scan_jobs_queued", "Scans and signature checks that have not finished. Only the leader reports it."
)
OLDEST_JOB = Gauge(
    "meridian_scan_oldest_job_seconds",
    "The age of the oldest unfinished job for a push or a request. Only the leader reports it.",
)

METRICS = (FINISHED_JOBS, QUEUED_JOBS, OLDEST_JOB)
