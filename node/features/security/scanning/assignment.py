"""The choice of the member that runs a job. Layers should not move for a scan, and must not leave their regions."""

from __future__ import annotations

from collections.abc import Container, Sequence
from hashlib import sha256
from typing import NamedTuple

from consensus.proposer import Proposer
from consensus.state.commands.scans import AssignJobs, Job, JobPriority
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from node.cluster.members import published_stores
from node.features.security.scanning import queries
from replication.placement.rules import denied_regions

BATCH_SIZE = 200  # Jobs per command.
NO_MEMBER = ""  # A standalone node runs these jobs. In a cluster, they wait until the leader finds a member.

Assignments = list[tuple[Job, str]]


class _Candidate(NamedTuple):
    """A member that may run a job. The fields are in order of importance, and the greatest candidate is chosen."""

    is_staying: bool
    stored_bytes: int
    tie_breaker: bytes
    name: str


def choose_member(txn: ReadTxn, job: Job, unreachable: Container[str] = ()) -> str:
    """Return the allowed voter or learner that stores the most of a manifest's blobs.

    Ties are broken by repository, because its images share layers that should be fetched only once.
    """
    membership = get_membership(txn)
    denied = denied_regions(txn.policy().policy, job.repository.value)
    bytes_by_store = queries.bytes_by_store(txn, job.repository, job.digest)
    bytes_by_member = {record.member_id: bytes_by_store.get(record.store, 0) for record in published_stores(txn)}

    candidates = []
    for member in membership.members if membership else ():
        if not member.is_full_region or member.region in denied or member.name in unreachable:
            continue
        tie_breaker = sha256(f"{member.name} {job.repository}".encode()).digest()
        candidates.append(_Candidate(not member.leaving, bytes_by_member.get(member.id, 0), tie_breaker, member.name))
    return max(candidates).name if candidates else NO_MEMBER


def plan_jobs(
    txn: ReadTxn, jobs: Sequence[Job], priority: JobPriority, unreachable: Container[str] = ()
) -> Assignments:
    """Return a member for each job, except for those that are already queued with at least this priority."""
    assignments = []
    for job in jobs:
        queued = queries.queued_priority(txn, job)
        if queued is not None and queued <= priority:  # A lower value is more urgent.
            continue
        assignments.append((job, choose_member(txn, job, unreachable)))
    return assignments


async def assign(proposer: Proposer, jobs: Assignments, priority: JobPriority, replaces: str | None = None) -> None:
    """Queue jobs, or take them away from the member `replaces`."""
    for start in range(0, len(jobs), BATCH_SIZE):
        await proposer.propose(AssignJobs(tuple(jobs[start : start + BATCH_SIZE]), priority, replaces))
