"""The queries of jobs, their results and the packages that scans have found."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.state.apply.scans import job_key
from consensus.state.commands.scans import Job, JobKind, JobPriority
from consensus.state.read.rows import select_in
from consensus.state.read.view import ReadTxn

# The project of a row of `jobs`. This must be the expression of the index `jobs_by_project`.
_PROJECT = "substr(repository, 1, instr(repository || '/', '/') - 1)"
_QUEUE = "FROM jobs WHERE member = ? AND kind = ? AND priority = ?"
_NEXT_PROJECT = f"SELECT {_PROJECT} {_QUEUE} AND {_PROJECT} > ? ORDER BY 1 LIMIT 1"
_OLDEST_JOBS = f"SELECT kind, repository, digest, scanner {_QUEUE} AND {_PROJECT} = ? ORDER BY time_ms LIMIT ?"

# The grouping selects the first attachment with each claim, so copies of a signature add no rows to the result.
_SIGNED_RESULTS = """
    SELECT DISTINCT digest, is_attached, body FROM (
      SELECT min(c.content) AS content, m.subject IS c.subject OR EXISTS (
        SELECT 1 FROM tags INDEXED BY tags_by_content
        WHERE repository = ?1 AND content = c.content AND name > ?4 || '.' AND name < ?4 || '/'
      ) AS is_attached
      FROM signed_claims c CROSS JOIN manifests m ON m.content = c.content AND m.repository = ?1
      WHERE c.subject = ?3 AND c.scanner = ?2 GROUP BY c.claim, is_attached
    ) CROSS JOIN job_results USING (content) CROSS JOIN contents ON id = content
    WHERE kind = 'signature' AND scanner = ?2"""
_VERIFICATIONS = "json_each(?1) LEFT JOIN job_results ON content = value AND kind = 'signature' AND scanner = ?2"


class ResultRow(NamedTuple):
    """The result of a job in msgpack, and the Unix time at which it was stored."""

    body: bytes
    time_ms: int


class SignedResult(NamedTuple):
    """A `SignatureResult` in msgpack, and whether a tag or a `subject` field attaches its manifest to the subject."""

    digest: Digest
    is_attached: bool
    body: bytes


class PackageRow(NamedTuple):
    """A package URL with its `PackageMatches` in msgpack, or None until it has been matched."""

    id: int
    url: str
    matches: bytes | None


class ManifestCursor(NamedTuple):
    """A position among the manifests of all repositories. The default is beyond the newest one."""

    content: int = 2**62
    repository_id: int = 0


class SweptManifest(NamedTuple):
    """A manifest in a repository, with the cursor from which older ones follow."""

    repository: RepositoryName
    digest: Digest
    cursor: ManifestCursor


class JobQueue(NamedTuple):
    """The jobs of a member. `oldest_urgent_ms` is when the first one outside the backlog was queued, if any."""

    member: str
    length: int
    oldest_urgent_ms: int | None


def has_resources(txn: ReadTxn, kind: str) -> bool:
    """Return whether any resource of a kind exists. This does not `observe` an index."""
    return bool(txn.unobserved_rows("SELECT 1 FROM resources WHERE kind = ? LIMIT 1", kind))


def manifests_before(txn: ReadTxn, cursor: ManifestCursor, limit: int) -> list[SweptManifest]:
    """Return up to `limit` manifests of any repository, newest first."""
    query = (
        "SELECT r.name, c.digest, m.content, m.repository FROM manifests m"
        " CROSS JOIN repositories r ON r.id = m.repository CROSS JOIN contents c ON c.id = m.content"
        " WHERE (m.content, m.repository) < (?, ?) ORDER BY m.content DESC, m.repository DESC LIMIT ?"
    )
    return [
        SweptManifest(RepositoryName(name), Digest.from_bytes(packed), ManifestCursor(content, repository_id))
        for name, packed, content, repository_id in txn.query(query, cursor.content, cursor.repository_id, limit)
    ]


def job_queues(txn: ReadTxn) -> list[JobQueue]:
    """Return the queue of each member that has jobs."""
    query = "SELECT member, count(*), min(iif(priority < ?, time_ms, NULL)) FROM jobs GROUP BY 1"
    return [JobQueue(*row) for row in txn.query(query, JobPriority.BACKLOG.value)]


def has_longer_backlog_than(txn: ReadTxn, count: int) -> bool:
    """Return whether all members together have more than `count` jobs with the priority BACKLOG."""
    return bool(txn.query("SELECT 1 FROM jobs WHERE priority = ? LIMIT 1 OFFSET ?", JobPriority.BACKLOG.value, count))


def jobs_of(txn: ReadTxn, member: str, kind: JobKind, limit: int) -> list[Job]:
    """Return up to `limit` jobs of one kind that a member has, the most urgent ones first."""
    query = "SELECT kind, repository, digest, scanner FROM jobs WHERE member = ? AND kind = ? ORDER BY priority LIMIT ?"
    return [_decode_job(*row) for row in txn.query(query, member, kind.value, limit)]


def next_jobs(
    txn: ReadTxn, member: str, kind: JobKind, priority: JobPriority, limit_of: Callable[[str], int]
) -> list[Job]:
    """Return the oldest jobs of each project that a member has of one kind and priority.

    `limit_of` gives the number for a project. The time taken does not depend on how many more jobs a project has.
    """
    key = (member, kind.value, priority.value)
    jobs = []
    project = ""
    while rows := txn.query(_NEXT_PROJECT, *key, project):
        ((project,),) = rows
        jobs += [_decode_job(*row) for row in txn.query(_OLDEST_JOBS, *key, project, limit_of(project))]
    return jobs


def queued_priority(txn: ReadTxn, job: Job) -> JobPriority | None:
    """Return the priority of a job, or None if it is not queued."""
    query = "SELECT priority FROM jobs WHERE digest = ? AND kind = ? AND scanner = ? AND repository = ?"
    rows = txn.query(query, *job_key(job))
    return JobPriority(rows[0][0]) if rows else None


def is_queued_in_any_repository(txn: ReadTxn, job: Job) -> bool:
    """Return whether the job is queued for its own or another repository. Repositories share the result."""
    query = "SELECT 1 FROM jobs WHERE digest = ? AND kind = ? AND scanner = ?"
    return bool(txn.query(query, job.digest.packed, job.kind.value, job.scanner))


def bytes_by_store(txn: ReadTxn, repository: RepositoryName, manifest: Digest) -> dict[str, int]:
    """Return how many bytes of a manifest's blobs each store has, leaving out the stores that have none."""
    query = (
        "SELECT s.name, sum(b.size_bytes) FROM contents c CROSS JOIN manifest_blobs m ON m.content = c.id"
        " CROSS JOIN blobs b ON b.id = m.blob CROSS JOIN blob_locations l ON l.blob = b.id CROSS JOIN stores s"
        " ON s.id = l.store WHERE c.digest = ? AND m.repository = ? GROUP BY s.name"
    )
    return dict(txn.query(query, manifest.packed, txn.repository_id(repository)))


def job_result(txn: ReadTxn, content: int, kind: JobKind, scanner: str) -> ResultRow | None:
    """Return the result of a job for the manifest with this content id, or None if there is none."""
    query = "SELECT body, time_ms FROM job_results WHERE content = ? AND kind = ? AND scanner = ?"
    rows = txn.query(query, content, kind.value, scanner)
    return ResultRow(*rows[0]) if rows else None


def verification_bytes(txn: ReadTxn, contents: list[int], project: str) -> int:
    """Return the total size of the results that `verifications` would compare."""
    query = f"SELECT coalesce(sum(length(body)), 0) FROM {_VERIFICATIONS}"  # noqa: S608
    return int(txn.query(query, json.dumps(contents), project)[0][0])


def verifications(txn: ReadTxn, contents: list[int], project: str) -> dict[bytes | None, list[int]]:
    """Group content ids by their `SignatureResult` in msgpack for a project's signers, or None if they have none."""
    query = f"SELECT body, json_group_array(value) FROM {_VERIFICATIONS} GROUP BY body ORDER BY min(key)"  # noqa: S608
    return {body: json.loads(ids) for body, ids in txn.query(query, json.dumps(contents), project)}


def signed_subjects(txn: ReadTxn, digests: Iterable[Digest]) -> list[Digest]:
    """Return those of the manifests about which any verified claim exists."""
    query = "SELECT DISTINCT subject FROM signed_claims WHERE subject IN"
    packed = [digest.packed for digest in digests]
    rows = txn.inspect(lambda connection: list(select_in(connection, query, (), packed)))
    return [Digest.from_bytes(subject) for (subject,) in rows]


def signed_results(txn: ReadTxn, repository: RepositoryName, subject: Digest, project: str) -> list[SignedResult]:
    """Return results that together have all claims of a project's signers about a manifest in a repository."""
    rows = txn.query(_SIGNED_RESULTS, txn.repository_id(repository), project, subject.packed, f"sha256-{subject.hex}")
    return [SignedResult(Digest.from_bytes(digest), bool(is_attached), body) for digest, is_attached, body in rows]


def packages_of(txn: ReadTxn, content: int) -> list[PackageRow]:
    """Return the packages of the image or SBOM with this content id."""
    query = (
        "SELECT id, url, matches FROM image_package_sets CROSS JOIN set_packages USING (package_set)"
        " CROSS JOIN packages ON id = package WHERE content = ?"
    )
    return [PackageRow(*row) for row in txn.query(query, content)]


def _decode_job(kind: str, repository: str, digest: bytes, scanner: str) -> Job:
    return Job(JobKind(kind), RepositoryName(repository), Digest.from_bytes(digest), scanner)
