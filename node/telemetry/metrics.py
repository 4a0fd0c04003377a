"""The Prometheus metrics that belong to no feature. Their names include their unit."""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING

from node.telemetry.metric_types import Counter, Gauge, Histogram, Metric

if TYPE_CHECKING:
    from node.schemas.leases import LeaseReport
    from replication.fetch.outcomes import TransferRecord
    from replication.placement.slo import SloTracker
    from replication.reports import BacklogReport

REQUEST_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0)
DISK_BUCKETS = (0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
PUSH_BUCKETS = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)
# A blob may be replicated as soon as it is pushed, or weeks later when a client first pulls it.
LAG_BUCKETS = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0, 21600.0, 86400.0, 604800.0)

_S3_OPERATIONS = (
    *("get_object", "head_object", "put_object", "delete_object", "delete_objects", "list_objects_v2", "upload_part"),
    *("create_multipart_upload", "complete_multipart_upload", "abort_multipart_upload", "list_multipart_uploads"),
)

# Requests and the log.
REQUESTS = Counter(
    "meridian_http_requests_total",
    "HTTP requests completed, by method, route and status.",
    method=(),
    route=(),
    status=(),
)
REQUEST_SECONDS = Histogram(
    "meridian_http_request_seconds",
    "Seconds from receiving the request headers to sending the last byte of the response.",
    REQUEST_BUCKETS,
    method=(),
    route=(),
)
BYTES_IN = Counter("meridian_http_received_bytes_total", "Bytes received in request bodies.")
BYTES_OUT = Counter("meridian_http_sent_bytes_total", "Bytes sent in response bodies.")
IN_FLIGHT = Gauge("meridian_http_in_flight", "HTTP requests currently being served.", summed=True)
LOGINS = Counter(
    "meridian_logins_total",
    "Logins, by outcome (succeeded, failed, throttled or ignored).",
    outcome=("succeeded", "failed", "throttled"),
)
OPEN_UPLOADS = Gauge("meridian_uploads_open", "Blob uploads started but not finished.", summed=True)
COMMANDS = Counter(
    "meridian_commands_total",
    "Commands proposed through this node and applied, by command and status.",
    command=(),
    status=(),
)
APPEND_SECONDS = Histogram(
    "meridian_log_append_seconds",
    "Seconds from appending a command to the log until it is committed and durable.",
    DISK_BUCKETS,
)
APPLIED_INDEX = Gauge("meridian_applied_index", "Highest log index applied to this node's state.")
COMMIT_INDEX = Gauge("meridian_commit_index", "Highest log index known to be committed.")
TERM = Gauge("meridian_raft_term", "Current Raft term, which increases with each election.")
IS_LEADER = Gauge("meridian_is_leader", "1 if this node is the leader, otherwise 0.")
CAUGHT_UP = Gauge(
    "meridian_caught_up", "1 if this node recently confirmed that it has applied all writes, otherwise 0."
)
RESTARTS = Counter(
    "meridian_process_restarts_total",
    "Processes restarted by the supervisor, by process type.",
    process=("gateway", "metadata", "replicator", "maintenance"),
)

# Load.
LOOP_DELAY_SECONDS = Histogram(
    "meridian_event_loop_delay_seconds",
    "Seconds by which a timer ran late, sampled once a second in each process, by process type.",
    REQUEST_BUCKETS,
    process=("gateway", "metadata", "replicator", "maintenance"),
)
UPLOAD_LIMIT = Gauge(
    "meridian_upload_limit",
    "The uploads that the node works on at once. It adapts this to its load while uploads wait.",
)
QUEUE_WAITING = Gauge(
    "meridian_queue_waiting",
    "Requests that are waiting for their turn, by queue: upload, pull, cold_blob or upstream.",
    "queue",
    summed=True,
)
QUEUE_WAIT_SECONDS = Histogram(
    "meridian_queue_wait_seconds",
    "Seconds that a request waited for its turn, by queue. Requests that did not wait are left out.",
    PUSH_BUCKETS,
    queue=("upload", "pull", "cold_blob", "upstream"),
)

# The node.
BUILD_INFO = Gauge(
    "meridian_build_info", "Always 1. The labels identify the node.", "release", "node", "region", "cluster_id"
)
DISK_FREE_BYTES = Gauge("meridian_store_free_bytes", "Free space on the blob store's disk, in bytes.")
DISK_SIZE_BYTES = Gauge("meridian_store_size_bytes", "Size of the blob store's disk, in bytes.")
TLS_EXPIRY = Gauge(
    "meridian_registry_certificate_expiry_timestamp_seconds",
    "The Unix time at which the chain in listen.tls_certificate expires. Absent without TLS.",
)

# The cluster and its controllers.
ALARM = Gauge(
    "meridian_alarm",
    "1 while the node is halted, by kind: copied, rolled_back, diverged, state_mismatch, removed or damaged.",
    "kind",
    summed=True,
)
PEER_REACHABLE = Gauge(
    "meridian_peer_reachable", "1 if another member answered this node's last peer API probe, else 0.", "member"
)
VOTERS = Gauge("meridian_voters", "Voters of the cluster, according to this node's log.")
STATE_BYTES = Gauge("meridian_state_bytes", "Size of this node's state database, as of its last checkpoint.")
HISTORY_USAGE = Gauge("meridian_history_usage_ratio", "Events in the rollback window, as a fraction of max_events.")
SLOWED_SHARES = Gauge(
    "meridian_slowed_shares", "Shares whose changes are slowed down because the event history is nearly full."
)
TOLERATED_FAILURES = Gauge(
    "meridian_tolerated_failures", "On the leader, the further voters that can fail without stopping writes."
)
CONTROLLER_FAILURES = Counter(
    "meridian_controller_failures_total", "Errors after which a controller was restarted.", controller=()
)
CONTROLLER_MISSED_EVENTS = Counter(
    "meridian_controller_missed_events_total",
    "Events that were trimmed before a controller had handled them.",
    controller=(),
)

# Transfers.
FETCHES = Counter("meridian_fetches_total", "Finished blob fetches from other nodes, by outcome.", outcome=())
FETCHED_BYTES = Counter("meridian_fetched_bytes_total", "Blob bytes fetched from other nodes.")
REUSED_BYTES = Counter(
    "meridian_reused_bytes_total", "Blob bytes that were copied from a similar local blob and not fetched."
)
FETCHES_IN_PROGRESS = Gauge("meridian_fetches_in_progress", "Blobs currently being fetched from other nodes.")
FETCH_ERRORS = Counter("meridian_fetch_errors_total", "Failed range requests to other nodes, by cause.", cause=())
PEER_CACHED_BLOBS = Gauge(
    "meridian_peer_cached_blobs",
    "Blobs that another member is known to have cached, in addition to those recorded in the log.",
    "member",
)
DURABLE_PUSH_WAIT_SECONDS = Histogram(
    "meridian_durable_push_wait_seconds",
    "Seconds that a push waited for its blobs to be stored in other regions, by outcome.",
    PUSH_BUCKETS,
    outcome=("stored", "one_copy", "no_quorum", "failed"),
)
MISSES = Counter("meridian_replication_misses_total", "Blobs that were requested but not present on this node.")
LAG_SECONDS = Histogram(
    "meridian_replication_lag_seconds",
    "Seconds from the push, rule or request that made this node need a blob until the blob was stored.",
    LAG_BUCKETS,
)

# The blob store.
S3_REQUESTS = Counter(
    "meridian_s3_requests_total",
    "Requests to the bucket in S3, Azure or Google Cloud, by operation and final status after retries.",
    operation=_S3_OPERATIONS,
    status=("ok", "400", "403", "500", "503", "no_response"),
)
CORRUPT_BLOBS = Counter("meridian_corrupt_blobs_total", "Corrupt blobs found and quarantined.")
LOST_BLOBS = Gauge(
    "meridian_lost_blobs",
    "Blobs that this node has lost and that no other node is known to have, plus the blobs of images "
    "that only removed or unreachable members have.",
    summed=True,
)

# The audit trail.
AUDIT_WRITTEN = Counter("meridian_audit_records_total", "Records written to the audit files, by category.", category=())
AUDIT_DROPPED = Counter(
    "meridian_audit_dropped_records_total", "Audit records lost because the disk was full, failing or too slow."
)

# Reads and leases.
READS = Counter(
    "meridian_reads_total",
    "Metadata reads on a cluster member, by mode (lease, read_index, stale or refused).",
    mode=(),
)
LEASE_REMAINING_SECONDS = Gauge(
    "meridian_lease_remaining_seconds", "Seconds until this node's read lease expires, or 0 if it has none."
)
PARTITIONED = Gauge(
    "meridian_partitioned", "1 if this node has no read lease and no recent contact with a leader, otherwise 0."
)
LEASE_HOLDERS = Gauge("meridian_lease_holders", "Members that hold a read lease. Always 0 except on the leader.")
LEASE_HOLDERS_BEHIND = Gauge(
    "meridian_lease_holders_behind", "Lease holders that are delaying writes. Always 0 except on the leader."
)

# The replication policy.
BACKLOG_AGE_SECONDS = Gauge(
    "meridian_policy_backlog_age_seconds", "Seconds since the oldest blob in the backlog was found missing."
)
REMAINING_BYTES = Gauge(
    "meridian_policy_remaining_bytes",
    "Bytes that the policy still requires here, including counted blobs that are not yet in the backlog.",
)
ETA_SECONDS = Gauge(
    "meridian_policy_eta_seconds", "Estimated seconds to fetch the remaining bytes at the rate of the last few minutes."
)
POLICY_IMAGES = Counter(
    "meridian_policy_images_total",
    "Images that a replication rule required here by a deadline, by rule and outcome (on_time or late).",
    rule=(),
    outcome=(),
)
BURN_RATE = Gauge(
    "meridian_policy_slo_burn_rate",
    "Share of late images in the last hour, as a multiple of the share that the rule's SLO allows.",
    "rule",
)
PREFETCH_IMAGES = Counter(
    "meridian_prefetch_images_total",
    "Prefetched images, by whether they were later pulled or were replaced without being pulled.",
    outcome=("pulled", "wasted"),
)
CACHE_BYTES = Gauge("meridian_cache_bytes", "Total size of the evictable cached blobs, in bytes.")

METRICS = tuple(value for value in globals().values() if isinstance(value, Metric))


def observe_policy(report: BacklogReport, slo_tracker: SloTracker) -> None:
    """Update the metrics from the backlog report and the SLO counts. Call this about once per second."""
    BACKLOG_AGE_SECONDS.set(report.age_seconds)
    REMAINING_BYTES.set(report.remaining_bytes or 0)
    ETA_SECONDS.set(report.eta_seconds or 0.0)

    burn_rates = {slo.rule: slo.hour.burn_rate or 0.0 for slo in report.slos}
    BURN_RATE.replace_series(burn_rates, others=0.0)

    for rule, outcome in product(burn_rates, ("on_time", "late")):
        POLICY_IMAGES.labels(rule, outcome)  # The series starts at 0.
    for (rule, is_late), count in slo_tracker.totals.items():
        POLICY_IMAGES.labels(rule, "late" if is_late else "on_time").inc(count)
    slo_tracker.totals.clear()


def observe_transfer(record: TransferRecord) -> None:
    """Record a finished blob fetch from another node, whether it succeeded or failed."""
    FETCHES.labels(record.outcome).inc()
    FETCHED_BYTES.inc(record.received_bytes)
    REUSED_BYTES.inc(record.by_source.reused.total())
    for cause, count in record.source_errors.items():
        FETCH_ERRORS.labels(cause).inc(count)
    if record.lag_seconds is not None:
        LAG_SECONDS.observe(record.lag_seconds)


def observe_leases(report: LeaseReport) -> None:
    """Update the lease gauges from the metadata server's lease report."""
    LEASE_REMAINING_SECONDS.set(report.lease_seconds)
    PARTITIONED.set(report.partitioned)

    holders = report.leadership.holders if report.leadership else ()
    LEASE_HOLDERS.set(sum(holder.lease_seconds > 0 for holder in holders))
    LEASE_HOLDERS_BEHIND.set(sum(holder.delays_writes for holder in holders))
