"""The enforcement of admission policies in a gateway.

A verdict is computed in a thread and cached with the mod index of everything that it read. A pull reads that index
together with the manifest, so a cached verdict is used only if computing it again would give the same result.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from consensus.errors import LogError
from consensus.model.caches import make_room
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.proposer import Proposer
from consensus.state.commands.scans import Job, JobPriority
from consensus.state.read.resources import mod_index_for
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.coalesce import result_of
from node.access import UNAUTHENTICATED, Action, Caller
from node.cluster.this_member import ThisMember
from node.errors import ImageRefused
from node.features.security.admission import queries
from node.features.security.admission.blocks.lookup import blob_block_reason, block_reason
from node.features.security.admission.kinds import AdmissionPolicy, admission_policies
from node.features.security.admission.metrics import VIOLATIONS
from node.features.security.admission.verdict import Criteria, PolicyViolation, Use, Verdict, decide, needs_scan
from node.features.security.scanning.assignment import assign, plan_jobs
from node.features.security.scanning.settings import SETTINGS_KINDS, ScanSettings
from node.management.hooks import GatewayHooks, HookContext
from node.metadata.consistency import LinearizableReader
from node.metadata.lease_reads import is_stale_request
from node.metadata.watch import ANY_WRITE, StateWatch

WAIT_SECONDS = 8.0  # How long a request waits for a verification or scan that could admit its image.
PROPOSE_SECONDS = 2.0
MAX_WAITING = 2000  # One project can have half of them.
THREADS = 3
MAX_REQUESTED_JOBS = 32  # Per verdict. The next verdict requests more once these have results.
MAX_CACHED = 20_000
MAX_REASON_CHARACTERS = 1500
PULL_ADVICE = (
    "See `meridian image check`. A step that must read it, for example to sign it or to assemble its index, needs the "
    "permission pull-unverified."
)


class _Key(NamedTuple):
    repository: RepositoryName
    digest: Digest
    target: str = ""  # The repository whose policies apply, if the image is being promoted.
    is_pull: bool = True  # Otherwise, the image is being copied.

    @property
    def project(self) -> str:
        """The project whose policies apply."""
        return project_of(self.target or self.repository.value)


class _CachedVerdict(NamedTuple):
    version: int
    verdict: Verdict


class AdmissionGate:
    """The implementation of `node.registry.admission.AdmissionCheck`."""

    block_reason = staticmethod(block_reason)
    blob_block_reason = staticmethod(blob_block_reason)

    def __init__(
        self, read: LinearizableReader, this_member: ThisMember, proposer: Proposer, watch: StateWatch
    ) -> None:
        self._watch = watch
        self._read = read
        self._this_member = this_member
        self._proposer = proposer
        self._verdicts: dict[_Key, _CachedVerdict] = {}
        self._clock = clock.CacheClock(self._verdicts.clear)
        self._computing: dict[tuple[_Key, int], asyncio.Task[Verdict]] = {}
        self._locks = WeakValueDictionary[RepositoryName, asyncio.Lock]()
        self._threads = WeakValueDictionary[str, asyncio.Semaphore]()
        self._waiting = Counter[str]()  # The requests that wait for jobs, by project.

    def admitted_until(self, txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int | None:
        """See `AdmissionCheck.admitted_until`."""
        policies = admission_policies(txn).of(repository.value)
        if not policies:
            return None
        key = _Key(repository, digest)
        verdict = self._cached(key, _version(txn, key, policies))
        return verdict.expires_ms if verdict and not verdict.violations else 0

    async def check(
        self,
        repository: RepositoryName,
        digest: Digest,
        name: str,
        *,
        target: str = "",
        caller: Caller = UNAUTHENTICATED,
        is_pull: bool = False,
    ) -> str:
        """See `AdmissionCheck.check`."""
        key = _Key(repository, digest, target, is_pull)
        deadline = clock.monotonic() + WAIT_SECONDS
        verdict = verdict_for(caller, repository, await self._verdict(key))
        is_exempt = caller.is_exempt_from_admission(repository.value) and not verdict.block
        has_room = self._waiting[key.project] < MAX_WAITING - self._waiting.total()  # Others get as much room.
        may_wait = has_room and not is_exempt and not is_stale_request()
        if may_wait and verdict.is_pending:
            verdict = await self._wait_for_jobs(key, caller, deadline)

        if verdict.enforced:
            VIOLATIONS.labels("bypassed" if is_exempt else "denied").inc()
        elif verdict.violations:
            VIOLATIONS.labels("warned").inc()
        return enforce(verdict, name, is_promotion=bool(target), is_exempt=is_exempt)

    async def _verdict(self, key: _Key) -> Verdict:
        """Return the current verdict, and queue the jobs that it lacks."""

        def read(txn: ReadTxn) -> tuple[int, Criteria | None]:
            policies = admission_policies(txn).of(key.target or key.repository.value)
            if not policies:
                return 0, None
            version = _version(txn, key, policies)
            use: Use = "pull" if key.is_pull else "copy"
            return version, Criteria(policies, ScanSettings(txn), clock.cluster_ms(), key.target, use)

        version, criteria = await self._read(read)
        if criteria is None:
            return Verdict()
        if verdict := self._cached(key, version):
            return verdict

        task = self._computing.get((key, version))
        if task is None:
            task = asyncio.create_task(self._compute(key, version, criteria))
            self._computing[key, version] = task
            task.add_done_callback(partial(self._forget, (key, version)))
        verdict = await result_of(task)
        await self._read(read)  # The thread may have seen later changes. This waits until every region has them.
        return verdict

    async def _wait_for_jobs(self, key: _Key, caller: Caller, deadline: float) -> Verdict:
        """Return the first verdict that is not pending, or the one at `deadline`."""
        changes = self._watch.subscribe(ANY_WRITE)
        self._waiting[key.project] += 1
        try:
            while True:
                verdict = verdict_for(caller, key.repository, await self._verdict(key))
                remaining_seconds = deadline - clock.monotonic()
                if not verdict.is_pending or remaining_seconds <= 0 or is_stale_request():
                    return verdict
                await changes.wait(remaining_seconds)
        finally:
            self._waiting -= Counter([key.project])  # This drops a count of zero.

    def _cached(self, key: _Key, version: int) -> Verdict | None:
        now_ms = self._clock.now_ms()  # This comes first, because it can clear the cache.
        cached = self._verdicts.get(key)
        if cached and cached.version == version and now_ms < cached.verdict.expires_ms:
            return cached.verdict
        return None

    async def _compute(self, key: _Key, version: int, criteria: Criteria) -> Verdict:
        # One repository must not take all threads of its project, nor one project all threads.
        repository_lock = self._locks.setdefault(key.repository, asyncio.Lock())
        project_threads = self._threads.setdefault(key.project, asyncio.Semaphore(THREADS - 1))
        async with repository_lock, project_threads:
            query = partial(decide, criteria, key.repository, key.digest)
            verdict = await self._this_member.read_local(query, _executor(), take_turns=False)

        if verdict.missing:  # The verdict expires soon, so that the request is repeated if it is lost.
            retry_ms = clock.cluster_ms() + int(1000 * WAIT_SECONDS)
            verdict = verdict._replace(expires_ms=min(verdict.expires_ms, retry_ms))
            await self._request_jobs(verdict.missing[:MAX_REQUESTED_JOBS])

        make_room(self._verdicts, MAX_CACHED, lambda cached_key, _: cached_key.project)
        self._verdicts[key] = _CachedVerdict(version, verdict)
        return verdict

    async def _request_jobs(self, jobs: Sequence[Job]) -> None:
        """Try to queue the jobs. A pull must not fail or wait long because the log is unavailable."""
        plan = partial(plan_jobs, jobs=jobs, priority=JobPriority.REQUEST)
        with suppress(LogError, TimeoutError):
            async with asyncio.timeout(0 if is_stale_request() else PROPOSE_SECONDS):
                assignments = await self._this_member.read_local(plan, _executor())
                await assign(self._proposer, assignments, JobPriority.REQUEST)

    def _forget(self, key: tuple[_Key, int], task: asyncio.Task[Verdict]) -> None:
        del self._computing[key]
        if not task.cancelled():
            task.exception()  # Every request that waited for the task may have been cancelled.


def verdict_for(caller: Caller, repository: RepositoryName, verdict: Verdict) -> Verdict:
    """Return the verdict that applies to a caller. BuildKit reads its cache with a token that allows only pulls."""
    if verdict.build_cache and caller.allows_with_new_token(Action.PUSH, repository.value):
        return verdict.for_writer()
    return verdict


def enforce(verdict: Verdict, name: str, *, is_promotion: bool = False, is_exempt: bool = False) -> str:
    """Return the warning for an image that messages call `name`, or "". Raises ImageRefused if it is blocked."""
    if not verdict.violations:
        return ""
    if (is_exempt and not verdict.block) or not verdict.enforced:
        return f"{name} does not meet {describe_violations(verdict.violations)}"

    reason = f"{name} is blocked by {describe_violations(verdict.enforced).removesuffix('.')}"
    if verdict.is_pending:
        raise ImageRefused(reason, "Retry shortly.", is_pending=True)
    pull_advice = "Use another image." if verdict.block else PULL_ADVICE
    advice = "Nothing was promoted." if is_promotion else pull_advice
    raise ImageRefused(reason, advice, is_block=bool(verdict.block))


def _version(txn: ReadTxn, key: _Key, policies: Mapping[str, AdmissionPolicy]) -> int:
    """Return the index of the last change that can affect a verdict in the repository."""
    changes = queries.last_changes(txn, key.repository)
    version = max(changes.repository_index, mod_index_for(txn, SETTINGS_KINDS, key.project))
    if any(map(needs_scan, policies.values())):
        version = max(version, changes.matches_index)

    txn.observe(version)
    return version


def describe_violations(violations: Sequence[PolicyViolation]) -> str:
    """Return the reasons by policy as one printable line of limited length, or "" if there are none."""
    by_policy: dict[str, list[str]] = {}
    for violation in violations:
        by_policy.setdefault(violation.policy, []).append(violation.reason)

    text = ", and ".join(f"AdmissionPolicy {name}: {'; '.join(reasons)}" for name, reasons in by_policy.items())
    return "".join(character if character.isprintable() else "?" for character in text[:MAX_REASON_CHARACTERS])


@cache
def _executor() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(THREADS, thread_name_prefix="admission")


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Check pulls and promotions against the admission policies."""
    return GatewayHooks(
        admission=AdmissionGate(context.read, context.this_member, context.proposer, context.state_watch)
    )
