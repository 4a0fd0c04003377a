"""The admin application: liveness, readiness, metrics and node status. It is read-only.

Every gateway process serves it and responds on behalf of the whole node.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from consensus.errors import LogUnavailable, StateRejected
from consensus.state.view import StateReader
from consensus.system import clock, disk
from consensus.version import RELEASE
from node.cluster.store_owner import StoreGuard
from node.metadata.rpc import MetadataClient, MetadataStatus
from node.runtime.alarm import read_alarm
from node.runtime.launch import ProcessSpec
from node.schemas.status import NodeStatus
from node.telemetry.metrics import render_metrics
from replication.stores import StoreError, UploadStore

STATUS_CACHE_SECONDS = 0.5  # How long the metadata server's status is cached.
UNHEALTHY_CACHE_SECONDS = 0.02  # The cache time when the node is not caught up or the metadata server does not respond.

OK = "ok"


@dataclass(slots=True)
class GatewayStorage:
    """The state reader and the upload store of a gateway, available once it has opened them."""

    reader: StateReader
    uploads: UploadStore


class ReplicatorSummary(Protocol):
    """The part of the replicator's status that the node status reports."""

    @property
    def pid(self) -> int:
        """The process id of the replicator."""

    @property
    def transfers(self) -> int:
        """The number of blobs that the replicator is fetching."""


class Health:
    """The health of the node, as seen by one gateway.

    The gateway sets `storage` once it has opened its storage, and sets `replicator` if the node runs
    a replicator. `registry` is the result of the readiness check that reports whether clients are being served.
    """

    def __init__(self, launch: ProcessSpec, metadata_status: MetadataClient) -> None:
        self.launch = launch
        self.table = launch.open_health_table()
        self.storage: GatewayStorage | None = None
        self.registry = "not serving yet"
        self.store_guard: StoreGuard | None = None
        self.replicator: Callable[[], Awaitable[ReplicatorSummary | None]] | None = None
        self.metadata = metadata_status
        self._status_lock = asyncio.Lock()
        self._status_fetched_at = float("-inf")
        self._cached_status: MetadataStatus | None = None

    async def metadata_status(self, *, fresh: bool = False) -> MetadataStatus | None:
        """Return the metadata server's status, or None if it did not respond.

        The status is cached for up to STATUS_CACHE_SECONDS. An unhealthy status expires sooner, so that once one
        gateway has reported the node as ready, the other gateways do not contradict it. With `fresh`, any status does.
        """
        async with self._status_lock:
            may_cache_longer = self._cached_status and self._cached_status.caught_up and not fresh
            cache_seconds = STATUS_CACHE_SECONDS if may_cache_longer else UNHEALTHY_CACHE_SECONDS
            if clock.monotonic() - self._status_fetched_at > cache_seconds:
                try:
                    self._cached_status = await self.metadata.status()
                except LogUnavailable:
                    self._cached_status = None
                self._status_fetched_at = clock.monotonic()
            return self._cached_status

    def store_refusal(self) -> str:
        """Return the reason why the node may not use its blob store, without details, or ""."""
        return self.store_guard.refusal() if self.store_guard else ""

    def applied(self) -> int | None:
        """Return the highest log index that is visible to reads, or None if the state cannot be read."""
        try:
            return self.storage.reader.applied() if self.storage else None
        except (sqlite3.Error, StateRejected, OSError):
            return None

    def free_bytes(self) -> int:
        """Return the free space on the file system of the data directory.

        Raises:
            OSError: the file system cannot be queried.
        """
        return disk.free_bytes(self.launch.config.data)

    async def checks(self, excluded: Container[str] = ()) -> tuple[bool, dict[str, str]]:
        """Run the readiness checks, and return whether the node is ready and the result of each check.

        Checks named in `excluded` do not affect readiness. Neither does a full disk or an unresponsive replicator,
        because the node can still serve pulls, at least of the blobs that it has locally.
        """
        metadata_status = await self.metadata_status()
        results = {
            "registry": self.registry,
            "state": OK if self.applied() is not None else "cannot be read",
            "metadata": OK if metadata_status else "not responding",
        }
        if self.launch.config.cluster.members:
            results["cluster"] = _check_cluster(metadata_status)
        elif metadata_status and not metadata_status.caught_up:
            results["metadata"] = (
                f"replaying the log: applied {metadata_status.applied} of {metadata_status.commit} entries"
            )

        with suppress(OSError):
            results["metadata"] = f"stopped: {self.launch.unsupported_file.read_text('utf-8')}"
        if alarm := read_alarm(self.launch.config.data):
            results["metadata"] = "halted"
            results["cluster"] = alarm.message

        informational = {"store": self._check_store()}
        if self.store_guard and (refusal := self.store_guard.explain()):
            results["store"] = informational["store"] = refusal
        if self.replicator:
            informational["replicator"] = OK if await self.replicator() else "not responding"

        is_ready = all(result == OK for check, result in results.items() if check not in excluded)
        return is_ready, results | informational

    async def report(self) -> NodeStatus:
        """Build the status of the node."""
        node = self.launch.config.node
        metadata_status, (ready, checks) = await asyncio.gather(self.metadata_status(), self.checks())
        replicator = await self.replicator() if self.replicator and checks.get("replicator") == OK else None
        return NodeStatus(
            region=node.region,
            node=node.name,
            version=RELEASE,
            uptime_seconds=(clock.wall_ms() - self.launch.started_ms) // 1000,
            applied=self.applied(),
            commit=metadata_status.commit if metadata_status else None,
            term=metadata_status.term if metadata_status else None,
            leader=metadata_status.leader if metadata_status else None,
            metadata_pid=metadata_status.pid if metadata_status else None,
            replicator_pid=replicator.pid if replicator else None,
            fetches=replicator.transfers if replicator else None,
            gateway_pid=os.getpid(),
            gateways=node.gateways or len(os.sched_getaffinity(0)),
            free_bytes=self._free_bytes_or_none(),
            uploads=await self._count_uploads(),
            ready=ready,
            checks=checks,
        )

    def _free_bytes_or_none(self) -> int | None:
        try:
            return self.free_bytes()
        except OSError:
            return None

    async def _count_uploads(self) -> int | None:
        try:
            return (await self.storage.uploads.count()).total() if self.storage else None
        except StoreError:
            return None

    def _check_store(self) -> str:
        try:
            free_bytes = self.free_bytes()
        except OSError as error:
            return error.strerror or "cannot determine free space"
        if free_bytes < self.launch.config.storage.min_free_bytes:
            return f"only {free_bytes} bytes are free: uploads are rejected"
        return OK


def _check_cluster(metadata: MetadataStatus | None) -> str:
    """Return the result of the `cluster` readiness check, which passes if this member is caught up."""
    if metadata is None:
        return "unknown"
    if metadata.caught_up:
        return OK
    if metadata.joining:
        return metadata.joining
    if metadata.leader is None:
        return f"no leader: {metadata.problem or 'a majority of the members is unreachable'}"
    return f"applied index {metadata.applied}, but the leader {metadata.leader} has not confirmed that it is the latest"


def create_admin_app(health: Health) -> Starlette:
    """Create the ASGI application for the admin address."""

    async def livez(_: Request) -> Response:
        return PlainTextResponse("ok\n")

    async def readyz(request: Request) -> Response:
        ready, checks = await health.checks(request.query_params.getlist("exclude"))
        return JSONResponse(checks, 200 if ready else 503)

    async def metrics(_: Request) -> Response:
        body, content_type = await asyncio.to_thread(render_metrics)
        return Response(body, media_type=content_type)

    async def status(_: Request) -> Response:
        return Response(msgspec.json.encode(await health.report()), media_type="application/json")

    return Starlette(
        routes=[
            Route("/livez", livez),
            Route("/readyz", readyz),
            Route("/metrics", metrics),
            Route("/status", status),
        ]
    )
