"""Runs a planned drill: the steady state, then each fault with its failback, and finally the checks and the cleanup."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import AsyncExitStack
from datetime import datetime
from typing import Protocol

import click

from chaos.checkers.suite import check_history
from chaos.drills.analysis import FaultRecord, Missing, RunRecord
from chaos.drills.diagnosis import DOCTOR_SECONDS, ask_doctor, find_doctor_mistakes, watch_diagnosis
from chaos.drills.faults import longest_seconds, prepare_fault
from chaos.drills.plan import DrillPlan, Step, failed_checks
from chaos.drills.probes import (
    CANARY_TYPE,
    INTERVAL_SECONDS,
    PARALLEL_REQUESTS,
    ProbeFailed,
    Prober,
    verification_seconds,
)
from chaos.drills.routing import ClientSite, open_clients
from chaos.drills.spec import ClusterNotReady, DrillAborted, DrillError
from chaos.drills.targets import Target
from chaos.lab.errors import LabError
from consensus.system.clock import monotonic, wall_ms
from node.client.api import ApiError
from node.client.local_cluster import LocalClusterError
from node.features.content.catalog.api import ManifestQuery, ManifestSummary, list_manifests
from node.features.operations.drills.schemas import DrillEventType
from node.features.operations.members.api import get_leases
from node.features.operations.members.status import get_cluster_status
from node.schemas.api import MAX_PAGE_SIZE, ApiRequest

POLL_SECONDS = 0.25
RETRY_SECONDS = 1.0
CREDENTIALS_SECONDS = 5.0
EXPIRY_MARGIN_SECONDS = 5.0
IDLE_SECONDS = 5.0  # A canary image that is newer than this belongs to a drill that is still running.
CLEANUP_SECONDS = 60.0
FAILURES = (DrillError, ProbeFailed, click.ClickException, LabError, LocalClusterError, OSError)


class Announce(Protocol):
    """A function that is told the start of each phase."""

    def __call__(self, phrase: str, event_type: DrillEventType = "phase") -> None:
        """Show or record the phrase."""


@contextlib.asynccontextmanager
async def open_prober(
    target: Target, sites: Sequence[ClientSite], repository: str, layer_bytes: int = 0
) -> AsyncIterator[Prober]:
    """Yield a prober whose routes and credentials are kept up to date. Raises ClusterNotReady without a route."""
    async with open_clients(sites, target.client.tls) as clients, AsyncExitStack() as stack:
        prober = Prober(clients, repository, layer_bytes, await asyncio.to_thread(target.client.credentials))
        prober.store_tls = target.client.context_with_system_cas()
        for job in (*(client.follow() for client in clients), _renew_credentials(target, prober)):
            stack.callback(asyncio.create_task(job).cancel)
        yield prober


async def _renew_credentials(target: Target, prober: Prober) -> None:
    while True:
        await asyncio.sleep(CREDENTIALS_SECONDS)
        with contextlib.suppress(click.ClickException):
            prober.credentials = await asyncio.to_thread(target.client.credentials)


async def remove_canaries(target: Target, prober: Prober, *, idle_seconds: float = 0.0) -> int:
    """Delete the canary images in the prober's repository, and return their number. Other images are kept.

    Raises:
        ClusterNotReady: a canary image was pushed within `idle_seconds`.
        ProbeFailed: an image could not be deleted.
    """
    canaries = await _list_manifests(target, prober.repository, canaries=True)
    newest = max((datetime.fromisoformat(canary.pushed).timestamp() for canary in canaries), default=0)
    if abs(wall_ms() / 1000 - newest) < idle_seconds:
        raise ClusterNotReady(f"another drill has just pushed to {prober.repository}. Retry when it has ended.")

    await prober.delete([canary.digest for canary in canaries])
    if remaining := await _list_manifests(target, prober.repository, canaries=True):
        raise ProbeFailed(f"{len(remaining)} canary images are still listed after their deletion")
    return len(canaries)


async def _list_manifests(target: Target, repository: str, *, canaries: bool) -> list[ManifestSummary]:
    """Return either the canary images of a repository, or all of its other manifests."""
    found = list[ManifestSummary]()
    after = ""
    while True:
        try:
            query = ManifestQuery(repository=repository, after=after, limit=MAX_PAGE_SIZE)
            page = await target.call(list_manifests, query)
        except ApiError as error:
            if error.problems[0].code != "UNKNOWN":  # The repository does not exist.
                raise
            return found
        found += [manifest for manifest in page.items if (manifest.artifact_type == CANARY_TYPE) == canaries]
        if not page.next:
            return found
        after = page.next


class DrillRunner:
    """One run of a drill. `announce` is called with a phrase at the start of each phase."""

    def __init__(self, plan: DrillPlan, target: Target, prober: Prober, announce: Announce) -> None:
        self._plan = plan
        self._target = target
        self._prober = prober
        self._announce = announce
        self._record = RunRecord(monotonic())
        self._homes = [client.route.region for client in prober.clients]
        self._scenario: asyncio.Task[None] | None = None
        self._is_reverting = False

    @property
    def record(self) -> RunRecord:
        """The observations so far."""
        return self._record

    def abort(self, reason: str) -> None:
        """End the drill early, as a failure. The faults are still reverted, and the canary images deleted."""
        if not self._record.errors:
            self._record.errors.append(f"aborted: {reason}")
            self._announce(f"aborting, because {reason}")
        if self._scenario and not self._is_reverting:
            self._scenario.cancel()

    async def run(self) -> RunRecord:
        """Run the drill. Errors are part of the result once the probes have started.

        Raises:
            ClusterNotReady: the first push or pull failed, or another drill is running.
        """
        record = self._record
        prober = self._prober
        if await _list_manifests(self._target, prober.repository, canaries=False):
            raise ClusterNotReady(f"{prober.repository} has images that no drill has pushed: use another --repository")

        try:
            await remove_canaries(self._target, prober, idle_seconds=0)  # The cluster admits one run at a time.
        except ProbeFailed as error:
            raise ClusterNotReady(f"cannot delete the images of an earlier drill: {error}") from error

        try:
            await self._prepare()
            record.start = monotonic()
            probes = asyncio.create_task(prober.run())
            watch = asyncio.create_task(self._watch())
            self._scenario = asyncio.create_task(self._run_steps())
            await asyncio.wait([self._scenario])

            watch.cancel()
            self._stop_probes()
            await probes
            with self._recording_errors(), contextlib.suppress(asyncio.CancelledError):
                self._scenario.result()
            await self._check()
        finally:
            await self._clean_up()
        return record

    async def _prepare(self) -> None:
        try:
            await self._prober.prepare()
            await self._prober.prepare()  # This moves the shared tag, which a tag rule could forbid.
            await remove_canaries(self._target, self._prober)  # Do not start what cannot be cleaned up.
            self._prober.images.clear()
            self._prober.history.clear()
            await self._prober.prepare()
        except ProbeFailed as error:
            raise ClusterNotReady(f"cannot push, pull and delete in {self._prober.repository}: {error}") from error

    async def _run_steps(self) -> None:
        steady_state = self._plan.drill.steady_state
        self._announce(f"measuring the steady state for {steady_state.seconds:g} s")
        await asyncio.sleep(0 if self._record.errors else steady_state.seconds)
        errors = [attempt.error for attempt in self._prober.attempts if attempt.error]
        if len(errors) > steady_state.error_rate * len(self._prober.attempts):
            raise DrillAborted(f"{len(errors)} requests failed before any fault was injected: {errors[0]}")
        for step in self._plan.steps:
            if not self._record.errors:
                await self._run_step(step)

    async def _run_step(self, step: Step) -> None:
        target = self._target
        prober = self._prober
        is_restore = step.fault.action == "restore"
        verify_seconds = self._verify_seconds(step)

        undo = AsyncExitStack()
        fault = None
        try:
            doctor_seconds = DOCTOR_SECONDS if step.fault.doctor else 0.0
            expiry = step.fault.seconds + doctor_seconds + verify_seconds + EXPIRY_MARGIN_SECONDS
            inject = await prepare_fault(step, target, prober, undo, expiry)
            self._announce(f"fault: {step.title}", "fault")
            fault = FaultRecord(step.title, step.regions, monotonic(), definition=step.fault)
            self._record.faults.append(fault)
            target.avoid = () if is_restore else step.regions
            try:
                await inject()
            except FAILURES as error:
                self._record.faults.remove(fault)  # There is nothing to measure.
                raise DrillAborted(f"the fault ({step.title}) was refused or did not take effect: {error}") from error

            if step.fault.is_partial_failure:
                undo.callback(asyncio.create_task(watch_diagnosis(target, step.fault, fault)).cancel)
            await asyncio.sleep(step.fault.seconds)
            if step.fault.doctor:
                self._announce("running doctor in every region")
                outputs = await ask_doctor(target)
                self._record.errors += find_doctor_mistakes(step.fault.doctor, step.regions, outputs)
            if is_restore:  # The clients do not return to the cluster, which has never seen their latest pushes.
                self._stop_probes()
                await asyncio.sleep(RETRY_SECONDS)
                verify_seconds = self._verify_seconds(step)  # The clients kept pushing during the backup.
            fault.missing = await self._verify(verify_seconds, self._regions_out_of_service(step))
        finally:
            self._is_reverting = True  # An abort must not interrupt the reversal.
            if fault:
                fault.end = monotonic()
                self._announce("reverting the fault", "reverted")
            with self._recording_errors("the fault may still be in effect: "):
                await undo.aclose()
            self._is_reverting = False
            target.avoid = ()

        if not is_restore and not self._record.errors:
            await self._wait_for_failback(fault)
            await self._read_transitions(fault)
            if step.fault.is_partial_failure and not fault.diagnosis:
                raise DrillAborted(f"the cluster never reported the fault ({step.title}), so it may have had no effect")

    def _verify_seconds(self, step: Step) -> float:
        """Return the time that is allowed for checking the pushes so far, and those that are expected during a step."""
        prober = self._prober
        pushes = len(prober.images) + longest_seconds(step) * len(prober.clients) / INTERVAL_SECONDS["push"]
        delay_seconds = 2 * pushes * step.fault.delay_ms / 1000 / PARALLEL_REQUESTS  # Each read may cross the link.
        return verification_seconds(pushes, self._plan.drill.layer_bytes) + delay_seconds

    def _regions_out_of_service(self, step: Step) -> Collection[str]:
        """Return the regions whose copy of an image does not count during the fault."""
        if step.fault.action == "restore":
            return self._homes
        return () if step.fault.action in ("delay", "distance", "cut-one-way") else step.regions

    async def _verify(self, seconds: float, avoid: Collection[str]) -> Missing:
        self._announce(f"pulling all {len(self._prober.images)} acknowledged pushes, for up to {seconds:.0f} s")
        missing = await self._prober.verify(seconds, avoid)
        if unchecked := sum(part == "unchecked" for part in missing.values()):
            is_stuck = all(client.route.region in avoid for client in self._prober.clients)
            reason = "no client was sent to another region" if is_stuck else f"that took more than {seconds:.0f} s"
            self._record.errors.append(f"{unchecked} acknowledged pushes were not checked, because {reason}")
        return {image: part for image, part in missing.items() if part != "unchecked"}

    async def _wait_for_failback(self, fault: FaultRecord) -> None:
        """Wait until every client is back in its region, and the cluster has all of its members in good health."""
        self._announce("waiting for the failback")
        limit = self._plan.drill.abort.failback_seconds
        while problem := await self._failback_problem():
            if monotonic() > fault.end + limit:
                raise DrillAborted(f"aborted: {limit:g} s after the fault, {problem}")
            await asyncio.sleep(POLL_SECONDS)
        fault.failback_end = monotonic()
        while min(self._prober.last_success.values()) < fault.failback_end + RETRY_SECONDS:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def _failback_problem(self) -> str:
        for client, home in zip(self._prober.clients, self._homes, strict=True):
            if client.route.region != home:
                return f"the client {client.site.name} has not returned to {home}"
        try:
            status = await self._target.call(get_cluster_status, ApiRequest())
        except click.ClickException as error:
            return f"the status of the cluster is unknown: {error.message}"

        working = {(row.member, row.voter) for row in status.members if row.up}
        expected = [row for row in self._plan.cluster.members if not row.is_switched_off]
        missing = [row.member for row in expected if (row.member, row.voter) not in working]
        return f"{', '.join(missing)} has not rejoined the cluster" if missing else "; ".join(failed_checks(status))

    async def _read_transitions(self, fault: FaultRecord) -> None:
        """Get the times of elections and lease expiries. The nodes report them on their wall clocks."""
        members = (await self._target.call(get_leases, ApiRequest())).members
        offset = monotonic() - wall_ms() / 1000
        for member in members:
            if member.leases and member.region not in fault.regions:
                for transition in member.leases.transitions:
                    fault.transitions.append((transition.time_ms / 1000 + offset, transition.type))

    async def _watch(self) -> None:
        conditions = self._plan.drill.abort
        limits = {"pull": conditions.pull_outage_seconds, "push": conditions.push_outage_seconds}
        while self._record.end > monotonic():
            for (client, kind), time in self._prober.last_success.items():
                if monotonic() - time > limits[kind]:
                    self.abort(f"the client {client} could not {kind} for {limits[kind]:g} s")
            await asyncio.sleep(POLL_SECONDS)

    def _stop_probes(self) -> None:
        self._prober.stop()
        self._record.end = min(self._record.end, monotonic())

    async def _check(self) -> None:
        record = self._record
        prober = self._prober
        record.attempts = prober.attempts
        record.acknowledged_pushes = len(prober.images)
        record.moves = {client.site.name: list(client.moves) for client in prober.clients}
        if not record.errors and prober.is_recording_history:
            seconds = verification_seconds(len(prober.images), self._plan.drill.layer_bytes)
            record.lost = await self._verify(seconds, avoid=())

        self._announce(f"checking {len(prober.history)} operations for linearizability")
        record.checked_operations = len(prober.history)
        findings = await asyncio.to_thread(check_history, prober.history)
        record.anomalies = [str(finding) for finding in findings]

    async def _clean_up(self) -> None:
        self._announce("deleting the canary images")
        with self._recording_errors("canary images remain, so run `meridian admin clean-drill`: "):
            await _retry(lambda: remove_canaries(self._target, self._prober), CLEANUP_SECONDS)

    @contextlib.contextmanager
    def _recording_errors(self, prefix: str = "") -> Iterator[None]:
        try:
            yield
        except FAILURES as error:
            self._record.errors.append(f"{prefix}{error}")


async def _retry(attempt: Callable[[], Awaitable[object]], seconds: float) -> None:
    """Repeat `attempt` while the cluster is unavailable, for up to `seconds`."""
    deadline = monotonic() + seconds
    while True:
        try:
            await attempt()
        except (ProbeFailed, click.ClickException) as error:
            is_refusal = isinstance(error, ProbeFailed) and 400 <= error.status < 429
            is_denied = isinstance(error, ApiError) and error.problems[0].code in ("UNAUTHORIZED", "DENIED")
            if is_refusal or is_denied or monotonic() > deadline:
                raise
            await asyncio.sleep(RETRY_SECONDS)
        else:
            return
