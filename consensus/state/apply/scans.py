"""The handlers of the commands in `consensus.state.commands.scans`.

Triggers delete a result together with its manifest. Images with the same packages share one set of them. A set goes
with its last image, and a package with its last set.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from consensus.db.metadata_prices import REFERENCE_BYTES
from consensus.state.apply import events, resources
from consensus.state.apply.context import ApplyContext, find_content, find_repository
from consensus.state.commands.base import CommandResult
from consensus.state.commands.scans import (
    FEED_KIND,
    AssignJobs,
    FinishJob,
    Job,
    JobKind,
    Notice,
    RecordMatches,
    RecordNotices,
)
from consensus.state.read.events import EventType

_ASSIGN = (
    "INSERT INTO jobs (digest, kind, scanner, repository, member, priority, time_ms)"
    " VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT DO UPDATE"
    " SET priority = min(priority, ?6), member = iif(member = ?8, ?5, member)"
)
_FINISH = "DELETE FROM jobs WHERE digest = ? AND kind = ? AND scanner = ? AND repository = ?"
_TOUCH = "UPDATE repositories SET changed_index = ? WHERE id IN (SELECT repository FROM manifests WHERE content = ?)"
_ADD_SET = "INSERT INTO package_sets (hash, repository, charged_bytes) VALUES (?, ?, ?)"
_SET_OF_IMAGE = "SELECT package_set FROM image_package_sets WHERE content = ?"

# A result or a set of packages counts as the metadata of one repository. It is never refused.
_RECORD_RESULT = (
    "INSERT OR REPLACE INTO job_results (content, kind, scanner, body, time_ms, repository, charged_bytes)"
    " VALUES (?, ?, ?, ?, ?, ?, ?)"
)


def job_key(job: Job) -> tuple[bytes, str, str, str]:
    """Return the primary key of a job's row."""
    return job.digest.packed, job.kind.value, job.scanner, job.repository.value


def assign_jobs(ctx: ApplyContext, command: AssignJobs) -> CommandResult:
    """Queue the jobs."""
    details = (command.priority.value, ctx.proposed_ms, command.replaces)
    ctx.write_many(_ASSIGN, [(*job_key(job), member, *details) for job, member in command.jobs])
    return ctx.done(ctx.index)


def finish_job(ctx: ApplyContext, command: FinishJob) -> CommandResult:
    """Store the result, unless the job has been finished already or its manifest no longer exists."""
    job = command.job
    stored = find_content(ctx, job.digest)
    was_queued = ctx.write(_FINISH, *job_key(job))
    if was_queued and stored and command.body is not None:
        repository = find_repository(ctx, job.repository)
        charged_bytes = len(command.body)
        if job.kind is JobKind.SCAN:
            _set_packages(ctx, stored.id, sorted(set(command.packages)), repository)
        if job.kind is JobKind.SIGNATURE:
            charged_bytes += _set_claims(ctx, stored.id, command)

        row = (stored.id, job.kind.value, job.scanner, command.body, ctx.proposed_ms)
        ctx.write(_RECORD_RESULT, *row, repository, charged_bytes)
        ctx.write(_TOUCH, ctx.index, stored.id)
        _record(ctx, command.notices)
    return ctx.done(ctx.index)


def record_matches(ctx: ApplyContext, command: RecordMatches) -> CommandResult:
    """Store the matches of the packages that still exist, unless the feeds have changed."""
    if resources.kind_mod_index(ctx, FEED_KIND) != command.feeds_version:
        return resources.conflict(ctx)
    ctx.write_many("UPDATE packages SET matches = ?2 WHERE url = ?1", command.matches)
    ctx.write("UPDATE matching SET mod_index = ? WHERE one = 1", ctx.index)
    if command.is_last:
        values = (command.feeds_version, command.feeds_digest)
        ctx.write("UPDATE matching SET feeds_version = ?, feeds_digest = ? WHERE one = 1", *values)
    return ctx.done(ctx.index)


def record_notices(ctx: ApplyContext, command: RecordNotices) -> CommandResult:
    """Create the events."""
    _record(ctx, command.notices)
    return ctx.done(ctx.index)


def _set_packages(ctx: ApplyContext, content: int, urls: list[str], repository: int | None) -> None:
    """Replace the packages of an image. The new set is stored first, so that shared packages keep their matches."""
    package_set = _get_or_create_set(ctx, urls, repository) if urls else None
    if ctx.row(_SET_OF_IMAGE, content) == (package_set,):
        return

    ctx.write("DELETE FROM image_package_sets WHERE content = ?", content)
    if package_set is not None:
        ctx.write("INSERT INTO image_package_sets (content, package_set) VALUES (?, ?)", content, package_set)


def _get_or_create_set(ctx: ApplyContext, urls: list[str], repository: int | None) -> int:
    """Return the id of the set with these sorted URLs. A new set is charged to `repository`."""
    set_hash = hashlib.sha256(" ".join(urls).encode()).digest()
    if row := ctx.row("SELECT id FROM package_sets WHERE hash = ?", set_hash):
        return int(row[0])

    charged_bytes = sum(max(REFERENCE_BYTES, len(url)) for url in urls)
    package_set = ctx.insert(_ADD_SET, set_hash, repository, charged_bytes)
    ctx.write_many("INSERT OR IGNORE INTO packages (url) VALUES (?)", [(url,) for url in urls])
    rows = [(package_set, url) for url in urls]
    ctx.write_many("INSERT INTO set_packages (package_set, package) SELECT ?, id FROM packages WHERE url = ?", rows)
    return package_set


def _set_claims(ctx: ApplyContext, content: int, command: FinishJob) -> int:
    """Replace the verified claims of an attachment, and return the bytes of metadata to charge for them."""
    scanner = command.job.scanner
    ctx.write("DELETE FROM signed_claims WHERE content = ? AND scanner = ?", content, scanner)
    rows = [(subject.packed, scanner, claim, content) for subject, claim in command.claims]
    ctx.write_many("INSERT OR IGNORE INTO signed_claims (subject, scanner, claim, content) VALUES (?, ?, ?, ?)", rows)
    return REFERENCE_BYTES * len(rows)


def _record(ctx: ApplyContext, notices: Iterable[Notice]) -> None:
    for notice in notices:
        event_type = EventType(notice.type)
        repository = notice.repository or ""
        other_repository = str(notice.other_repository or "")
        events.record(
            ctx,
            event_type,
            repository,
            digest=notice.digest,
            resource=notice.resource,
            detail=notice.detail,
            other_repository=other_repository,
        )
