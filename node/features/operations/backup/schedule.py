"""Scheduled backups: the resource kind, its controller, and its status."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import ConsensusError, LogUnavailable
from consensus.model.history import DAY_SECONDS, MAX_SECONDS
from consensus.model.policy import RegionName
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceSpec
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.access import Action
from node.errors import SecretUnavailable
from node.features.operations.backup.archive import BackupArchive, open_archive
from node.features.operations.backup.create import create_backup
from node.features.operations.backup.metrics import BACKUP_FAILED, BACKUP_INTERVAL, BACKUP_LAST_SUCCESS
from node.features.operations.backup.prune import prune_backups
from node.features.operations.backup.source import open_source
from node.features.operations.backup.streams import BackupError
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.resources.kinds import KindGroup, ResourceKind, Secret
from node.runtime.launch import SCRATCH_DIRECTORY
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.resources import StateSource
from replication.stores import StoreError

RETRY_SECONDS = 900
STATUS_KIND = "BackupStatus"  # An internal kind, with one resource for each schedule that has run.


log = logging.getLogger(__name__)


class BackupSchedule(ResourceSpec, frozen=True):
    """A backup that the leader takes at an interval, and whenever this resource changes."""

    destination: Annotated[
        str,
        Meta(pattern="^(/|(s3|az|gs)://)", max_length=1024, examples=["s3://backups/meridian"]),
        Meta(
            description="An s3://, az:// or gs:// URL, or a directory on whichever member leads. It must be listed in "
            "storage.backup_destinations on every voter."
        ),
    ]
    interval_seconds: Annotated[
        int, Meta(ge=60, le=MAX_SECONDS), Meta(description="The time between the starts of two backups.")
    ] = DAY_SECONDS
    keep: Annotated[
        int,
        Meta(ge=1, le=1000),
        Meta(description="The number of this schedule's backups to keep."),
        Meta(title="Backups to keep"),
    ] = 7
    region: Annotated[
        RegionName | None,
        Meta(description="The region of the destination, for residency rules. By default, the leader's region."),
    ] = None
    passphrase: Annotated[Secret, Meta(description="The passphrase that encrypts the destination.")] = ""


BACKUP_SCHEDULE = ResourceKind(
    "BackupSchedule",
    BackupSchedule,
    group=KindGroup.CLUSTER,
    max_count=16,
    secret_scope=("destination",),
    state=StateSource("backup-schedules", items_field="schedules"),
    main_fields=("destination", "interval", "keep", "passphrase"),
)


class ScheduleStatus(Schema, frozen=True):
    """The result of a schedule's last run. Times are Unix times in milliseconds, or 0.

    Attributes:
        version: The version of the schedule that ran.
        member: The member that ran it.
        backup: The id of the backup, if one was finished.
        error: Why the run failed, or "" if it succeeded.
        denied_images: The number of images that residency rules kept out of the backup.
    """

    name: str
    version: int = 0
    member: str = ""
    backup: str = ""
    error: str = ""
    denied_images: int = 0
    last_success_ms: int = 0
    next_run_ms: int = 0


class ScheduleStatuses(Schema, frozen=True):
    """The status of every backup schedule."""

    schedules: tuple[ScheduleStatus, ...]


class _Schedule(NamedTuple):
    resource: StoredResource
    status: ScheduleStatus


@operation("GET", "/backup-schedules", Action.INSPECT)
async def list_backup_schedules(services: Services, _: ApiRequest) -> ScheduleStatuses:
    """Show the result of each backup schedule's last run."""
    schedules = await services.read(_schedules)
    return ScheduleStatuses(schedules=tuple(schedule.status for schedule in schedules))


async def run_schedules(context: ControllerContext) -> None:
    """Run each schedule when it is due, one at a time."""
    try:
        await _run_when_due(context)
    finally:
        _report(())  # The next leader reports the schedules.


async def _run_when_due(context: ControllerContext) -> None:
    changes = context.watch(BACKUP_SCHEDULE, STATUS_KIND)
    while True:
        schedules = await context.read_local(_schedules)
        _report(schedules)

        for stored, previous in schedules:
            is_due = stored.version != previous.version or clock.cluster_ms() >= previous.next_run_ms
            if is_due:
                status = await _run(context, stored, previous)
                write = ResourceWrite(STATUS_KIND, stored.name, msgspec.json.encode(status))
                await context.propose_or_raise(WriteResources((write,)))
                break  # The other schedules may have changed in the meantime.

        for name in await context.read_local(_obsolete_statuses):
            await context.propose_or_raise(WriteResources((ResourceWrite(STATUS_KIND, name, None),)))

        next_run_ms = min((schedule.status.next_run_ms for schedule in schedules), default=math.inf)
        await changes.wait((next_run_ms - clock.cluster_ms()) / 1000)


def _report(schedules: Sequence[_Schedule]) -> None:
    statuses = [schedule.status for schedule in schedules]
    specs = {stored.name: msgspec.json.decode(stored.spec, type=BackupSchedule) for stored, _ in schedules}
    BACKUP_INTERVAL.replace_series({name: spec.interval_seconds for name, spec in specs.items()})
    BACKUP_LAST_SUCCESS.replace_series({status.name: status.last_success_ms / 1000 for status in statuses})
    BACKUP_FAILED.replace_series({status.name: bool(status.error) for status in statuses})


async def _run(context: ControllerContext, stored: StoredResource, previous: ScheduleStatus) -> ScheduleStatus:
    name = stored.name
    started_ms = clock.cluster_ms()
    spec = msgspec.json.decode(stored.spec, type=BackupSchedule)
    status = ScheduleStatus(
        name=name, version=stored.version, member=context.config.node.name, last_success_ms=previous.last_success_ms
    )

    try:
        destination = await _open_destination(context, name, spec)
        async with destination as archive, open_source(context.config) as source:
            created = await create_backup(
                source, archive, lambda *_: None, region=spec.region or "", kinds=context.kinds, schedule=name
            )
            status = replace(status, backup=created.manifest.id, denied_images=len(created.denied_images))
            if images := created.unavailable_images:
                reason = f"no reachable member has the blobs of {len(images)} images, such as {images[0]}"
                status = replace(status, error=reason)
            scratch = context.config.data / SCRATCH_DIRECTORY
            await prune_backups(archive, created.manifest.cluster_id, name, spec.keep, scratch)
    except (BackupError, SecretUnavailable, ConsensusError, StoreError, sqlite.Error, OSError) as error:
        if isinstance(error, LogUnavailable) and not status.backup:
            raise  # Usually the leader has changed. The schedule stays due, so the next leader runs it at once.
        status = replace(status, error=f"cannot remove old backups: {error}" if status.backup else str(error))

    if status.error:
        log.warning("backup_failed", extra={"schedule": name, "reason": status.error})
    else:
        log.info("backup_completed", extra={"schedule": name, "backup": status.backup, "denied": status.denied_images})
        status = replace(status, last_success_ms=started_ms)

    if status.backup:  # Early retries of a finished backup would soon displace the older backups.
        return replace(status, next_run_ms=started_ms + 1000 * spec.interval_seconds)
    return replace(status, next_run_ms=clock.cluster_ms() + 1000 * min(spec.interval_seconds, RETRY_SECONDS))


async def _open_destination(
    context: ControllerContext, name: str, spec: BackupSchedule
) -> AbstractAsyncContextManager[BackupArchive]:
    # Without this check, any client of the API could write files as the node's user, or send the secret keys anywhere.
    if spec.destination not in context.config.storage.backup_destinations:
        raise BackupError(
            f"{context.config.node.name} may not write to {spec.destination}: add it to storage.backup_destinations"
        )

    purpose = BACKUP_SCHEDULE.secret_purpose(name, "passphrase")
    passphrase = await context.keyring.decrypt(spec.passphrase, purpose) if spec.passphrase else ""
    return open_archive(spec.destination, passphrase, create=True)


def _schedules(txn: ReadTxn) -> list[_Schedule]:
    """Return each schedule with its status, the most overdue first."""
    schedules = [_Schedule(stored, _status_of(txn, stored)) for stored in list_resources(txn, BACKUP_SCHEDULE.name)]
    return sorted(schedules, key=lambda schedule: schedule.status.next_run_ms)


def _status_of(txn: ReadTxn, schedule: StoredResource) -> ScheduleStatus:
    """Return a schedule's status without the times that a fast clock has left, which makes the schedule due."""
    stored = get_resource(txn, STATUS_KIND, schedule.name)
    if stored is None:
        return ScheduleStatus(name=schedule.name)
    status = msgspec.json.decode(stored.spec, type=ScheduleStatus)

    now_ms = clock.cluster_ms()
    interval_seconds = msgspec.json.decode(schedule.spec, type=BackupSchedule).interval_seconds
    pause_seconds = interval_seconds if status.backup else min(interval_seconds, RETRY_SECONDS)
    if clock.is_future(status.next_run_ms - 1000 * pause_seconds, now_ms):
        status = replace(status, next_run_ms=0)
    if clock.is_future(status.last_success_ms, now_ms):
        status = replace(status, last_success_ms=0)
    return status


def _obsolete_statuses(txn: ReadTxn) -> list[str]:
    names = (status.name for status in list_resources(txn, STATUS_KIND))
    return [name for name in names if get_resource(txn, BACKUP_SCHEDULE.name, name) is None]


CONTROLLER = Controller("backup", run_schedules)
