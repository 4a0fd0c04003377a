"""Creates the series of labelled metrics at zero, so that `increase()` in Prometheus sees their first event.

Metrics without labels exist as soon as they are declared. This module is in the gateway because every gateway serves
the metrics of the whole node, and because it may import the packages that define the label values.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from typing import Any, get_args

from consensus.errors import HaltKind
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.codec import COMMAND_TYPES
from consensus.version import RELEASE
from node.api.oci.routes import BASE, BLOB, CATALOG, MANIFEST, REFERRERS, TAGS, TOKEN, UPLOAD, UPLOADS
from node.config.schema import Config
from node.features.loaded import CONTROLLERS, METRICS
from node.metadata.lease_reads import ReadMode
from node.telemetry.audit import CATEGORIES
from node.telemetry.health_metrics import COMPUTED_GAUGES
from node.telemetry.metrics import metrics
from replication.fetch.outcomes import OUTCOMES
from replication.fetch.scheduler import FailureCause

_CLIENT_ROUTES = (BASE, TOKEN, CATALOG, MANIFEST, BLOB, UPLOADS, UPLOAD, TAGS, REFERRERS)
_S3_OPERATIONS = (
    *("get_object", "head_object", "put_object", "delete_object", "delete_objects", "list_objects_v2", "upload_part"),
    *("create_multipart_upload", "complete_multipart_upload", "abort_multipart_upload", "list_multipart_uploads"),
)


def initial_series() -> dict[Any, Iterable[tuple[str, ...]]]:
    """Return the label values with which each labelled counter and histogram of `Metrics` starts."""
    all_metrics = metrics()
    controllers = [(controller.name,) for controller in CONTROLLERS]
    endpoints = [(method, route.name) for route in _CLIENT_ROUTES for method in route.endpoints]
    commands = [str(command.__struct_config__.tag) for command in COMMAND_TYPES]
    return {
        all_metrics.requests: [(*endpoint, status) for endpoint in endpoints for status in ("500", "503", "507")],
        all_metrics.request_seconds: [*product(("GET", "HEAD", "PUT"), [MANIFEST.name]), ("GET", BLOB.name)],
        all_metrics.logins: product(("succeeded", "failed", "throttled")),
        all_metrics.commands: product(commands, ResultStatus),
        all_metrics.restarts: product(("gateway", "metadata", "replicator", "maintenance")),
        all_metrics.alarm: product(get_args(HaltKind)),
        all_metrics.controller_failures: controllers,
        all_metrics.controller_missed_events: controllers,
        all_metrics.fetches: product(OUTCOMES),
        all_metrics.fetch_errors: product(FailureCause),
        all_metrics.durable_push_wait_seconds: product(("stored", "one_copy", "no_quorum", "failed")),
        all_metrics.s3_requests: product(_S3_OPERATIONS, ("ok", "400", "403", "500", "503", "no_response")),
        all_metrics.audit_written: product(CATEGORIES),
        all_metrics.reads: product(ReadMode),
        all_metrics.policy.prefetch_images: product(("pulled", "wasted")),
        # These labels name resources. Their series are created when the node first sees the resource.
        all_metrics.policy.images: (),
    }


def create_collectors() -> set[Any]:
    """Create the metrics of the node and of every feature if they do not exist yet, and return them."""
    return {metric.collector for metric in METRICS}.union(metrics().collectors(), COMPUTED_GAUGES)


def initialize_metrics(config: Config) -> None:
    """Publish the node's identity and create the initial series. Call this before serving the admin address."""
    create_collectors()
    metrics().build_info.labels(RELEASE, config.node.name, config.node.region, config.cluster.id).set(1)
    for metric, series in initial_series().items():
        for values in series:
            metric.labels(*values)
