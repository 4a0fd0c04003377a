"""Creates the series of labelled metrics at zero, so that `increase()` in Prometheus sees their first event.

This module has the label values that a declaration cannot import. It is in the gateway because every gateway serves
the metrics of the whole node.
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
from node.telemetry import metrics
from node.telemetry.audit import CATEGORIES
from node.telemetry.health_metrics import COMPUTED_GAUGES
from node.telemetry.metric_types import Metric
from replication.fetch.outcomes import OUTCOMES
from replication.fetch.scheduler import FailureCause

_CLIENT_ROUTES = (BASE, TOKEN, CATALOG, MANIFEST, BLOB, UPLOADS, UPLOAD, TAGS, REFERRERS)


def initial_series() -> dict[Metric[Any], Iterable[tuple[str, ...]]]:
    """Return the label values with which those metrics start."""
    controllers = [(controller.name,) for controller in CONTROLLERS]
    endpoints = [(method, route.name) for route in _CLIENT_ROUTES for method in route.endpoints]
    commands = [str(command.__struct_config__.tag) for command in COMMAND_TYPES]
    return {
        metrics.REQUESTS: [(*endpoint, status) for endpoint in endpoints for status in ("500", "503", "507")],
        metrics.REQUEST_SECONDS: [*product(("GET", "HEAD", "PUT"), [MANIFEST.name]), ("GET", BLOB.name)],
        metrics.COMMANDS: product(commands, ResultStatus),
        metrics.ALARM: product(get_args(HaltKind)),
        metrics.CONTROLLER_FAILURES: controllers,
        metrics.CONTROLLER_MISSED_EVENTS: controllers,
        metrics.FETCHES: product(OUTCOMES),
        metrics.FETCH_ERRORS: product(FailureCause),
        metrics.AUDIT_WRITTEN: product(CATEGORIES),
        metrics.READS: product(ReadMode),
        # These labels name resources. Their series are created when the node first sees the resource.
        metrics.POLICY_IMAGES: (),
    }


def create_collectors() -> set[Any]:
    """Create the metrics of the node and of every feature if they do not exist yet, and return them."""
    return {metric.collector for metric in (*metrics.METRICS, *METRICS)}.union(COMPUTED_GAUGES)


def initialize_metrics(config: Config) -> None:
    """Publish the node's identity and create the initial series. Call this before serving the admin address."""
    create_collectors()
    metrics.BUILD_INFO.labels(RELEASE, config.node.name, config.node.region, config.cluster.id).set(1)
    for metric, series in initial_series().items():
        for values in series:
            metric.labels(*values)
