"""The call with which a member reports its health, and how recently clients have used it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path

from consensus.errors import LogUnavailable
from consensus.system import clock
from node.cluster.calls import peer_call
from node.health.effects import faults
from node.management.services import Services
from node.schemas.base import Schema
from node.schemas.status import CheckResult
from node.storage.empty_uploads import EmptyUploads, table_path
from node.storage.upload_session import last_modified

ABANDONED_SECONDS = 30.0  # An upload that has been idle for this long no longer delays a drain.
MAX_IDLE_SECONDS = 3600.0


class HealthRequest(Schema, frozen=True):
    """A request for a member's health. The members of `drained_region` also report their uploads and idle time."""

    drained_region: str = ""


class MemberHealth(Schema, frozen=True):
    """A member's report about itself.

    Attributes:
        address: Its `listen.address`, which is empty if the member did not respond.
        reason: The reason why its `/healthz` fails, or "".
        caught_up: Whether a leader has recently confirmed its state.
        checks: Its health checks that need no call to another process.
        uploads: The number of its unfinished uploads that were recently active.
        idle_seconds: The time since it last served a registry client, including uploads that other members forwarded.
    """

    member: str
    region: str
    scheme: str = ""
    address: str = ""
    reason: str = ""
    caught_up: bool = False
    uploads: int = 0
    idle_seconds: float = 0.0
    checks: tuple[CheckResult, ...] = ()


def is_well(report: MemberHealth, needed: Collection[str]) -> bool:
    """Return whether a member passes /healthz, and has no fault in the `needed` checks."""
    return not report.reason and not faults(report.checks, needed)


@peer_call("health")
async def member_health(services: Services, request: HealthRequest) -> MemberHealth:
    """Return the member's report."""
    config = services.config
    caught_up = False
    with suppress(LogUnavailable):
        caught_up = (await services.metadata.status()).caught_up

    uploads = 0
    idle_seconds = 0.0
    if request.drained_region == config.node.region:
        uploads, idle_seconds = await asyncio.to_thread(read_activity, config.data / "uploads", services.activity_file)

    return MemberHealth(
        member=config.node.name,
        region=config.node.region,
        scheme="https" if config.listen.tls_certificate else "http",
        address=config.listen.address,
        reason=await services.check_health(),
        caught_up=caught_up,
        uploads=uploads,
        idle_seconds=idle_seconds,
        checks=tuple(services.reported_checks()),
    )


def read_activity(uploads: Path, activity_file: Path | None) -> tuple[int, float]:
    """Return the number of active uploads, and the seconds since the last activity of a client. This blocks."""
    now_ms = clock.wall_ms()

    def idle_seconds(modified: float) -> float:
        return math.inf if clock.is_future(1000 * modified, now_ms) else now_ms / 1000 - modified

    served_seconds = math.inf
    if activity_file:
        with suppress(FileNotFoundError):
            served_seconds = idle_seconds(activity_file.stat().st_mtime)

    idle = {upload: idle_seconds(last_modified(upload)) for upload in uploads.glob("*")}
    # A finished upload keeps its directory for a while, but has no data file.
    active = sum(seconds < ABANDONED_SECONDS and (upload / "data").exists() for upload, seconds in idle.items())
    with closing(EmptyUploads(table_path(uploads))) as table:
        empty = table.started_ms().values()
    active += sum(idle_seconds(started_ms / 1000) < ABANDONED_SECONDS for started_ms in empty)
    return active, min(served_seconds, MAX_IDLE_SECONDS, *idle.values())
