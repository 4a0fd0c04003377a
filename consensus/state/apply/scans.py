"""The handlers of the commands in `consensus.state.commands.scans`.

Triggers delete a result together with its manifest or blob, and a package together with the last image that has it.
"""

from __future__ import annotations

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
    RecordLayer,
    RecordMatches,
    RecordNotices,
)
from consensus.state.read.events import EventType

_ASSIGN = (
    "INSERT INTO jobs VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT DO UPDATE"
    " SET priority = min(priority, ?6), member = iif(member = ?8, ?5, member)"
)
_FINISH = "DELETE FROM jobs WHERE digest = ? AND kind = ? AND scanner = ? AND repository = ?"
_TOUCH = "UPDATE repositories SET changed_index = ? WHERE id IN (SELECT repository FROM manifests WHERE content = ?)"
_OWN_PACKAGES = "SELECT url, id FROM image_packages CROSS JOIN packages ON id = package WHERE content = ?"
# A result counts as the metadata of one repository. It is never refused.
_RECORD_LAYER = (
    "INSERT OR REPLACE INTO layer_results (blob, body, repository, charged_bytes) SELECT id, ?1, repository, length(?1)"
    " FROM blobs CROSS JOIN links ON blob = id WHERE digest = ?2 ORDER BY repository LIMIT 1"
)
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
        charged_bytes = len(command.body)
        if job.kind is JobKind.SCAN:
            charged_bytes += _set_packages(ctx, stored.id, set(command.packages))
        if job.kind is JobKind.SIGNATURE:
            charged_bytes += _set_claims(ctx, stored.id, command)

        row = (stored.id, job.kind.value, job.scanner, command.body, ctx.proposed_ms)
        ctx.write(_RECORD_RESULT, *row, find_repository(ctx, job.repository), charged_bytes)
        ctx.write(_TOUCH, ctx.index, stored.id)
        _record(ctx, command.notices)
    return ctx.done(ctx.index)


def record_layer(ctx: ApplyContext, command: RecordLayer) -> CommandResult:
    """Store the result if a repository has the blob."""
    ctx.write(_RECORD_LAYER, command.body, command.digest.packed)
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


def _set_packages(ctx: ApplyContext, content: int, urls: set[str]) -> int:
    """Replace the packages of an image, and return the bytes of metadata to charge for them."""
    old = dict(ctx.rows(_OWN_PACKAGES, content))
    removed = [(content, old[url]) for url in sorted(old.keys() - urls)]
    ctx.write_many("DELETE FROM image_packages WHERE content = ? AND package = ?", removed)
    added = sorted(urls - old.keys())
    ctx.write_many("INSERT OR IGNORE INTO packages (url) VALUES (?)", [(url,) for url in added])
    rows = [(content, url) for url in added]
    ctx.write_many("INSERT INTO image_packages SELECT ?, id FROM packages WHERE url = ?", rows)
    return sum(max(REFERENCE_BYTES, len(url)) for url in urls)


def _set_claims(ctx: ApplyContext, content: int, command: FinishJob) -> int:
    """Replace the verified claims of an attachment, and return the bytes of metadata to charge for them."""
    scanner = command.job.scanner
    ctx.write("DELETE FROM signed_claims WHERE content = ? AND scanner = ?", content, scanner)
    rows = [(subject.packed, scanner, claim, content) for subject, claim in command.claims]
    ctx.write_many("INSERT OR IGNORE INTO signed_claims VALUES (?, ?, ?, ?)", rows)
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
