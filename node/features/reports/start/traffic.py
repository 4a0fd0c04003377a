"""The pulls, pushes, errors and replication lag of the last 24 hours.

Each gateway samples the counters of its whole node into a ring buffer in its memory, so any gateway can respond for the
node, and a restart empties the history. Prometheus is the place for a history that lasts.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from consensus.system import clock, disk
from consensus.system.tasks import in_background
from node.access import Action
from node.cluster.calls import peer_call
from node.cluster.this_member import ThisMember
from node.management.hooks import GatewayHooks, HookContext
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from node.telemetry.metric_files import collect_metrics

if TYPE_CHECKING:
    from prometheus_client.samples import Sample

INTERVAL_MS = 5 * 60_000
HISTORY_MS = 24 * 3600_000

# The routes of registry clients, as in the recording rule meridian:responses:rate2m.
_CLIENT_ROUTES = {"base", "token", "catalog", "manifest", "blob", "upload", "uploads", "tags", "referrers"}

log = logging.getLogger(__name__)


class Reading(NamedTuple):
    """A node's counters since its start, and the age of its replication backlog, at the Unix time `time_ms`."""

    time_ms: int
    pulls: int
    pushes: int
    errors: int
    fetched_blobs: int
    total_lag_seconds: float
    backlog_seconds: float


class TrafficInterval(Schema, frozen=True):
    """The traffic of a member in up to five minutes.

    Attributes:
        start_ms: The Unix time at which the interval starts. It is a multiple of five minutes.
        pulls, pushes: The manifests that clients have downloaded and uploaded.
        errors: The requests of registry clients that got a status of 500 or more.
        lag_seconds: The mean time that blobs took to arrive. If the oldest blob that a rule requires had been missing
            for longer when the interval ended, it is that time.
    """

    start_ms: int
    pulls: int
    pushes: int
    errors: int
    lag_seconds: float


class MemberTraffic(Schema, frozen=True):
    """The intervals of one member, oldest first, and the space on the disk of its data directory, if that is known."""

    member: str
    region: str
    intervals: tuple[TrafficInterval, ...]
    free_bytes: int | None
    total_bytes: int | None


class ClusterTraffic(Schema, frozen=True):
    """The traffic of each member, except for the `missing_members`, which did not respond."""

    members: tuple[MemberTraffic, ...]
    missing_members: tuple[str, ...]


_HISTORIES = WeakKeyDictionary[ThisMember, deque[Reading]]()


@peer_call("traffic", needs_store=False)
async def member_traffic(services: Services, request: NoArguments) -> MemberTraffic:
    """Return the member's traffic up to this moment."""
    readings = [*_HISTORIES.get(services.this_member, ()), await _read_counters()]

    free_bytes = None
    total_bytes = None
    with suppress(OSError):  # The member's health checks report a disk that fails.
        space = await asyncio.to_thread(disk.space, services.config.data)
        free_bytes = space.usable_bytes
        total_bytes = space.total_bytes

    node = services.config.node
    return MemberTraffic(node.name, node.region, intervals_between(readings), free_bytes, total_bytes)


@operation("GET", "/cluster/traffic", Action.INSPECT)
async def get_traffic(services: Services, request: ApiRequest) -> ClusterTraffic:
    """Get each member's free space, and its pulls, pushes, errors and replication lag in the last 24 hours.

    The history of a member begins with its last start.
    """
    own, others = await asyncio.gather(
        member_traffic.handler(services, NoArguments()), services.cluster.call_others(member_traffic, NoArguments())
    )
    members = [own, *(reply for reply in others if isinstance(reply, MemberTraffic))]
    missing = [reply.member for reply in others if not isinstance(reply, MemberTraffic)]
    return ClusterTraffic(tuple(members), tuple(missing))


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Sample the node's counters for as long as the gateway runs."""
    history = deque[Reading](maxlen=HISTORY_MS // INTERVAL_MS)
    _HISTORIES[context.this_member] = history

    async def start() -> None:
        await context.stack.enter_async_context(in_background(_keep_sampling(history)))

    return GatewayHooks(on_start=start)


async def _keep_sampling(history: deque[Reading]) -> None:
    while True:
        try:
            history.append(await _read_counters())
        except (OSError, RuntimeError) as error:  # The next interval then includes the traffic of this one.
            log.warning("traffic_not_sampled", extra={"error": str(error)})

        remaining_ms = INTERVAL_MS - clock.wall_ms() % INTERVAL_MS
        await asyncio.sleep(remaining_ms / 1000 + 1)  # The timer may fire slightly before the wall clock gets there.


async def _read_counters() -> Reading:
    families = await asyncio.to_thread(collect_metrics)
    return summarize((sample for family in families for sample in family.samples), clock.wall_ms())


def summarize(samples: Iterable[Sample], time_ms: int) -> Reading:
    """Reduce the samples of all metrics to the figures that the history keeps."""
    pulls = 0
    pushes = 0
    errors = 0
    unlabelled = {}
    for sample in samples:
        if not sample.labels:
            unlabelled[sample.name] = sample.value
        if sample.name != "meridian_http_requests_total":
            continue

        request = (sample.labels["method"], sample.labels["route"], sample.labels["status"])
        if request == ("GET", "manifest", "200"):
            pulls += int(sample.value)
        elif request == ("PUT", "manifest", "201"):
            pushes += int(sample.value)
        elif sample.labels["route"] in _CLIENT_ROUTES and sample.labels["status"].startswith("5"):
            errors += int(sample.value)

    return Reading(
        time_ms=time_ms,
        pulls=pulls,
        pushes=pushes,
        errors=errors,
        fetched_blobs=int(unlabelled.get("meridian_replication_lag_seconds_count", 0)),
        total_lag_seconds=unlabelled.get("meridian_replication_lag_seconds_sum", 0.0),
        backlog_seconds=unlabelled.get("meridian_policy_backlog_age_seconds", 0.0),
    )


def intervals_between(readings: Sequence[Reading]) -> tuple[TrafficInterval, ...]:
    """Return the traffic between each reading and the next one."""
    intervals = []
    for earlier, later in pairwise(readings):
        fetched_blobs = later.fetched_blobs - earlier.fetched_blobs
        added_lag_seconds = later.total_lag_seconds - earlier.total_lag_seconds
        mean_lag_seconds = added_lag_seconds / fetched_blobs if fetched_blobs > 0 else 0.0

        # A counter decreases if the files of the metrics are lost.
        interval = TrafficInterval(
            start_ms=earlier.time_ms - earlier.time_ms % INTERVAL_MS,
            pulls=max(later.pulls - earlier.pulls, 0),
            pushes=max(later.pushes - earlier.pushes, 0),
            errors=max(later.errors - earlier.errors, 0),
            lag_seconds=round(max(mean_lag_seconds, later.backlog_seconds), 3),
        )
        intervals.append(interval)
    return tuple(intervals)
