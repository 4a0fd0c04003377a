"""The node's Prometheus metrics, aggregated across its processes.

Features declare their metrics with `node.telemetry.feature_metrics`, and all others are in `Metrics`.

Each process keeps its values in files in a shared directory, so that any process can serve the metrics of the whole
node. A label value is never a repository, a digest or anything else that a client chooses. A counter or histogram with
labels also needs an entry in `node.gateway.initial_metrics`, which creates its series at zero.

Gateways record requests through `node.telemetry.requests`. Log lines are formatted in `node.telemetry.logs`, and spans
are created in `node.telemetry.tracing`.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import struct
import time
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from consensus.system import clock
from consensus.system.locks import flock
from node.config import loader
from replication.placement.slo import SloTracker
from replication.reports import BacklogReport

if TYPE_CHECKING:
    from prometheus_client import Counter, Gauge, Histogram, Metric

    from node.schemas.leases import LeaseReport
    from replication.fetch.outcomes import TransferRecord

REQUEST_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0)
DISK_BUCKETS = (0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
PUSH_BUCKETS = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)
# A blob may be replicated as soon as it is pushed, or weeks later when a client first pulls it.
LAG_BUCKETS = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0, 21600.0, 86400.0, 604800.0)

_DIRECTORY_VARIABLE = "PROMETHEUS_MULTIPROC_DIR"
# Values are stored in memory-mapped files. Their disk blocks are allocated up front, because writing to a hole in a
# sparse file raises SIGBUS when the disk is full.
_FILE_SIZES = {"counter": 1 << 19, "histogram": 1 << 20, "gauge_livesum": 1 << 16, "gauge_livemostrecent": 1 << 16}
_EXITED_PID = 0  # The placeholder pid under which the totals of exited processes are stored.
GAUGE_SECONDS = 10.0  # The gauges of a process expire this long after its last heartbeat.
_HEARTBEAT_GAUGE = "last_heartbeat"  # The time of that heartbeat on the monotonic clock. It is not exported.
_LOCK_SECONDS = 0.5
_LOCK_POLL_SECONDS = 0.01


class PolicyMetrics:
    """Metrics for the replication policy: its backlog, its SLOs, prefetching and the blob cache.

    Access them as `metrics().policy`. Only this module may create an instance, because it controls when
    `prometheus_client` is imported.
    """

    def __init__(self) -> None:
        from prometheus_client import Counter, Gauge

        self.backlog_seconds = _gauge(
            "meridian_policy_backlog_age_seconds", "Seconds since the oldest blob in the backlog was found missing."
        )
        self.remaining_bytes = _gauge(
            "meridian_policy_remaining_bytes",
            "Bytes that the policy still requires here, including counted blobs that are not yet in the backlog.",
        )
        self.eta_seconds = _gauge(
            "meridian_policy_eta_seconds",
            "Estimated seconds to fetch the remaining bytes at the rate of the last few minutes.",
        )
        self.images = Counter(
            "meridian_policy_images_total",
            "Images that a replication rule required here by a deadline, by rule and outcome (on_time or late).",
            ["rule", "outcome"],
        )
        self.burn_rate = Gauge(
            "meridian_policy_slo_burn_rate",
            "Share of late images in the last hour, as a multiple of the share that the rule's SLO allows.",
            ["rule"],
            multiprocess_mode="livemostrecent",
        )
        self._reported_rules: Collection[str] = ()  # The rules that were in the previous report.
        self.prefetch_images = Counter(
            "meridian_prefetch_images_total",
            "Prefetched images, by whether they were later pulled or were replaced without being pulled.",
            ["outcome"],
        )
        self.cache_bytes = _gauge("meridian_cache_bytes", "Total size of the evictable cached blobs, in bytes.")

    def observe(self, report: BacklogReport, slo_tracker: SloTracker) -> None:
        """Update the metrics from the backlog report and the SLO counts. Call this about once per second."""
        self.backlog_seconds.set(report.age_seconds)
        self.remaining_bytes.set(report.remaining_bytes or 0)
        self.eta_seconds.set(report.eta_seconds or 0.0)

        burn_rates = {slo.rule: slo.hour.burn_rate or 0.0 for slo in report.slos}
        # Rules that no longer exist are set to 0.
        for rule, rate in (dict.fromkeys(self._reported_rules, 0.0) | burn_rates).items():
            self.burn_rate.labels(rule).set(rate)
        self._reported_rules = burn_rates.keys()

        for rule, outcome in product(burn_rates, ("on_time", "late")):
            self.images.labels(rule, outcome)  # The series starts at 0.
        for (rule, is_late), count in slo_tracker.totals.items():
            self.images.labels(rule, "late" if is_late else "on_time").inc(count)
        slo_tracker.totals.clear()


class Metrics:
    """The metrics that belong to no feature. Metric names include their unit, and counter names end in `_total`."""

    def __init__(self) -> None:
        from prometheus_client import Counter, Histogram

        labels = ["method", "route"]
        self.requests: Counter = Counter(
            "meridian_http_requests_total", "HTTP requests completed, by method, route and status.", [*labels, "status"]
        )
        self.request_seconds: Histogram = Histogram(
            "meridian_http_request_seconds",
            "Seconds from receiving the request headers to sending the last byte of the response.",
            labels,
            buckets=REQUEST_BUCKETS,
        )
        self.bytes_in: Counter = Counter("meridian_http_received_bytes_total", "Bytes received in request bodies.")
        self.bytes_out: Counter = Counter("meridian_http_sent_bytes_total", "Bytes sent in response bodies.")
        self.in_flight: Gauge = _gauge("meridian_http_in_flight", "HTTP requests currently being served.", summed=True)
        self.logins: Counter = Counter(
            "meridian_logins_total", "Logins, by outcome (succeeded, failed, throttled or ignored).", ["outcome"]
        )
        self.uploads: Gauge = _gauge("meridian_uploads_open", "Blob uploads started but not finished.", summed=True)
        self.commands: Counter = Counter(
            "meridian_commands_total",
            "Commands proposed through this node and applied, by command and status.",
            ["command", "status"],
        )
        self.append_seconds: Histogram = Histogram(
            "meridian_log_append_seconds",
            "Seconds from appending a command to the log until it is committed and durable.",
            buckets=DISK_BUCKETS,
        )
        self.applied: Gauge = _gauge("meridian_applied_index", "Highest log index applied to this node's state.")
        self.commit: Gauge = _gauge("meridian_commit_index", "Highest log index known to be committed.")
        self.term: Gauge = _gauge("meridian_raft_term", "Current Raft term, which increases with each election.")
        self.is_leader: Gauge = _gauge("meridian_is_leader", "1 if this node is the leader, otherwise 0.")
        self.caught_up: Gauge = _gauge(
            "meridian_caught_up", "1 if this node recently confirmed that it has applied all writes, otherwise 0."
        )
        self.restarts: Counter = Counter(
            "meridian_process_restarts_total", "Processes restarted by the supervisor, by process type.", ["process"]
        )
        self._add_node_metrics()
        self._add_controller_metrics()
        self._add_replication_metrics()
        self._add_storage_metrics()
        self._add_lease_metrics()
        self._add_audit_metrics()
        self.policy = PolicyMetrics()
        self.of_features: list[Counter | Gauge] = []

    def collectors(self) -> list[Any]:
        """Return the metrics that this process has created."""
        attributes = [*vars(self).values(), *vars(self.policy).values()]
        return [attribute for attribute in attributes if hasattr(attribute, "describe")] + self.of_features

    def _add_node_metrics(self) -> None:
        self.build_info: Gauge = _gauge(
            "meridian_build_info", "Always 1. The labels identify the node.", "release", "node", "region", "cluster_id"
        )
        self.free_bytes: Gauge = _gauge("meridian_store_free_bytes", "Free space on the blob store's disk, in bytes.")
        self.size_bytes: Gauge = _gauge("meridian_store_size_bytes", "Size of the blob store's disk, in bytes.")
        self.tls_expiry: Gauge = _gauge(
            "meridian_registry_certificate_expiry_timestamp_seconds",
            "The Unix time at which the chain in listen.tls_certificate expires. Absent without TLS.",
        )

    def _add_controller_metrics(self) -> None:
        from prometheus_client import Counter

        self.alarm: Gauge = _gauge(
            "meridian_alarm",
            "1 while the node is halted, by kind: copied, rolled_back, diverged, state_mismatch, removed or damaged.",
            "kind",
            summed=True,
        )
        self.peer_reachable: Gauge = _gauge(
            "meridian_peer_reachable", "1 if another member answered this node's last peer API probe, else 0.", "member"
        )
        self.voters: Gauge = _gauge("meridian_voters", "Voters of the cluster, according to this node's log.")
        self.state_bytes: Gauge = _gauge(
            "meridian_state_bytes", "Size of this node's state database, as of its last checkpoint."
        )
        self.history_usage: Gauge = _gauge(
            "meridian_history_usage_ratio", "Events in the rollback window, as a fraction of max_events."
        )
        self.slowed_shares: Gauge = _gauge(
            "meridian_slowed_shares", "Shares whose changes are slowed down because the event history is nearly full."
        )
        self.tolerated_failures: Gauge = _gauge(
            "meridian_tolerated_failures", "On the leader, the further voters that can fail without stopping writes."
        )
        self.controller_failures: Counter = Counter(
            "meridian_controller_failures_total", "Errors after which a controller was restarted.", ["controller"]
        )
        self.controller_missed_events: Counter = Counter(
            "meridian_controller_missed_events_total",
            "Events that were trimmed before a controller had handled them.",
            ["controller"],
        )

    def _add_replication_metrics(self) -> None:
        from prometheus_client import Counter, Gauge, Histogram

        self.fetches: Counter = Counter(
            "meridian_fetches_total", "Finished blob fetches from other nodes, by outcome.", ["outcome"]
        )
        self.fetched_bytes: Counter = Counter("meridian_fetched_bytes_total", "Blob bytes fetched from other nodes.")
        self.reused_bytes: Counter = Counter(
            "meridian_reused_bytes_total", "Blob bytes that were copied from a similar local blob and not fetched."
        )
        self.fetches_in_progress: Gauge = _gauge(
            "meridian_fetches_in_progress", "Blobs currently being fetched from other nodes."
        )
        self.fetch_errors: Counter = Counter(
            "meridian_fetch_errors_total", "Failed range requests to other nodes, by cause.", ["cause"]
        )
        self.peer_cached_blobs: Gauge = Gauge(
            "meridian_peer_cached_blobs",
            "Blobs that another member is known to have cached, in addition to those recorded in the log.",
            ["member"],
            multiprocess_mode="livemostrecent",
        )
        self.durable_push_wait_seconds: Histogram = Histogram(
            "meridian_durable_push_wait_seconds",
            "Seconds that a push waited for its blobs to be stored in other regions, by outcome.",
            ["outcome"],
            buckets=PUSH_BUCKETS,
        )
        self.misses: Counter = Counter(
            "meridian_replication_misses_total", "Blobs that were requested but not present on this node."
        )
        self.lag_seconds: Histogram = Histogram(
            "meridian_replication_lag_seconds",
            "Seconds from the push, rule or request that made this node need a blob until the blob was stored.",
            buckets=LAG_BUCKETS,
        )

    def _add_storage_metrics(self) -> None:
        from prometheus_client import Counter

        self.s3_requests: Counter = Counter(
            "meridian_s3_requests_total",
            "Requests to the bucket in S3, Azure or Google Cloud, by operation and final status after retries.",
            ["operation", "status"],
        )
        self.corrupt_blobs: Counter = Counter("meridian_corrupt_blobs_total", "Corrupt blobs found and quarantined.")
        self.lost_blobs: Gauge = _gauge(
            "meridian_lost_blobs",
            "Blobs that this node has lost and that no other node is known to have, plus the blobs of images "
            "that only removed or unreachable members have.",
            summed=True,
        )

    def _add_audit_metrics(self) -> None:
        from prometheus_client import Counter

        self.audit_written: Counter = Counter(
            "meridian_audit_records_total", "Records written to the audit files, by category.", ["category"]
        )
        self.audit_dropped: Counter = Counter(
            "meridian_audit_dropped_records_total", "Audit records lost because the disk was full, failing or too slow."
        )

    def _add_lease_metrics(self) -> None:
        from prometheus_client import Counter

        self.reads: Counter = Counter(
            "meridian_reads_total",
            "Metadata reads on a cluster member, by mode (lease, read_index, stale or refused).",
            ["mode"],
        )
        self.lease_remaining_seconds: Gauge = _gauge(
            "meridian_lease_remaining_seconds", "Seconds until this node's read lease expires, or 0 if it has none."
        )
        self.partitioned: Gauge = _gauge(
            "meridian_partitioned", "1 if this node has no read lease and no recent contact with a leader, otherwise 0."
        )
        self.lease_holders: Gauge = _gauge(
            "meridian_lease_holders", "Members that hold a read lease. Always 0 except on the leader."
        )
        self.lease_holders_behind: Gauge = _gauge(
            "meridian_lease_holders_behind", "Lease holders that are delaying writes. Always 0 except on the leader."
        )


def _gauge(name: str, help_text: str, *labels: str, summed: bool = False) -> Gauge:
    from prometheus_client import Gauge

    return Gauge(name, help_text, labels, multiprocess_mode="livesum" if summed else "livemostrecent")


@cache
def metrics() -> Metrics:
    """Return the metrics of this process, creating them on the first call.

    If the shared metric files cannot be created, the values stay private to this process. That decision is made here by
    unsetting an environment variable that `prometheus_client` reads on import, so this function must be called before
    anything imports that library.
    """
    directory = loader.environment().get(_DIRECTORY_VARIABLE)
    if directory:
        try:
            _allocate(Path(directory), os.getpid())
        except OSError as error:
            logging.getLogger(__name__).warning("metrics_not_shared", extra={"error": str(error)})
            loader.export(_DIRECTORY_VARIABLE, None)
    return Metrics()


def replace_series(gauge: Gauge, values: Mapping[str, float]) -> None:
    """Set a gauge that has one label to `values`, and remove its other series.

    The shared files cannot delete a series. It is therefore set to NaN, which `render_metrics` leaves out.
    """
    series = dict(values)
    for family in gauge.collect():
        for sample in family.samples:
            for label in sample.labels.values():
                series.setdefault(label, math.nan)

    for label, value in series.items():
        gauge.labels(label).set(value)


def observe_transfer(record: TransferRecord) -> None:
    """Record a finished blob fetch from another node, whether it succeeded or failed."""
    metrics().fetches.labels(record.outcome).inc()
    metrics().fetched_bytes.inc(record.received_bytes)
    metrics().reused_bytes.inc(record.by_source.reused.total())
    for cause, count in record.source_errors.items():
        metrics().fetch_errors.labels(cause).inc(count)
    if record.lag_seconds is not None:
        metrics().lag_seconds.observe(record.lag_seconds)


def observe_leases(report: LeaseReport) -> None:
    """Update the lease gauges from the metadata server's lease report."""
    gauges = metrics()
    gauges.lease_remaining_seconds.set(report.lease_seconds)
    gauges.partitioned.set(report.partitioned)

    holders = report.leadership.holders if report.leadership else ()
    gauges.lease_holders.set(sum(holder.lease_seconds > 0 for holder in holders))
    gauges.lease_holders_behind.set(sum(holder.delays_writes for holder in holders))


def prepare_metrics(directory: Path) -> dict[str, str]:
    """Create an empty metrics directory, and return the environment variables that point to it.

    The supervisor calls this before anything else in this module, and passes the variables to every process that it
    starts. The supervisor's own files are allocated now, because it counts restarts, and a full disk may be the very
    reason for a restart.

    Raises:
        OSError: the directory could not be emptied.
    """
    for file in directory.glob("*.db"):
        file.unlink()
    with contextlib.suppress(OSError):  # `metrics` will hit the same error and log it.
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _allocate(directory, os.getpid())
    loader.export(_DIRECTORY_VARIABLE, str(directory))
    return {_DIRECTORY_VARIABLE: str(directory)}


@cache
def _heartbeat_gauge() -> Gauge:
    metrics()
    from prometheus_client import Gauge

    return Gauge(_HEARTBEAT_GAUGE, "", registry=None, multiprocess_mode="livemostrecent")


def renew_gauges() -> None:
    """Keep the gauges of this process for another GAUGE_SECONDS. Before the first call, they do not expire."""
    _heartbeat_gauge().set(clock.monotonic())


def child_ended(pid: int) -> None:
    """Drop the gauges of an exited process, and merge its counters and histograms into the totals.

    As a result, restarts use no extra disk space and counters never decrease. If the disk is full or another process
    holds the lock, the files still count, and a later call merges them. Only the supervisor calls this.
    """
    metrics()
    name = loader.environment().get(_DIRECTORY_VARIABLE)
    if not name:
        return
    directory = Path(name)

    with contextlib.suppress(OSError):
        for file in directory.glob(f"gauge_*_{pid}.db"):
            file.unlink()

    with contextlib.suppress(OSError, struct.error, RuntimeError), _try_lock(directory, 0, shared=False) as is_locked:
        for file in directory.glob("*.db") if is_locked else ():
            prefix, _, owner = file.stem.rpartition("_")
            if int(owner) == _EXITED_PID or Path("/proc", owner).exists():
                continue
            if not prefix.startswith("gauge") and _has_values(file):
                _merge_into(file, directory / f"{prefix}_{_EXITED_PID}.db")
            file.unlink()


def render_metrics() -> tuple[bytes, str]:
    """Return the metrics of the whole node as (body, content type). This blocks for a few milliseconds."""
    metrics()
    from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

    class NodeCollector:
        def collect(self) -> list[Metric]:
            return collect_metrics()

    registry = CollectorRegistry()
    registry.register(NodeCollector())
    return generate_latest(registry), CONTENT_TYPE_LATEST


def collect_metrics() -> list[Metric]:
    """Return the metrics of the whole node. This blocks for a few milliseconds."""
    metrics()
    from prometheus_client import REGISTRY
    from prometheus_client.multiprocess import MultiProcessCollector

    name = loader.environment().get(_DIRECTORY_VARIABLE)
    if not name:
        return list(REGISTRY.collect())
    directory = Path(name)

    # The lock only keeps a merge from being counted twice, so a stopped supervisor is not waited for.
    with _try_lock(directory, _LOCK_SECONDS, shared=True):
        files = [str(file) for file in _current_files(directory)]
        merged = MultiProcessCollector.merge(files)  # type: ignore[no-untyped-call]

    families = {}
    for collector in metrics().collectors():  # This includes the metrics that have no series yet.
        for family in collector.describe():
            families[family.name] = family
    for family in merged:
        family.samples = [sample for sample in family.samples if not math.isnan(sample.value)]
        families[family.name] = family
    families.pop(_HEARTBEAT_GAUGE, None)
    return list(families.values())


def _allocate(directory: Path, pid: int) -> None:
    for prefix, size_bytes in _FILE_SIZES.items():
        with Path(directory, f"{prefix}_{pid}.db").open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, size_bytes)


def _current_files(directory: Path) -> list[Path]:
    """Return the files that have values, without the gauges of silent processes."""
    files = {file for file in directory.glob("*.db") if _has_values(file)}
    for file in directory.glob("gauge_livemostrecent_*.db"):
        if file in files and _has_expired(file):
            _, _, pid = file.stem.rpartition("_")
            files -= {file, directory / f"gauge_livesum_{pid}.db"}
    return sorted(files)


def _has_expired(file: Path) -> bool:
    from prometheus_client.mmap_dict import MmapedDict

    with contextlib.suppress(FileNotFoundError):
        for key, value, _, _ in MmapedDict.read_all_values_from_file(str(file)):  # type: ignore[no-untyped-call]
            if key.startswith(f'["{_HEARTBEAT_GAUGE}"'):
                return bool(clock.monotonic() - value > GAUGE_SECONDS)
    return False


def _has_values(file: Path) -> bool:
    try:
        with file.open("rb") as stream:
            return stream.read(4) not in {b"", b"\0\0\0\0"}
    except FileNotFoundError:  # The supervisor removes gauges without the lock.
        return False


def _merge_into(file: Path, totals_file: Path) -> None:
    from prometheus_client.mmap_dict import MmapedDict

    _allocate(totals_file.parent, _EXITED_PID)
    total: Any = MmapedDict(str(totals_file))  # type: ignore[no-untyped-call]
    try:
        for key, value, stamp, _ in MmapedDict.read_all_values_from_file(str(file)):  # type: ignore[no-untyped-call]
            previous, _ = total.read_value(key)
            total.write_value(key, previous + value, stamp)
    finally:
        total.close()


@contextlib.contextmanager
def _try_lock(directory: Path, seconds: float, *, shared: bool) -> Iterator[bool]:
    """Yield whether the directory was locked within `seconds`. The holder of the lock may be stopped for good."""
    deadline = clock.monotonic() + seconds
    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)  # A lock file could not be created on a full disk.
    try:
        while not (is_locked := _flock(descriptor, shared=shared)) and clock.monotonic() < deadline:
            time.sleep(_LOCK_POLL_SECONDS)
        yield is_locked
    finally:
        os.close(descriptor)


def _flock(descriptor: int, *, shared: bool) -> bool:
    try:
        flock(descriptor, shared=shared, wait=False)
    except BlockingIOError:
        return False
    return True
