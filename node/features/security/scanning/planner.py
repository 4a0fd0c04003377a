"""The leader's controller, which queues the jobs that manifests lack and takes jobs away from unreachable members.

It keeps no cursor in the log. It follows new events, and also examines all manifests when it starts, when the settings
change and once an hour. The queue is in the log, and a job leaves it only together with its result.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.projects import NO_PROJECT, project_of
from consensus.model.rules import SCAN_SETTINGS
from consensus.state.commands.manifests import DeleteManifest
from consensus.state.commands.scans import FEED_KIND, Job, JobKind, JobPriority
from consensus.state.read import events
from consensus.state.read.cluster import get_membership
from consensus.state.read.resources import changed_projects, mod_index_for
from consensus.state.read.scans import has_jobs, has_results
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.tasks import run_all
from node.errors import TooLarge
from node.features.security.scanning import kinds, queries
from node.features.security.scanning.assignment import (
    BATCH_SIZE,
    NO_MEMBER,
    Assignments,
    assign,
    choose_member,
    plan_jobs,
)
from node.features.security.scanning.members import find_unfit_members, members_with_syft
from node.features.security.scanning.metrics import OLDEST_JOB, QUEUED_JOBS
from node.features.security.scanning.report import has_sbom
from node.features.security.scanning.results import (
    ContentStatus,
    ExternalReport,
    ScanResult,
    SignatureResult,
    checked_blobs,
    stored_result,
    verification_job,
)
from node.features.security.scanning.settings import SETTINGS_KINDS, ScanSettings
from node.features.security.scanning.signatures import ADMISSION_KIND, SIGNER_KINDS, SignerSet
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle
from node.metadata.watch import CLUSTER_VERSION, writes_while
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo
from replication.placement.queries import ProjectPosition, project_manifests

SWEEP_SECONDS = 3600.0
CHECK_SECONDS = 2.0  # The interval between checks of the members that have jobs.
MAX_BACKLOG = 1000  # The examination of all manifests pauses while it has queued more jobs than this.

_SWEEP_KINDS = (SCAN_SETTINGS, kinds.EXTERNAL_SCANNER.name, RESIDENCY_KIND, FEED_KIND, *SIGNER_KINDS)
JOB_QUEUE = writes_while(has_jobs)

_Manifest = tuple[RepositoryName, Digest]


class _Work(NamedTuple):
    jobs: Assignments
    obsolete_sboms: list[_Manifest]


class _Planner:
    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._unreachable: frozenset[str] = frozenset()
        self._can_scan = True  # Whether any member had syft at the start of the last examination.

    async def follow_events(self, cursor: int) -> None:
        cursor = await self._skip_events_while_unused(cursor)
        async for batch in self._context.events("manifest.*", cursor=cursor, limit=BATCH_SIZE):
            if batch.events:
                work = await self._context.read_local(partial(self._plan_events, batch.events))
                await self._carry_out(work, JobPriority.PUSH)

    async def _skip_events_while_unused(self, cursor: int) -> int:
        """Wait until scanning is in use, and return a cursor from before that time."""
        changes = self._context.watch(*SETTINGS_KINDS, *_SWEEP_KINDS, writes_while(has_results))
        while True:
            latest = await self._context.read_local(events.latest_cursor)
            if await self._context.read_local(_is_in_use):
                return cursor
            cursor = latest
            await changes.wait()

    async def sweep_repeatedly(self) -> None:
        swept_version = -1
        due_at = 0.0
        changes = self._context.watch(*SETTINGS_KINDS, *_SWEEP_KINDS, CLUSTER_VERSION)
        while True:
            version = await self._context.read_local(_sweep_version)
            if await self._context.read_local(lambda txn: ScanSettings(txn).is_active):
                could_scan = self._can_scan
                self._can_scan = bool(await members_with_syft(self._context.cluster))
                has_got_syft = self._can_scan and not could_scan
                if version != swept_version or clock.monotonic() > due_at or has_got_syft:
                    swept_version = version
                    due_at = clock.monotonic() + SWEEP_SECONDS
                    await self._sweep()

            await changes.wait(math.inf if self._can_scan else CHECK_SECONDS)

    async def sweep_projects(self, seen_index: int) -> None:
        """Examine the manifests of each project whose policies change after a log index. The projects take turns."""
        positions: dict[str, ProjectPosition] = {}
        changes = self._context.watch(ADMISSION_KIND)
        while True:
            changed, seen_index = await self._context.read_local(partial(_projects_to_sweep, seen_index))
            positions |= {project: ProjectPosition(project) for project in sorted(changed)}
            if not positions:
                await changes.wait()
                continue

            project = next(iter(positions))
            start = positions.pop(project)
            page = await self._context.read_local(partial(project_manifests, after=start, limit=BATCH_SIZE))
            await self._sweep_page([(RepositoryName(position.repository), digest) for position, digest in page])
            if len(page) == BATCH_SIZE:
                positions[project], _ = page[-1]

    async def replace_members(self) -> None:
        while True:
            queues = await self._context.read_local(queries.job_queues)
            _report_queues(queues)
            if queues or self._unreachable:
                self._unreachable = await find_unfit_members(self._context.cluster)

            for queue in queues:
                moves = await self._context.read_local(partial(self._plan_moves, queue.member))
                await assign(self._context.proposer, moves, JobPriority.BACKLOG, replaces=queue.member)

            if queues or self._unreachable:
                await asyncio.sleep(CHECK_SECONDS)
            else:
                await self._context.until(has_jobs, JOB_QUEUE)

    async def _sweep(self) -> None:
        cursor = queries.ManifestCursor()
        while page := await self._context.read_local(
            partial(queries.manifests_before, cursor=cursor, limit=BATCH_SIZE)
        ):
            await self._sweep_page([(manifest.repository, manifest.digest) for manifest in page])
            cursor = page[-1].cursor

    async def _sweep_page(self, manifests: list[_Manifest]) -> None:
        started = clock.monotonic()
        work = await self._context.read_local(partial(self._plan, manifests, JobPriority.BACKLOG))
        await self._carry_out(work, JobPriority.BACKLOG)

        await throttle(started)
        await self._context.until(lambda txn: not queries.has_longer_backlog_than(txn, MAX_BACKLOG))

    async def _carry_out(self, work: _Work, priority: JobPriority) -> None:
        await assign(self._context.proposer, work.jobs, priority)
        for repository, digest in work.obsolete_sboms:
            await self._context.proposer.propose(DeleteManifest(repository, digest))

    def _plan_events(self, changes: list[events.Event], txn: ReadTxn) -> _Work:
        if not _is_in_use(txn):
            return _Work([], [])
        manifests = dict.fromkeys((RepositoryName(event.repository), Digest.parse(event.digest)) for event in changes)
        return self._plan(list(manifests), JobPriority.PUSH, txn)

    def _plan(self, manifests: list[_Manifest], priority: JobPriority, txn: ReadTxn) -> _Work:
        settings = ScanSettings(txn)
        jobs: list[Job] = []
        obsolete: list[_Manifest] = []
        for repository, digest in manifests:
            reader = ManifestReader(txn, repository)
            with suppress(TooLarge):
                manifest = reader.get(digest)
                if manifest is None:  # An SBOM must not keep a deleted image's repository.
                    sboms = [attachment for attachment in reader.attachments(digest) if attachment.is_own_sbom]
                    obsolete += [(repository, sbom.digest) for sbom in sboms]
                elif manifest.is_own_sbom and manifest.subject and not txn.resolve(repository, manifest.subject):
                    # While an image is copied, its SBOM may come first.
                    is_old = manifest.pushed_ms < clock.cluster_ms() - 1000 * SWEEP_SECONDS
                    if is_old and priority is JobPriority.BACKLOG:
                        obsolete.append((repository, digest))
                elif manifest.kind != "index":
                    jobs += _needed_jobs(reader, manifest, settings, is_push=priority is JobPriority.PUSH)

        if priority is JobPriority.BACKLOG and not self._can_scan:  # They would all fail again.
            jobs = [job for job in jobs if job.kind is not JobKind.SCAN]

        return _Work(plan_jobs(txn, jobs, priority, self._unreachable), obsolete)

    def _plan_moves(self, member: str, txn: ReadTxn) -> Assignments:
        """Return other members for the jobs of a member that is unreachable or removed."""
        if member in self._available_members(txn):
            return []

        moves = []
        for job in chain.from_iterable(queries.jobs_of(txn, member, kind, 5 * BATCH_SIZE) for kind in JobKind):
            successor = choose_member(txn, job, self._unreachable)
            if successor != member:
                moves.append((job, successor))
        return moves

    def _available_members(self, txn: ReadTxn) -> set[str]:
        membership = get_membership(txn)
        if not membership:
            return {NO_MEMBER}
        return {member.name for member in membership.members if member.is_full_region} - self._unreachable


def _report_queues(queues: list[queries.JobQueue]) -> None:
    QUEUED_JOBS.set(sum(queue.length for queue in queues))
    ages_ms = [clock.age_ms(queue.oldest_urgent_ms) for queue in queues if queue.oldest_urgent_ms]
    OLDEST_JOB.set(max(ages_ms, default=0) / 1000)


def _is_in_use(txn: ReadTxn) -> bool:
    return ScanSettings(txn).is_active or has_results(txn)


def _needed_verifications(reader: ManifestReader, attachment: ManifestInfo, settings: ScanSettings) -> list[Job]:
    repository = reader.repository.value
    checks_content = settings.checks_content(repository, is_own_sbom=attachment.is_own_sbom)
    lacks_content_check = checks_content and checked_blobs(reader, attachment).status is ContentStatus.UNCHECKED

    jobs = []
    if lacks_content_check or _lacks_verification(reader, attachment, settings.trust):
        jobs.append(verification_job(reader, attachment))
    if _lacks_verification(reader, attachment, settings.signers.of(project_of(repository))):
        jobs.append(verification_job(reader, attachment, project_of(repository)))
    return jobs


def _lacks_verification(reader: ManifestReader, attachment: ManifestInfo, trust: SignerSet) -> bool:
    if not (attachment.has_signatures and trust.fingerprint):
        return False
    stored = stored_result(reader, attachment, JobKind.SIGNATURE, SignatureResult, trust.project)
    return stored is None or stored.result.signers != trust.fingerprint


def _needs_scan(reader: ManifestReader, manifest: ManifestInfo, settings: ScanSettings, *, is_push: bool) -> bool:
    can_have_packages = manifest.kind == "image" or manifest.sbom_layers
    if not can_have_packages or not settings.scans_on_push(reader.repository.value):
        return False

    scan = stored_result(reader, manifest, JobKind.SCAN, ScanResult)
    if scan is None:
        return True
    if scan.result.error:
        return scan.result.policy_version != settings.policy_version

    needs_sbom = is_push and manifest.kind == "image" and settings.policy.store_sbom
    return needs_sbom and not has_sbom(reader, scan.result)


def _needs_external_scan(reader: ManifestReader, image: ManifestInfo, scanner: str, rescan_seconds: int) -> bool:
    report = stored_result(reader, image, JobKind.EXTERNAL, ExternalReport, scanner)
    if report is None or report.result.error or report.result.rescan_error:
        return True
    return clock.age_ms(report.time_ms) > 1000 * rescan_seconds


def _sweep_version(txn: ReadTxn) -> int:
    """Return a number that grows whenever the manifests of all projects may need new jobs."""
    return mod_index_for(txn, _SWEEP_KINDS, NO_PROJECT) + txn.cluster_version


def _projects_to_sweep(after: int, txn: ReadTxn) -> tuple[set[str], int]:
    """Return the projects whose admission policies have changed after a log index, and the index that was read."""
    return changed_projects(txn, [ADMISSION_KIND], after) - {NO_PROJECT}, txn.applied


def _needed_jobs(reader: ManifestReader, manifest: ManifestInfo, settings: ScanSettings, *, is_push: bool) -> list[Job]:
    has_blobs_to_check = manifest.kind == "attachment" or manifest.is_known_artifact
    jobs = _needed_verifications(reader, manifest, settings) if has_blobs_to_check else []
    scanner = settings.scanner_of(reader.repository.value) if manifest.kind == "image" else None
    if scanner:
        if _needs_external_scan(reader, manifest, scanner.name, scanner.spec.rescan_seconds):
            jobs.append(Job(JobKind.EXTERNAL, reader.repository, manifest.digest, scanner.name))
    elif _needs_scan(reader, manifest, settings, is_push=is_push):
        jobs.append(Job(JobKind.SCAN, reader.repository, manifest.digest))
    return jobs


async def plan_scans(context: ControllerContext) -> None:
    """Keep the queue filled and assigned, until cancelled."""
    planner = _Planner(context)
    cursor = await context.read_local(events.latest_cursor)
    index = await context.read_local(lambda txn: txn.applied)
    await run_all(
        [
            planner.follow_events(cursor),
            planner.sweep_repeatedly(),
            planner.sweep_projects(index),
            planner.replace_members(),
        ]
    )


CONTROLLER = Controller("scan-planner", plan_scans)
