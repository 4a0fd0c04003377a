"""Scheduled backups: their controllers and their status."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.errors import ConsensusError, LogFull, LogUnavailable
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceName
from consensus.state.commands.resources import WriteResources
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite, text
from node.access import Action
from node.errors import NotFound, SecretUnavailable
from node.features.operations.backup.archive import BackupArchive, open_archive
from node.features.operations.backup.create import CreatedBackup, create_backup
from node.features.operations.backup.kinds import BACKUP_SCHEDULE, BackupSchedule
from node.features.operations.backup.members import is_chosen, may_write, members_without_backup
from node.features.operations.backup.metrics import BACKUP_FAILED, BACKUP_INTERVAL, BACKUP_LAST_SUCCESS
from node.features.operations.backup.prune import prune_backups
from node.features.operations.backup.scratch import choose_scratch
from node.features.operations.backup.source import open_source
from node.features.operations.backup.streams import BackupError
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.scheduler import ScheduledJob
from node.management.services import Services
from node.metadata.watch import LEADERSHIP
from node.resources.keys import Keyring
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from replication.stores import StoreError

RETRY_SECONDS = 900

_DENIAL_REMEDY = (
    "set `region` to that of a destination in an allowed region, which a running member of an allowed region lists in "
    "storage.backup_destinations, or name the repositories in `except_repositories`"
)

log = logging.getLogger(__name__)


class ScheduleWarning(Schema, frozen=True):
    """A problem that does not make a schedule fail, and its remedy."""

    problem: str
    fix: str


_UNENCRYPTED = ScheduleWarning(
    "it has no passphrase, so its backups are not encrypted and leave out passwords, access keys and the secrets of "
    "resources",
    "Set `passphrase` and a new destination, or write `without_secrets: true`.",
)
_PLACEHOLDER = ScheduleWarning(
    "its passphrase is only a placeholder, so anyone can guess it and read the secrets in its backups",
    "Set a real `passphrase` and a new destination.",
)


class ScheduleStatus(Schema, frozen=True):
    """The result of a schedule's last run. Times are Unix times in milliseconds, or 0.

    Attributes:
        version: The version of the schedule that ran.
        member: The member that ran it.
        backup: The id of the backup, if one was finished.
        error: Why the run failed, or "" if it succeeded.
        denied_images: The number of images that residency rules kept out of the backup, which made it fail.
        next_run_ms: The time of the next run, or 0 if a run is due or in progress.
        excluded_images: The number of images that `except_repositories` left out.
        without_secrets: Whether the backup was taken without secrets.
        warnings: The problems of the schedule that do not make it fail.
    """

    name: str
    version: int = 0
    member: str = ""
    backup: str = ""
    error: str = ""
    denied_images: int = 0
    last_success_ms: int = 0
    next_run_ms: int = 0
    excluded_images: int = 0
    without_secrets: bool = False
    warnings: tuple[ScheduleWarning, ...] = ()


BACKUP_STATUSES = InternalKind("BackupStatus", ScheduleStatus)  # One for each schedule that has run.


class ScheduleStatuses(Schema, frozen=True):
    """The status of every backup schedule."""

    schedules: tuple[ScheduleStatus, ...]


class BackupRunRequest(ApiRequest, frozen=True):
    """A request to run a backup schedule now."""

    name: ResourceName


class _Schedule(NamedTuple):
    resource: StoredResource
    status: ScheduleStatus

    @property
    def spec(self) -> BackupSchedule:
        """The spec, with its passphrase encrypted."""
        return msgspec.json.decode(self.resource.spec, type=BackupSchedule)

    def is_due(self, now_ms: int) -> bool:
        """Return whether the schedule has changed since its last run, or its next run is due."""
        return self.resource.version != self.status.version or now_ms >= self.status.next_run_ms

    async def passphrase(self, keyring: Keyring) -> str:
        """Return the passphrase, or "" if there is none. Raises SecretUnavailable."""
        encrypted = self.spec.passphrase
        purpose = BACKUP_SCHEDULE.secret_purpose(self.resource.name, "passphrase")
        return await keyring.decrypt(encrypted, purpose) if encrypted else ""


@operation("GET", "/backup-schedules", Action.INSPECT)
async def list_backup_schedules(services: Services, _: ApiRequest) -> ScheduleStatuses:
    """Show the result of each backup schedule's last run."""
    statuses = []
    for schedule in await services.read(_schedules):
        warnings = await _warnings_of(schedule, services.keyring)
        next_run_ms = 0 if schedule.is_due(clock.cluster_ms()) else schedule.status.next_run_ms
        statuses.append(replace(schedule.status, next_run_ms=next_run_ms, warnings=warnings))
    return ScheduleStatuses(schedules=tuple(statuses))


@operation("POST", "/backup-schedules/{name}/runs", Action.MANAGE, NotFound)
async def run_backup_schedule(services: Services, request: BackupRunRequest) -> ScheduleStatus:
    """Make a backup schedule due, and return its last result. A run that is in progress counts as the requested one."""

    def read(txn: ReadTxn) -> tuple[ScheduleStatus, StoredResource | None]:
        schedule = get_resource(txn, BACKUP_SCHEDULE.name, request.name)
        if schedule is None:
            raise NotFound(f"BackupSchedule {request.name} not found")
        return _status_of(txn, schedule), get_resource(txn, BACKUP_STATUSES.name, request.name)

    status, stored = await services.read(read)
    due = replace(status, next_run_ms=0)
    if stored:  # The write has a conflict if a run has just ended.
        write = BACKUP_STATUSES.write(request.name, due, stored.version)
        await services.proposer.propose(WriteResources((write,)))
    return due


async def _warnings_of(schedule: _Schedule, keyring: Keyring) -> tuple[ScheduleWarning, ...]:
    """Describe what only a schedule of 1.0.0rc2 can have."""
    with suppress(SecretUnavailable):  # The next run reports that.
        passphrase = await schedule.passphrase(keyring)
        if not passphrase and not schedule.spec.without_secrets:
            return (_UNENCRYPTED,)
        if text.is_placeholder(text.clean_secret(passphrase)):
            return (_PLACEHOLDER,)
    return ()


class BackupJob(ScheduledJob):
    """Runs the schedules for which this member is chosen, one in each step."""

    topics = (BACKUP_SCHEDULE, BACKUP_STATUSES.name, LEADERSHIP)

    def __init__(self, context: ControllerContext, group: asyncio.TaskGroup) -> None:
        super().__init__(context, group)
        self._unsaved: dict[str, ScheduleStatus] = {}  # A full log must not make a schedule run again and again.
        self._not_run: set[str] | None = None  # The schedules that existed at the node's start, until they have run.

    async def step(self) -> float:
        """See `ScheduledJob.step`."""
        context = self.context
        await _save_statuses(context, self._unsaved)
        schedules = await context.read_local(_schedules)
        if self._not_run is None:
            self._not_run = {stored.resource.name for stored in schedules}

        now_ms = clock.cluster_ms()
        next_run_ms = math.inf
        for stored in schedules:
            name = stored.resource.name
            schedule = _Schedule(stored.resource, self._unsaved.get(name, stored.status))
            may_be_fixed = schedule.status.error and name in self._not_run  # By a new configuration.
            if not (schedule.is_due(now_ms) or may_be_fixed):
                next_run_ms = min(next_run_ms, schedule.status.next_run_ms)
            elif await is_chosen(context, schedule.spec) and await _is_current(context, stored):
                self._not_run.discard(name)
                self._unsaved[name] = await _run(context, schedule)
                await _save_statuses(context, self._unsaved)
                return now_ms  # The other schedules may have changed in the meantime.
        return next_run_ms


async def report_schedules(context: ControllerContext) -> None:
    """Keep the metrics up to date, and remove the statuses of deleted schedules."""
    try:
        async for _ in context.watch(BACKUP_SCHEDULE, BACKUP_STATUSES.name):
            _report(await context.read_local(_schedules))
            for name in await context.read_local(_obsolete_statuses):
                await context.propose_or_raise(WriteResources((BACKUP_STATUSES.write(name, None),)))
    finally:
        _report(())  # The next leader reports the schedules.


def _report(schedules: Sequence[_Schedule]) -> None:
    statuses = [schedule.status for schedule in schedules]
    intervals = {schedule.resource.name: schedule.spec.interval_seconds for schedule in schedules}
    BACKUP_INTERVAL.replace_series(intervals)
    BACKUP_LAST_SUCCESS.replace_series({status.name: status.last_success_ms / 1000 for status in statuses})
    BACKUP_FAILED.replace_series({status.name: bool(status.error) for status in statuses})


async def _save_statuses(context: ControllerContext, unsaved: dict[str, ScheduleStatus]) -> None:
    for name, status in list(unsaved.items()):
        with suppress(LogFull, LogUnavailable):
            write = BACKUP_STATUSES.write(name, status)
            await context.propose_or_raise(WriteResources((write,)))
            await context.metadata.sync()
            del unsaved[name]


async def _is_current(context: ControllerContext, schedule: _Schedule) -> bool:
    """Return whether a quorum confirms that no other member has run the schedule, and that it is unchanged."""
    try:
        await context.metadata.sync()
    except LogUnavailable:
        return False
    return schedule in await context.read_local(_schedules)


async def _run(context: ControllerContext, schedule: _Schedule) -> ScheduleStatus:
    name = schedule.resource.name
    spec = schedule.spec
    started_ms = clock.cluster_ms()
    status = ScheduleStatus(
        name=name,
        version=schedule.resource.version,
        member=context.config.node.name,
        last_success_ms=schedule.status.last_success_ms,
    )

    failures = []
    try:
        scope = await context.read_local(lambda txn: spec.scope(txn, [context.config.node.region]))
        destination = await _open_destination(context, schedule)
        async with destination as archive, open_source(context.config) as source:
            created = await create_backup(
                source, archive, lambda *_: None, kinds=context.kinds, scope=scope, schedule=name
            )
            status = _with_backup(status, created)
            failures += created.failures(_DENIAL_REMEDY)
            failures += await _check_directory(context, spec.destination, status.backup)

            scratch = await asyncio.to_thread(choose_scratch, context.config, archive.destination)
            await prune_backups(archive, created.manifest.cluster_id, name, spec.keep, scratch)
    except (BackupError, SecretUnavailable, ConsensusError, StoreError, sqlite.Error, OSError) as error:
        if isinstance(error, LogUnavailable) and not status.backup:
            raise  # Usually the leader has changed. The schedule stays due, so it runs again at once.
        failures.append(f"cannot remove old backups: {error}" if status.backup else str(error))

    if failures:
        status = replace(status, error="; ".join(failures))
        log.warning("backup_failed", extra={"schedule": name, "reason": status.error})
    else:
        log.info("backup_completed", extra={"schedule": name, "backup": status.backup})
        status = replace(status, last_success_ms=started_ms)

    if status.backup:  # Early retries of a finished backup would soon displace the older backups.
        return replace(status, next_run_ms=started_ms + 1000 * spec.interval_seconds)
    return replace(status, next_run_ms=clock.cluster_ms() + 1000 * min(spec.interval_seconds, RETRY_SECONDS))


def _with_backup(status: ScheduleStatus, created: CreatedBackup) -> ScheduleStatus:
    return replace(
        status,
        backup=created.manifest.id,
        denied_images=len(created.denied_images),
        excluded_images=len(created.excluded_images),
        without_secrets=created.manifest.without_secrets,
    )


async def _check_directory(context: ControllerContext, destination: str, backup_id: str) -> list[str]:
    others = await members_without_backup(context, destination, backup_id)
    if not others:
        return []
    return [
        f"the backup is in {destination} on {context.config.node.name}, but not in that directory on "
        f"{', '.join(others)}: mount one shared directory on these members, use a bucket, or list the directory in "
        "storage.backup_destinations on only one member"
    ]


async def _open_destination(
    context: ControllerContext, schedule: _Schedule
) -> AbstractAsyncContextManager[BackupArchive]:
    destination = schedule.spec.destination
    if not may_write(context.config, destination):
        raise BackupError(
            f"{context.config.node.name} may not write to {destination}: add it to storage.backup_destinations, or "
            "start a member that has it there"
        )
    return open_archive(destination, await schedule.passphrase(context.keyring), create=True)


def _schedules(txn: ReadTxn) -> list[_Schedule]:
    """Return each schedule with its status, the most overdue first."""
    schedules = [_Schedule(stored, _status_of(txn, stored)) for stored in list_resources(txn, BACKUP_SCHEDULE.name)]
    return sorted(schedules, key=lambda schedule: schedule.status.next_run_ms)


def _status_of(txn: ReadTxn, schedule: StoredResource) -> ScheduleStatus:
    """Return a schedule's status without the times that a fast clock has left, which makes the schedule due."""
    stored = get_resource(txn, BACKUP_STATUSES.name, schedule.name)
    if stored is None:
        return ScheduleStatus(name=schedule.name)
    status = BACKUP_STATUSES.decode(stored.spec)
    if status.denied_images and not status.error:  # 1.0.0rc2 recorded such a run as a success.
        error = f"the backup lacks {status.denied_images} images that a residency rule denies: {_DENIAL_REMEDY}"
        status = replace(status, error=error)

    now_ms = clock.cluster_ms()
    interval_seconds = msgspec.json.decode(schedule.spec, type=BackupSchedule).interval_seconds
    pause_seconds = interval_seconds if status.backup else min(interval_seconds, RETRY_SECONDS)
    if clock.is_future(status.next_run_ms - 1000 * pause_seconds, now_ms):
        status = replace(status, next_run_ms=0)
    if clock.is_future(status.last_success_ms, now_ms):
        status = replace(status, last_success_ms=0)
    return status


def _obsolete_statuses(txn: ReadTxn) -> list[str]:
    names = (status.name for status in list_resources(txn, BACKUP_STATUSES.name))
    return [name for name in names if get_resource(txn, BACKUP_SCHEDULE.name, name) is None]


CONTROLLER = Controller("backup", BackupJob.run, on_every_member=True, writes_elsewhere=True)
REPORTER = Controller("backup-report", report_schedules)
