"""Waiting for changes to the replicated state and the leadership (decision 56).

Each process has one `StateWatch`. When the metadata server reports progress, the watch reads the version of every topic
that a task is waiting for, in one transaction, and wakes the tasks whose topics have changed. It compares versions and
does not deliver changes, so a snapshot or a restart of the server cannot make it miss one. While
its tasks wait only for resources and the leadership, the server does not wake the process for other writes.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from pathlib import Path
from typing import Protocol

from consensus.db import files
from consensus.errors import ConsensusError
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.state.read.events import latest_cursor
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock, tracing
from node.metadata.background_reads import LocalReader
from node.metadata.progress import LeaderStatus, Progress, ProgressSource

FALLBACK_SECONDS = 30.0  # No wait is longer. This limits the effect of a missing topic or a jump of the clock.
BACKGROUND_INTERVAL_SECONDS = 0.2
BUSY_INTERVAL_SECONDS = 3.0
REQUEST_INTERVAL_SECONDS = 0.05  # For a process in which clients wait.
MAX_KEPT_VERSIONS = 1024


class _Kind(Protocol):
    @property
    def name(self) -> str: ...


class _ServerTopic(Enum):
    LEADERSHIP = "leadership"


Topic = _Kind | str | Callable[[ReadTxn], object] | _ServerTopic
"""Something to wait for: a resource kind, the name of a kind, one of the constants below, or a version query.

A version query runs on the event loop after writes, so it may read only a few rows. Its result should never return to
an earlier value, because a change that is undone between two comparisons wakes nobody.
"""

LEADERSHIP: Topic = _ServerTopic.LEADERSHIP
MEMBERSHIP: Topic = MEMBERSHIP_KIND
EVENTS: Topic = latest_cursor
ANY_WRITE: Topic = lambda txn: txn.applied  # noqa: E731
CLUSTER_VERSION: Topic = lambda txn: txn.cluster_version  # noqa: E731


def writes_while(has_work: Callable[[ReadTxn], object]) -> Topic:
    """Return a topic that changes with every write while a cheap query is true, such as while a queue has entries."""
    return lambda txn: txn.applied if has_work(txn) else 0


class StateWatch:
    """One process's watch on the state in `state_dir`, which need not exist yet. Use it from one event loop.

    Changes wake no task twice within `interval_seconds`, but the first change after a pause is reported at once.
    While no task is waiting, the watch makes no calls and no queries, and `leadership` is not updated.
    """

    def __init__(
        self,
        source: ProgressSource,
        state_dir: Path,
        interval_seconds: float = BACKGROUND_INTERVAL_SECONDS,
        *,
        is_busy: Callable[[], bool] = lambda: False,
    ) -> None:
        self.leadership = LeaderStatus()
        self.calm_interval_seconds = interval_seconds
        self.is_busy = is_busy
        self._source = source
        self._state_dir = state_dir
        self._leadership_changes = 0
        self._reader: StateReader | None = None
        self._waiting: set[Subscription] = set()
        self._follower: asyncio.Task[None] | None = None
        self._seen: Progress | None = None
        self._resources_only = False  # That of the follower's current call.
        self._state_version: object = None
        self._versions: dict[Topic, object] = {}  # Those that have been read at that version of the state.

    def subscribe(self, *topics: Topic) -> Subscription:
        """Return a subscription to the changes from now on. Subscribe before reading the state, not after.

        Raises:
            StateRejected, sqlite.Error: the state cannot be read.
        """
        return Subscription(self, topics)

    async def until[T](self, read_local: LocalReader, query: Callable[[ReadTxn], T | None], *topics: Topic) -> T:
        """Return the first result of `read(query)` that is true. Limit the wait with `asyncio.timeout`.

        The query runs again after each change to `topics`, or after any write if there are none. Its errors propagate.
        """
        if result := await read_local(query):
            return result

        changes = self.subscribe(*(topics or [ANY_WRITE]))
        while not (result := await read_local(query)):
            await changes.wait()
        return result

    async def until_state_exists(self) -> None:
        """Wait until the metadata server has created the state, which it does when it first starts."""
        if files.current(self._state_dir):
            return

        changes = self.subscribe(LEADERSHIP, ANY_WRITE)
        while files.current(self._state_dir) is None:
            await changes.wait()

    async def until_caught_up(self) -> None:
        """Wait until the metadata server reports that it has applied every acknowledged write."""
        changes = self.subscribe(LEADERSHIP)
        while not self.leadership.caught_up:
            await changes.wait()

    def wake_all(self) -> None:
        """End all current waits, for example because the process is stopping."""
        for subscription in self._waiting:
            subscription.wake()

    async def aclose(self) -> None:
        """Stop following the metadata server, and close the database."""
        if self._follower:
            self._follower.cancel()
            await asyncio.wait([self._follower])
        self._close_reader()

    @property
    def interval_seconds(self) -> float:
        """The shortest time between two wake-ups. On a busy node it is longer, so that jobs work in larger batches."""
        return BUSY_INTERVAL_SECONDS if self.is_busy() else self.calm_interval_seconds

    def versions(self, topics: Collection[Topic]) -> dict[Topic, object]:
        """Return the current version of each topic. Those in the state are None until the state exists."""
        versions: dict[Topic, object] = dict.fromkeys(topics)
        if LEADERSHIP in versions:
            versions[LEADERSHIP] = self._leadership_changes

        state_topics = [topic for topic in versions if topic is not LEADERSHIP]
        if state_topics and (reader := self._open_reader()):
            versions |= self._read_versions(reader, state_topics)
        return versions

    def _read_versions(self, reader: StateReader, topics: Collection[Topic]) -> dict[Topic, object]:
        """Read each topic once after a write, however many tasks compare it."""
        state_version = reader.version()  # Read this first, so that a commit during the queries is detected next time.
        if state_version != self._state_version or len(self._versions) > MAX_KEPT_VERSIONS:
            self._state_version = state_version
            self._versions.clear()

        if unread := [topic for topic in topics if topic not in self._versions]:
            with reader.snapshot() as txn:
                for topic in unread:
                    self._versions[topic] = _read_version(txn, topic)
        return {topic: self._versions[topic] for topic in topics}

    @contextmanager
    def waking(self, subscription: Subscription) -> Iterator[None]:
        """Wake `subscription` if its topics have changed already, or if they change during the block."""
        self._wake_changed([subscription])
        self._waiting.add(subscription)
        if self._follower and self._resources_only and subscription.has_queries:
            self._follower.cancel()
            self._follower = None
            self._resources_only = False
        if self._follower is None or self._follower.done():
            self._follower = asyncio.create_task(self._follow_server(), name="state-watch")
        try:
            yield
        finally:
            self._waiting.discard(subscription)

    async def _follow_server(self) -> None:
        while self._waiting:
            self._resources_only = not any(subscription.has_queries for subscription in self._waiting)
            try:
                progress = await self._source.next_progress(self._seen, resources_only=self._resources_only)
            except ConsensusError:
                progress = None
            self._resources_only = False

            # A server that fails may have applied entries that it did not report.
            if progress is None or progress != self._seen:
                self._seen = progress
                self._set_leadership(progress.leadership if progress else LeaderStatus())
                self._wake_changed(self._waiting)
                await asyncio.sleep(self.interval_seconds)

        self._seen = None
        self._close_reader()  # An unused reader would keep a replaced database on the disk.

    def _set_leadership(self, leadership: LeaderStatus) -> None:
        if leadership != self.leadership:
            self.leadership = leadership
            self._leadership_changes += 1

    def _wake_changed(self, subscriptions: Collection[Subscription]) -> None:
        topics = {topic for subscription in subscriptions for topic in subscription.seen}
        try:
            versions = self.versions(topics)
        except Exception:  # Each task then repeats its own queries, so the error is raised where it can be handled.
            versions = {}

        for subscription in subscriptions:
            if not subscription.seen.items() <= versions.items():
                subscription.has_changed.set()

    def _open_reader(self) -> StateReader | None:
        if self._reader is None and files.current(self._state_dir):
            self._reader = StateReader(self._state_dir)
        return self._reader

    def _close_reader(self) -> None:
        if self._reader:
            self._reader.close()
            self._reader = None
            self._versions.clear()


class Subscription:
    """The versions of some topics that one task has seen. It holds no resources, and need not be closed.

    `async for _ in subscription` runs its body at once, and again after each `wait`.
    """

    def __init__(self, watch: StateWatch, topics: Collection[Topic]) -> None:
        self.seen = watch.versions(topics)
        self.has_queries = any(map(callable, topics))
        self.has_changed = asyncio.Event()
        self._watch = watch
        self._woken = asyncio.Event()
        self._returned_at = -math.inf

    async def __aiter__(self) -> AsyncIterator[None]:
        while True:
            yield
            await self.wait()

    async def wait(self, seconds: float = math.inf) -> None:
        """Wait until a topic has changed since the previous wait, but at most `seconds` and FALLBACK_SECONDS.

        The caller must check its condition again, because a return does not prove that anything has changed.

        Raises:
            StateRejected, sqlite.Error: the state cannot be read.
        """
        with tracing.between_rounds(), self._watch.waking(self), suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, FALLBACK_SECONDS)):
                await self.has_changed.wait()
                pause_seconds = self._returned_at + self._watch.interval_seconds - clock.monotonic()
                async with asyncio.timeout(max(0.0, pause_seconds)):
                    await self._woken.wait()

        self.has_changed.clear()
        self._woken.clear()
        self._returned_at = clock.monotonic()
        self.seen = self._watch.versions(self.seen)

    def wake(self) -> None:
        """End the current or the next wait at once, for a reason outside the replicated state."""
        self.has_changed.set()
        self._woken.set()


def _read_version(txn: ReadTxn, topic: Topic) -> object:
    if callable(topic):
        return topic(txn)
    return txn.kind_mod_index(topic if isinstance(topic, str) else topic.name)
