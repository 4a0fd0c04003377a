"""The choice of the member that runs a job. Layers should not move for a scan, and must not leave their regions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence
from hashlib import sha256

from consensus.proposer import Proposer
from consensus.state.cluster import get_membership
from consensus.state.scans.commands import AssignJobs, Job, JobKind, JobPriority
from consensus.state.scans.handlers import job_key
from consensus.state.view import ReadTxn
from node.cluster.stores import member_stores
from replication.placement.rules import denied_regions

BATCH_SIZE = 200  # Jobs per command.
NO_MEMBER = ""  # A standalone node runs these jobs. In a cluster, they wait until the leader finds a member.
CONTENT_CHECK_VERSION = 11  # From this cluster version on, every member checks the content of attachments.

Assignments = list[tuple[Job, str]]

_STORED_BYTES = (
    "SELECT s.name, sum(b.size_bytes) FROM contents c CROSS JOIN manifest_blobs m ON m.content = c.id"
    " CROSS JOIN blobs b ON b.id = m.blob CROSS JOIN blob_locations l ON l.blob = b.id CROSS JOIN stores s"
    " ON s.id = l.store WHERE c.digest = ? AND m.repository = ? GROUP BY s.name"
)
_PRIORITY = "SELECT priority FROM jobs WHERE digest = ? AND kind = ? AND scanner = ? AND repository = ?"


def choose_member(txn: ReadTxn, job: Job, unreachable: Container[str] = ()) -> str:
    """Return the allowed member that stores the most of a manifest's blobs.

    Ties are broken by repository, because its images share layers that should be scanned only once.
    """
    membership = get_membership(txn)
    denied = denied_regions(txn.policy().policy, job.repository.value)
    by_store = Counter(dict(txn.query(_STORED_BYTES, job.digest.packed, txn.repository_id(job.repository))))
    stored = {each.member_id: by_store[each.store] for each in member_stores(txn)}
    candidates = [
        (not each.leaving, stored.get(each.id, 0), sha256(f"{each.name} {job.repository}".encode()).digest(), each.name)
        for each in (membership.members if membership else ())
        if each.name not in unreachable and each.region not in denied and (each.region or not denied)
    ]
    return max(candidates)[-1] if candidates else NO_MEMBER


def plan_jobs(
    txn: ReadTxn, jobs: Sequence[Job], priority: JobPriority, own_name: str, unreachable: Container[str] = ()
) -> Assignments:
    """Return a member for each job, except for those that are already queued with at least this priority.

    During an upgrade, verifications go to this member, `own_name`, because others may not check the content yet.
    """
    is_upgrading = txn.cluster_version < CONTENT_CHECK_VERSION and bool(get_membership(txn))
    return [
        (job, own_name if is_upgrading and job.kind is JobKind.SIGNATURE else choose_member(txn, job, unreachable))
        for job in jobs
        if (queued := queued_priority(job, txn)) is None or queued > priority
    ]


def queued_priority(job: Job, txn: ReadTxn) -> JobPriority | None:
    """Return the priority of a job, or None if it is not queued."""
    return next((JobPriority(each) for (each,) in txn.query(_PRIORITY, *job_key(job))), None)


async def assign(proposer: Proposer, jobs: Assignments, priority: JobPriority, replaces: str | None = None) -> None:
    """Queue jobs, or take them away from the member `replaces`."""
    for start in range(0, len(jobs), BATCH_SIZE):
        await proposer.propose(AssignJobs(tuple(jobs[start : start + BATCH_SIZE]), priority, replaces))
