"""Orders the blobs that a region needs but does not have yet. Does no I/O and reads no clock."""

import heapq
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Set
from dataclasses import dataclass, field
from itertools import accumulate

from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.system.backoff import backoff_seconds
from consensus.system.turns import in_turns
from replication.timing import TICK_SECONDS

MAX_BACKLOG_ENTRIES = 8192
BATCH_SIZE = 64  # The usual number of fetches planned at a time.
MAX_BATCH_SIZE = 512  # A batch grows up to this size if that many blobs were just skipped as unreachable, or are small.
RETRIES_PER_BATCH = 8  # The share of a batch for retries, while untried blobs are waiting too.
MAX_BACKOFF_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class PlannedFetch:
    """A blob that has to be fetched for a repository, because of the rule with the qualified name `rule`.

    `pushed_ms` is the time of the push, and `due_ms` is the deadline, if there is one. Both use the log's clock.
    The region did not need the blob before `needed_ms`, which is 0 if that is unknown.
    """

    digest: Digest
    size_bytes: int
    priority: int = 0
    pushed_ms: int = 0
    due_ms: int | None = None
    repository: str = ""
    needed_ms: int = 0
    rule: str = field(default="", compare=False)

    def is_late(self, now_ms: int) -> bool:
        """Return whether the deadline has passed, or there is no deadline."""
        return self.due_ms is None or self.due_ms < now_ms


def plan(
    fetches: Iterable[PlannedFetch],
    present: Container[Digest],
    now_ms: int,
    limit: int = BATCH_SIZE,
    *,
    in_flight: Collection[PlannedFetch] = (),
) -> list[PlannedFetch]:
    """Return up to `limit` fetches in the order in which to start them, one per blob that is not `present`.

    1. Higher priorities come first.
    2. Within a priority, fetches that can still meet their deadline come first, the earliest deadline first.
    3. The rest follow, newest first within each repository, so that a new push does not wait behind years of images.
       Projects get equal shares of bytes, including the bytes `in_flight`, and so do the repositories of a project.
       A large project or repository therefore does not delay the others.
    """
    missing = [fetch for fetch in merge_fetches(fetches) if fetch.digest not in present]
    bytes_before = _bytes_before([fetch for fetch in missing if fetch.is_late(now_ms)], in_flight)

    def sort_key(fetch: PlannedFetch) -> tuple[int, bool, int, int, str]:
        position = bytes_before.get(fetch.digest, fetch.due_ms or 0)
        return -fetch.priority, fetch.is_late(now_ms), position, -fetch.pushed_ms, fetch.digest.hex

    return heapq.nsmallest(limit, missing, key=sort_key)


def _bytes_before(fetches: Iterable[PlannedFetch], in_flight: Collection[PlannedFetch]) -> dict[Digest, int]:
    """Return, for each blob, the bytes of the same project and priority that come before it."""
    newest_first = sorted(fetches, key=lambda fetch: (-fetch.pushed_ms, fetch.digest.hex))
    in_repository = _offsets(newest_first, in_flight, lambda repository: repository)
    interleaved = sorted(newest_first, key=lambda fetch: in_repository[fetch.digest])
    return _offsets(interleaved, in_flight, project_of)


def _offsets(
    ordered: Iterable[PlannedFetch], in_flight: Iterable[PlannedFetch], group_of: Callable[[str], str]
) -> dict[Digest, int]:
    """Return, for each blob, the bytes of the same priority and group of repositories that come before it."""
    offsets: dict[Digest, int] = {}
    totals: Counter[tuple[int, str]] = Counter()
    for fetch in in_flight:
        totals[fetch.priority, group_of(fetch.repository)] += fetch.size_bytes
    for fetch in ordered:
        group = (fetch.priority, group_of(fetch.repository))
        offsets[fetch.digest] = totals[group]
        totals[group] += fetch.size_bytes
    return offsets


def merge_fetches(fetches: Iterable[PlannedFetch]) -> list[PlannedFetch]:
    """Merge the fetches into one per blob, keeping the highest priority and the earliest deadline."""
    merged: dict[Digest, PlannedFetch] = {}
    for fetch in fetches:
        known = merged.setdefault(fetch.digest, fetch)
        if known is fetch:
            continue
        deadlines = [due_ms for due_ms in (known.due_ms, fetch.due_ms) if due_ms is not None]
        newest = max(known, fetch, key=lambda candidate: (candidate.pushed_ms, candidate.repository))
        merged[fetch.digest] = PlannedFetch(
            fetch.digest,
            fetch.size_bytes,
            priority=max(known.priority, fetch.priority),
            pushed_ms=newest.pushed_ms,
            due_ms=min(deadlines, default=None),
            repository=newest.repository,
            needed_ms=min(known.needed_ms, fetch.needed_ms),
            rule=newest.rule,
        )
    return [*merged.values()]


@dataclass(frozen=True, slots=True)
class _Retry:
    failures: int = 0
    failed_at: float = 0.0

    @property
    def delay_seconds(self) -> float:
        return backoff_seconds(self.failures, TICK_SECONDS, MAX_BACKOFF_SECONDS)

    def is_due(self, now: float) -> bool:
        return now >= self.failed_at + self.delay_seconds


class Backlog:
    """A bounded set of planned fetches that have not succeeded yet. `now` must come from a monotonic clock.

    Failed fetches are retried, but they neither delay nor displace other fetches. A fetch that was skipped because all
    its sources were unreachable keeps its urgency.
    """

    def __init__(self, capacity: int = MAX_BACKLOG_ENTRIES) -> None:
        self._capacity = capacity
        self._fetches: dict[Digest, PlannedFetch] = {}
        self._retries: dict[Digest, _Retry] = {}  # For every blob whose fetch has failed.
        self._unreachable: set[Digest] = set()  # Blobs that were skipped because no source was reachable.
        # Shared by all skipped blobs, because a source that recovers has many of them.
        self._unreachable_retry = _Retry()
        self._in_flight: set[Digest] = set()
        self._added_at: dict[Digest, float] = {}
        # Whether untried or failed entries were dropped for lack of capacity.
        self._dropped_untried = self._dropped_failed = False
        self.fetched_bytes = 0  # A running total.

    def __len__(self) -> int:
        return len(self._fetches)

    @property
    def size_bytes(self) -> int:
        """The total size of the blobs in the backlog."""
        return sum(fetch.size_bytes for fetch in self._fetches.values())

    @property
    def free_capacity(self) -> int:
        """The number of entries that can be added without dropping any but failing ones."""
        return max(0, self._capacity - len(self._fetches) + len(self._failing))

    @property
    def backfill_capacity(self) -> int:
        """The free capacity for old images. Half of the total capacity is reserved for new pushes."""
        return max(0, self.free_capacity - self._capacity // 2)

    def age_seconds(self, now: float) -> float:
        """Return how long the oldest entry has been in the backlog."""
        return now - min(self._added_at.values(), default=now)

    @property
    def complete(self) -> bool:
        """Whether no entry has been dropped for lack of capacity."""
        return not (self._dropped_untried or self._dropped_failed)

    def add(self, fetches: Iterable[PlannedFetch], now: float) -> None:
        """Add fetches, merging them with existing entries for the same blobs.

        If the backlog overflows, failed entries are dropped first, followed by those of the lowest priority. Of those,
        the projects that have the most lose their oldest.
        """
        added = merge_fetches(fetches)
        known = [self._fetches[fetch.digest] for fetch in added if fetch.digest in self._fetches]
        self._fetches.update((fetch.digest, fetch) for fetch in merge_fetches((*known, *added)))
        for fetch in added:
            self._added_at.setdefault(fetch.digest, now)
        if len(self._fetches) > self._capacity:
            self._make_room(len(self._fetches) - self._capacity)

    def take_rescan_request(self) -> bool:
        """Return True once after an overflow, when there is room again. The caller must then add all required blobs."""
        has_room_for_untried = self._dropped_untried and self.backfill_capacity > 0
        has_room_for_failed = self._dropped_failed and len(self._fetches) <= self._capacity // 2
        is_due = has_room_for_untried or has_room_for_failed
        if is_due:
            self._dropped_untried = self._dropped_failed = False
        return is_due

    def _make_room(self, count: int) -> None:
        failing = self._failing

        def importance(fetch: PlannedFetch) -> tuple[bool, int]:
            return fetch.digest not in failing, fetch.priority

        waiting = (fetch for digest, fetch in self._fetches.items() if digest not in self._in_flight)
        newest_first = sorted(waiting, key=lambda fetch: (fetch.pushed_ms, fetch.digest.hex), reverse=True)
        least_urgent_first = reversed(in_turns(newest_first, lambda fetch: project_of(fetch.repository)))
        dropped = [fetch.digest for fetch in heapq.nsmallest(count, least_urgent_first, key=importance)]
        for digest in dropped:
            if digest in failing:
                self._dropped_failed = True
            else:
                self._dropped_untried = True
            self._remove(digest)

    @property
    def _failing(self) -> Set[Digest]:
        """The blobs that may be dropped first: failed ones, and those whose sources have long been unreachable."""
        is_prolonged = self._unreachable_retry.delay_seconds == MAX_BACKOFF_SECONDS
        return self._retries.keys() | self._unreachable if is_prolonged else self._retries.keys()

    def _remove(self, digest: Digest) -> None:
        del self._fetches[digest], self._added_at[digest]
        self._retries.pop(digest, None)
        self._unreachable.discard(digest)

    def retain(self, priority: int, fetches: Iterable[PlannedFetch]) -> None:
        """Drop the entries with at most the given `priority`, unless they are in `fetches` or in flight."""
        retained = {fetch.digest for fetch in fetches} | self._in_flight
        for digest, fetch in list(self._fetches.items()):
            if fetch.priority <= priority and digest not in retained:
                self._remove(digest)

    def next(self, now: float, now_ms: int, min_bytes: int = 0) -> list[PlannedFetch]:
        """Return the fetches to start now. They are in flight, and not returned again, until `on_finished`.

        A batch that has less than `min_bytes` grows up to MAX_BATCH_SIZE.
        """
        if self._unreachable_retry.is_due(now):
            failures = self._unreachable_retry.failures + 1 if self._unreachable else 0
            self._unreachable_retry = _Retry(failures, now)
            self._unreachable.clear()

        skipped = self._in_flight | self._unreachable
        waiting = [fetch for digest, fetch in self._fetches.items() if digest not in skipped]
        untried = [fetch for fetch in waiting if fetch.digest not in self._retries]
        failed = [fetch for fetch in waiting if fetch.digest in self._retries]
        retryable = [fetch for fetch in failed if self._retries[fetch.digest].is_due(now)]
        retries = plan(retryable, (), now_ms, max(RETRIES_PER_BATCH, BATCH_SIZE - len(untried)))

        in_flight = [self._fetches[digest] for digest in self._in_flight if digest in self._fetches]
        candidates = plan([*untried, *retries], (), now_ms, MAX_BATCH_SIZE, in_flight=in_flight)
        small_count = bisect_left(list(accumulate(fetch.size_bytes for fetch in candidates)), min_bytes)
        planned = candidates[: max(BATCH_SIZE, len(self._unreachable), small_count)]
        self._in_flight.update(fetch.digest for fetch in planned)
        return planned

    def requeue(self, digests: Iterable[Digest]) -> None:
        """Put back fetches that were never started, so that `next` can return them again."""
        self._in_flight.difference_update(digests)

    def on_finished(self, digest: Digest, *, stored: bool, now: float, tried: bool = True) -> None:
        """Record the result of a fetch. A failed fetch is retried with exponential backoff."""
        self._in_flight.discard(digest)
        if digest not in self._fetches:
            return

        if stored:
            self.fetched_bytes += self._fetches[digest].size_bytes
            self._remove(digest)
        elif tried:
            previous = self._retries.get(digest, _Retry())
            self._retries[digest] = _Retry(previous.failures + 1, now)
        else:
            self._unreachable.add(digest)
