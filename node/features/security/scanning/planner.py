"""The leader's controller, which queues the jobs that manifests lack and takes jobs away from unreachable members.

It keeps no cursor in the log. It follows new events, and also examines all manifests when it starts, when the settings
change and once an hour. The queue is in the log, and a job leaves it only together with its result.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.state import events
from consensus.state.cluster import get_membership
from consensus.state.commands import DeleteManifest
from consensus.state.scans.commands import FEED_KIND, Job, JobKind, JobPriority
from consensus.state.scans.queries import has_jobs, has_results
from consensus.state.view import ReadTxn
from consensus.system import clock
from consensus.system.tasks import run_all
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.errors import TooLarge
from node.features.security.scanning import kinds
from node.features.security.scanning.assignment import (
    BATCH_SIZE,
    NO_MEMBER,
    Assignments,
    assign,
    choose_member,
    plan_jobs,
)
from node.features.security.scanning.metrics import OLDEST_JOB, QUEUED_JOBS
from node.features.security.scanning.report import has_sbom
from node.features.security.scanning.results import (
    ExternalReport,
    ScanResult,
    SignatureResult,
    content_problem,
    stored_result,
)
from node.features.security.scanning.settings import SETTINGS_KINDS, ScanSettings
from node.features.security.scanning.signatures import SIGNER_KINDS
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle
from node.metadata.watch import CLUSTER_VERSION, writes_while
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo
from node.schemas.replication import DigestsRequest

SWEEP_SECONDS = 3600.0
CHECK_SECONDS = 2.0  # The interval between checks of the members that have jobs.
MAX_BACKLOG = 1000  # The examination of all manifests pauses while the queue is longer.

_SWEEP_KINDS = (kinds.SCAN_POLICY.name, kinds.EXTERNAL_SCANNER.name, FEED_KIND, *SIGNER_KINDS)
_MANIFESTS = (
    "SELECT m.content, m.repository, r.name, c.digest FROM manifests m CROSS JOIN repositories r ON r.id = m.repository"
    " CROSS JOIN contents c ON c.id = m.content WHERE (m.content, m.repository) < (?, ?)"
    " ORDER BY m.content DESC, m.repository DESC LIMIT ?"
)
_JOBS_OF = "SELECT kind, repository, digest, scanner FROM jobs WHERE member = ? LIMIT ?"
JOB_QUEUE = writes_while(has_jobs)

_Manifest = tuple[RepositoryName, Digest]


class _Work(NamedTuple):
    jobs: Assignments
    obsolete_sboms: list[_Manifest]


def decode_job(kind: str, repository: str, digest: bytes, scanner: str) -> Job:
    """Return the job of a row."""
    return Job(JobKind(kind), RepositoryName(repository), Digest.from_bytes(digest), scanner)


class _Planner:
    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._unreachable = frozenset[str]()

    async def follow_events(self, cursor: int) -> None:
        cursor = await self._skip_events_while_unused(cursor)
        async for batch in self._context.events("manifest.*", cursor=cursor, limit=BATCH_SIZE):
            if batch.events:
                work = await self._context.read(partial(self._plan_events, batch.events))
                await self._carry_out(work, JobPriority.PUSH)

    async def _skip_events_while_unused(self, cursor: int) -> int:
        """Wait until scanning is in use, and return a cursor from before that time."""
        changes = self._context.watch(*SETTINGS_KINDS, *_SWEEP_KINDS, writes_while(has_results))
        while True:
            latest = await self._context.read(events.latest_cursor)
            if await self._context.read(_is_in_use):
                return cursor
            cursor = latest
            await changes.wait()

    async def sweep_repeatedly(self) -> None:
        swept_version = -1
        due_at = 0.0
        async for _ in self._context.watch(*SETTINGS_KINDS, *_SWEEP_KINDS, CLUSTER_VERSION):
            version = await self._context.read(_sweep_version)
            is_active = await self._context.read(lambda txn: ScanSettings(txn).is_active)
            if is_active and (version != swept_version or clock.monotonic() > due_at):
                swept_version = version
                due_at = clock.monotonic() + SWEEP_SECONDS
                await self._sweep()

    async def replace_members(self) -> None:
        context = self._context
        query = "SELECT member, count(*), min(iif(priority < ?, time_ms, NULL)) FROM jobs GROUP BY 1"
        while True:
            rows = await context.read(lambda txn: txn.query(query, JobPriority.BACKLOG.value))
            QUEUED_JOBS.set(sum(count for _, count, _ in rows))
            OLDEST_JOB.set(max((clock.age_ms(t) for *_, t in rows if t), default=0) / 1000)
            if rows or self._unreachable:
                replies = await context.cluster.call_others(calls.blob_presence, DigestsRequest(digests=()))
                self._unreachable = frozenset(each.member for each in replies if isinstance(each, UnreachableMember))
            for member, *_ in rows:
                moves = await context.read(partial(self._plan_moves, member))
                await assign(context.proposer, moves, JobPriority.BACKLOG, replaces=member)

            if rows or self._unreachable:
                await asyncio.sleep(CHECK_SECONDS)
            else:
                await context.until(has_jobs, JOB_QUEUE)

    async def _sweep(self) -> None:
        read = self._context.read
        before = (2**62, 0)
        while rows := await read(partial(_page, before)):
            started = clock.monotonic()
            before = rows[-1][:2]
            manifests = [(RepositoryName(name), Digest.from_bytes(packed)) for *_, name, packed in rows]
            await self._carry_out(await read(partial(self._plan, manifests, JobPriority.BACKLOG)), JobPriority.BACKLOG)
            await throttle(started)
            await self._context.until(lambda txn: not txn.query("SELECT 1 FROM jobs LIMIT 1 OFFSET ?", MAX_BACKLOG))

    async def _carry_out(self, work: _Work, priority: JobPriority) -> None:
        await assign(self._context.proposer, work.jobs, priority)
        for repository, digest in work.obsolete_sboms:
            await self._context.proposer.propose(DeleteManifest(repository, digest))

    def _plan_events(self, changes: list[events.Event], txn: ReadTxn) -> _Work:
        if not _is_in_use(txn):
            return _Work([], [])
        manifests = dict.fromkeys((RepositoryName(event.repository), Digest.parse(event.digest)) for event in changes)
        return self._plan([*manifests], JobPriority.PUSH, txn)

    def _plan(self, manifests: list[_Manifest], priority: JobPriority, txn: ReadTxn) -> _Work:
        settings = ScanSettings(txn)
        jobs = list[Job]()
        obsolete = list[_Manifest]()
        for repository, digest in manifests:
            reader = ManifestReader(txn, repository)
            with suppress(TooLarge):
                if (manifest := reader.get(digest)) is None:  # An SBOM must not keep a deleted image's repository.
                    obsolete += [(repository, each.digest) for each in reader.attachments(digest) if each.is_own_sbom]
                elif manifest.is_own_sbom and manifest.subject and not txn.resolve(repository, manifest.subject):
                    if (
                        priority is JobPriority.BACKLOG
                        and manifest.pushed_ms < clock.cluster_ms() - 1000 * SWEEP_SECONDS
                    ):
                        obsolete.append((repository, digest))  # While an image is copied, its SBOM may come first.
                else:
                    jobs += _needed_jobs(reader, manifest, settings, is_push=priority is JobPriority.PUSH)
        return _Work(plan_jobs(txn, jobs, priority, self._context.config.node.name, self._unreachable), obsolete)

    def _plan_moves(self, member: str, txn: ReadTxn) -> Assignments:
        membership = get_membership(txn)
        if member in ({each.name for each in membership.members} - self._unreachable if membership else {NO_MEMBER}):
            return []
        jobs = [decode_job(*row) for row in txn.query(_JOBS_OF, member, 5 * BATCH_SIZE)]
        return [(job, other) for job in jobs if (other := choose_member(txn, job, self._unreachable)) != member]


def _page(before: tuple[int, int], txn: ReadTxn) -> list[tuple[int, int, str, bytes]]:
    return txn.query(_MANIFESTS, *before, BATCH_SIZE)


def _is_in_use(txn: ReadTxn) -> bool:
    return ScanSettings(txn).is_active or has_results(txn)


def _needs_verification(reader: ManifestReader, attachment: ManifestInfo, settings: ScanSettings) -> bool:
    may_be_in_report = settings.is_active and not attachment.is_own_sbom
    if (settings.has_admission_policies or may_be_in_report) and content_problem(reader, attachment) is None:
        return True
    if not (attachment.has_signatures and settings.trust.fingerprint):
        return False
    stored = stored_result(reader, attachment, JobKind.SIGNATURE, SignatureResult)
    return stored is None or stored[0].signers != settings.trust.fingerprint


def _sweep_version(txn: ReadTxn) -> int:
    """Return a number that grows whenever existing manifests may need new jobs."""
    return txn.kind_mod_index(*_SWEEP_KINDS) + txn.cluster_version


def _needed_jobs(reader: ManifestReader, manifest: ManifestInfo, settings: ScanSettings, *, is_push: bool) -> list[Job]:
    repository = reader.repository
    needed = list[tuple[JobKind, str]]()
    if manifest.kind == "attachment" and _needs_verification(reader, manifest, settings):
        needed.append((JobKind.SIGNATURE, ""))
    if (manifest.kind == "image" or manifest.sbom_layers) and settings.scans_on_push(repository.value):
        scan, _ = stored_result(reader, manifest, JobKind.SCAN, ScanResult) or (None, 0)
        wants_sbom = is_push and manifest.kind == "image" and settings.policy.store_sbom
        lacks_sbom = wants_sbom and scan and not scan.error and not has_sbom(reader, scan)
        if not scan or lacks_sbom or (scan.error and scan.policy_version != settings.policy_version):
            needed.append((JobKind.SCAN, ""))
    for name, scanner in settings.scanners(repository.value).items() if manifest.kind == "image" else ():
        report, time_ms = stored_result(reader, manifest, JobKind.EXTERNAL, ExternalReport, name) or (None, 0)
        if not report or report.error or report.rescan_error or clock.age_ms(time_ms) > 1000 * scanner.rescan_seconds:
            needed.append((JobKind.EXTERNAL, name))
    return [Job(kind, repository, manifest.digest, scanner) for kind, scanner in needed]


async def plan_scans(context: ControllerContext) -> None:
    """Keep the queue filled and assigned, until cancelled."""
    planner = _Planner(context)
    cursor = await context.read(events.latest_cursor)
    await run_all([planner.follow_events(cursor), planner.sweep_repeatedly(), planner.replace_members()])


CONTROLLER = Controller("scan-planner", plan_scans)
