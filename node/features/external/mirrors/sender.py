"""The work of one mirror on the member that runs it.

Nothing is saved. A sender compares all tags with the target when it starts, and follows the events from then on. An
event only names the tags to compare, so events may be merged, and a full comparison replaces any that were lost.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Set
from functools import partial
from itertools import chain, islice
from typing import Literal, NamedTuple

from consensus.errors import ConsensusError
from consensus.model.names import RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.model.resource_index import StoredResource
from consensus.state.read import events
from consensus.system import clock
from consensus.system.backoff import backoff_seconds
from consensus.system.tasks import run_all
from consensus.system.turns import Turns
from node.errors import ImageRefused, MemberUnreachable, RegionDenied, RegistryError, TooLarge
from node.features.external.client.copy import CopyError
from node.features.external.client.session import REPLICATION_HEADERS, RegistrySession, RemoteError, guarded_client
from node.features.external.mirrors import queries
from node.features.external.mirrors.kinds import MIRROR, Mirror
from node.features.external.mirrors.plan import ImageSkipped, MirroredTag, changed_tags, tag_page
from node.features.external.mirrors.status import MAX_LISTED, MirrorProblem, MirrorStatus
from node.features.external.mirrors.transfer import MirrorTarget
from node.management.controllers import ControllerContext
from node.registry.headers import MIRROR_HEADER
from node.telemetry.logs import timestamp

CONCURRENT_IMAGES = 4
PAGE_SIZE = 500
EVENT_BATCH_SIZE = 500
MAX_QUEUED = 10_000
MAX_PROBLEMS = 10_000
COMPARE_SECONDS = 6 * 3600.0
MIN_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 900.0
MAX_PING_SECONDS = 30.0

log = logging.getLogger(__name__)


class _Problem(NamedTuple):
    reason: str
    since_ms: int
    retry_at: float  # A value of `clock.monotonic`.


class MirrorSender:
    """One version of a mirror. The dictionaries whose values are None are queues without duplicates."""

    def __init__(self, context: ControllerContext, stored: StoredResource, spec: Mirror) -> None:
        self._context = context
        self._stored = stored
        self._spec = spec
        self._changed = dict[MirroredTag, None]()
        self._unchecked = dict[MirroredTag, None]()
        self._retries = dict[MirroredTag, None]()
        self._failed = dict[MirroredTag, _Problem]()
        self._skipped = dict[MirroredTag, _Problem]()
        self._renamed = set[str]()  # The repositories whose tags must be compared under a new name.
        self._running = set[MirroredTag]()
        self._turns = Turns()
        self._queues_changed = asyncio.Event()
        self._compare_at = 0.0
        self._resume_at = 0.0  # The end of the pause that the target has asked for.
        self._is_listing = True
        self._unlisted = 0
        self._stopped: _Problem | None = None  # The reason why the sender as a whole cannot run.
        self._last_error = ""

    def status(self) -> MirrorStatus:
        """Return the current state."""
        backlog = len(self._changed) + len(self._unchecked) + len(self._running) + self._unlisted
        failure_times = [problem.since_ms for problem in (*self._failed.values(), self._stopped) if problem]

        state: Literal["ok", "copying", "failing"] = "ok"
        if failure_times:
            state = "failing"
        elif backlog or self._is_listing or self._renamed:
            state = "copying"

        return MirrorStatus(
            name=self._stored.name,
            version=self._stored.version,
            target=self._spec.target,
            state=state,
            member=self._context.config.node.name,
            backlog=backlog,
            failing_since=timestamp(min(failure_times)) if failure_times else None,
            error=self._last_error if failure_times else "",
            failed=len(self._failed),
            skipped=len(self._skipped),
            failed_images=_listed(self._failed),
            skipped_images=_listed(self._skipped),
        )

    def check_again(self, projects: Set[str]) -> None:
        """Queue the skipped and running images of the projects, because their verdicts may have changed."""
        if not projects:
            return
        if len(self._skipped) >= MAX_PROBLEMS:
            self._compare_soon()
        for tag in chain(self._skipped, self._running):
            if project_of(tag.repository.value) in projects:
                self._retries[tag] = None
        self._notify()

    async def run(self) -> None:
        """Run until cancelled. An error that is not about one image starts a full comparison after a pause."""
        while True:
            try:
                await self._run_once()
            except Exception as error:
                failure = CopyError("target", error) if isinstance(error, RemoteError) else error
                self._stopped = self._note_failure("", failure, self._stopped)
                await asyncio.sleep(min(self._stopped.retry_at - clock.monotonic(), MAX_PING_SECONDS))

    async def _run_once(self) -> None:
        if self._spec.region not in ("", self._context.config.node.region):
            raise MemberUnreachable(f"the region {self._spec.region} has no member")

        spec = await self._context.keyring.decrypt_spec(MIRROR, self._stored.name, self._stored.spec)
        cursor = await self._context.read_local(events.latest_cursor)
        self._stopped = None
        self._compare_at = 0.0

        async with guarded_client(self._context.config, spec) as http:
            session = RegistrySession(http, spec, {MIRROR_HEADER: "1", **REPLICATION_HEADERS})
            target = MirrorTarget(self._context, spec, session)
            copying = [
                self._copy_queued(target, self._changed, self._unchecked, self._retries)
                for _ in range(CONCURRENT_IMAGES - 1)
            ]
            # One task prefers retries, so that neither they nor a long comparison can hold up the other.
            copying.append(self._copy_queued(target, self._changed, self._retries, self._unchecked))
            await run_all([self._follow_events(cursor), self._queue_retries(), self._compare_repeatedly(), *copying])

    async def _follow_events(self, cursor: int) -> None:
        async for batch in self._context.events(cursor=cursor, limit=EVENT_BATCH_SIZE):
            await self._until(lambda: len(self._changed) < MAX_QUEUED)
            if batch.missed:
                self._compare_at = 0.0
            changed = await self._context.read_local(partial(changed_tags, self._spec, batch.events))
            self._changed |= dict.fromkeys(changed)
            renamed = [event.repository for event in batch.events if event.type == events.EventType.REPOSITORY_RENAMED]
            self._renamed.update(filter(self._spec.selects_repository, renamed))
            self._notify()

    async def _queue_retries(self) -> None:
        """Queue the images whose retry is due. Each round also starts a comparison that has become due."""
        while True:
            now = clock.monotonic()
            next_round_at = now + MIN_RETRY_SECONDS  # No new problem is due earlier.
            for tag, problem in (self._failed | self._skipped).items():
                if problem.retry_at > now:
                    next_round_at = min(next_round_at, problem.retry_at)
                elif tag not in self._running:
                    self._retries[tag] = None

            self._notify()
            await asyncio.sleep(max(next_round_at - now, MIN_RETRY_SECONDS / 4))

    async def _compare_repeatedly(self) -> None:
        while True:
            await self._until(lambda: bool(self._renamed) or clock.monotonic() >= self._compare_at)
            if clock.monotonic() < self._compare_at:
                self._is_listing = True
                await self._queue_tags(RepositoryName(self._renamed.pop()))
                self._is_listing = False
                continue

            self._compare_at = clock.monotonic() + COMPARE_SECONDS
            self._is_listing = True

            all_counts = await self._context.read_local(queries.tag_counts)
            counts = await asyncio.to_thread(_selected, self._spec, all_counts)
            self._unlisted = sum(counts.values())
            for repository in counts:
                await self._queue_tags(repository)

            self._is_listing = False
            self._unlisted = 0

    async def _queue_tags(self, repository: RepositoryName) -> None:
        after = ""
        while names := await self._context.read_local(partial(tag_page, self._spec, repository, after, PAGE_SIZE)):
            self._unchecked |= dict.fromkeys(MirroredTag(repository, Tag(name)) for name in names)
            self._unlisted = max(0, self._unlisted - len(names))
            after = names[-1]

            self._notify()
            await self._until(lambda: len(self._unchecked) <= PAGE_SIZE)

    async def _copy_queued(self, target: MirrorTarget, *queues: dict[MirroredTag, None]) -> None:
        while True:
            tag = next(filter(None, map(self._next_in, queues)), None)
            if tag is None:
                await self._queues_changed.wait()
                continue
            if pause_seconds := self._remaining_pause_seconds():
                await asyncio.sleep(pause_seconds)
                continue

            for queue in queues:
                queue.pop(tag, None)
            self._running.add(tag)
            self._turns.record(_project_of_tag(tag))
            self._notify()
            try:
                await self._copy(target, tag)
            finally:
                self._running.remove(tag)

    def _next_in(self, queue: dict[MirroredTag, None]) -> MirroredTag | None:
        """Return the oldest tag of the project that has the fewest running copies, and has waited the longest."""
        busy = Counter(map(_project_of_tag, self._running))
        oldest = {_project_of_tag(tag): tag for tag in reversed(queue) if tag not in self._running}
        project = min(oldest, key=lambda project: (busy[project], self._turns.last_turn(project)), default=None)
        return None if project is None else oldest[project]

    def _notify(self) -> None:
        """Wake the tasks that are waiting for work or for room in a queue."""
        self._queues_changed.set()
        self._queues_changed.clear()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._queues_changed.wait()

    async def _copy(self, target: MirrorTarget, tag: MirroredTag) -> None:
        try:
            await target.reconcile(tag)
        except (ImageSkipped, ImageRefused, RegionDenied, TooLarge) as error:
            problem = _next_problem(str(error), self._skipped.get(tag))
            is_pending = isinstance(error, ImageSkipped | ImageRefused) and error.is_pending
            if not is_pending:
                problem = problem._replace(retry_at=math.inf)
            is_recorded = self._record(self._skipped, tag, problem)
            if is_pending and not is_recorded:
                self._compare_soon()
        except Exception as cause:
            failure = CopyError("target", cause) if isinstance(cause, RemoteError) else cause
            problem = self._note_failure(str(tag), failure, self._failed.get(tag))
            is_recorded = self._record(self._failed, tag, problem)
            if not is_recorded:
                self._compare_soon()
            if isinstance(failure, CopyError) and failure.side == "target":
                await self._wait_for_target(target, failure)
        else:
            self._failed.pop(tag, None)
            self._skipped.pop(tag, None)

    async def _wait_for_target(self, target: MirrorTarget, failure: CopyError) -> None:
        """Return at once if the failure is about one image. Otherwise wait, so that the other images stay queued."""
        failed_pings = 0
        while failure.is_transient or failure.status == 401:
            if failure.asks_for_pause:
                pause_seconds = failure.retry_seconds or MIN_RETRY_SECONDS
                self._resume_at = max(self._resume_at, clock.monotonic() + pause_seconds)
            delay_seconds = backoff_seconds(failed_pings, MIN_RETRY_SECONDS, MAX_PING_SECONDS)
            await asyncio.sleep(max(delay_seconds, self._remaining_pause_seconds()))

            try:
                await target.ping()
            except RemoteError as error:
                failure = CopyError("target", error)
                failed_pings += 1
            else:
                return

    def _remaining_pause_seconds(self) -> float:
        return max(self._resume_at - clock.monotonic(), 0)

    def _compare_soon(self) -> None:
        """Schedule a full comparison, which finds the images whose problems there was no room to record."""
        self._compare_at = min(self._compare_at, clock.monotonic() + MAX_RETRY_SECONDS)

    def _record(self, problems: dict[MirroredTag, _Problem], tag: MirroredTag, problem: _Problem) -> bool:
        """Replace an image's problem, and return whether there was room for it."""
        self._failed.pop(tag, None)
        self._skipped.pop(tag, None)
        if len(problems) < MAX_PROBLEMS:
            problems[tag] = problem
        return tag in problems

    def _note_failure(self, image: str, error: Exception, previous: _Problem | None) -> _Problem:
        is_expected = isinstance(error, CopyError | ConsensusError | RegistryError | OSError)
        reason = str(error) if is_expected else repr(error)
        self._last_error = reason
        if previous is None or previous.reason != reason:
            fields = {"mirror": self._stored.name, "image": image, "reason": reason}
            log.warning("mirror_failed", extra=fields, exc_info=None if is_expected else error)
        return _next_problem(reason, previous)


def _project_of_tag(tag: MirroredTag) -> str:
    return project_of(tag.repository.value)


def _next_problem(reason: str, previous: _Problem | None) -> _Problem:
    """Return a problem whose retry is delayed in proportion to its age."""
    since_ms = previous.since_ms if previous else clock.cluster_ms()
    age_seconds = max(0, clock.cluster_ms() - since_ms) / 1000
    delay = min(MIN_RETRY_SECONDS + age_seconds / 4, MAX_RETRY_SECONDS)
    return _Problem(reason[:500], since_ms, clock.monotonic() + delay)


def _selected(spec: Mirror, tag_counts: dict[str, int]) -> dict[RepositoryName, int]:
    return {RepositoryName(name): count for name, count in tag_counts.items() if spec.selects_repository(name)}


def _listed(problems: dict[MirroredTag, _Problem]) -> tuple[MirrorProblem, ...]:
    newest = islice(reversed(problems.items()), MAX_LISTED)
    return tuple(MirrorProblem(image=str(tag), reason=problem.reason) for tag, problem in newest)
