"""Learns which images a region pulls, in order to predict which new images are worth prefetching.

This module does no I/O. Each region learns from its own pulls only.

Images share a tag pattern if their tags differ only in numbers and commit hashes, like v1.4.0 and v1.5.0. This
separates releases, which a region may pull, from branch builds, which it may not. For the last HISTORY_LENGTH pushes of
each pattern, the model records the delay until the first pull, if any, and the delay until the next push.

Replaying that history shows whether prefetching would have helped, and how long to wait before starting. For example,
if only the last build of each day is pulled, at night, then waiting skips the builds that are replaced earlier.
"""

import re
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from statistics import median_low
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.names import Digest
from consensus.model.projects import project_of

HISTORY_LENGTH = 10  # Pushes per tag pattern.
MAX_PATTERNS = 4096
_EVICTION_CANDIDATES = 64  # The number of patterns examined when one has to be evicted.
_NUMBERS = re.compile("[0-9a-f]{7,}|[0-9]+")


class TagPattern(NamedTuple):
    """A group of images with the same purpose. In `tags`, # stands for each number or commit hash."""

    repository: str
    tags: str
    platform: str = ""


class PushRecord(msgspec.Struct, array_like=True):
    """An image that was pushed at `at_ms`.

    `image` and `config` are digest prefixes of the image and its config blob, which is read only when the image is
    pulled. `pulled_after_ms` is the delay until the first pull in this region, and `replaced_after_ms` is the delay
    until the next push with the same tag pattern. Each is None until that happens. `prefetched` is true if the image
    was fetched before any client requested it.
    """

    image: str
    config: str
    at_ms: int
    pulled_after_ms: int | None = None
    replaced_after_ms: int | None = None
    prefetched: bool = False


class ScheduledPrefetch(msgspec.Struct, frozen=True, array_like=True):
    """An image to prefetch from `due_ms` onwards, as long as it is the newest of its tag pattern."""

    pattern: TagPattern
    digest: str
    due_ms: int


@dataclass(frozen=True, slots=True)
class PullPrediction:
    """The prediction for the next image of a tag pattern.

    Of the last `pushes` images, `pulled` were pulled, with a median delay of `median_delay_ms`. The next image should
    be prefetched after `wait_ms`, or not at all if that is None.
    """

    pushes: int
    pulled: int
    median_delay_ms: int | None
    wait_ms: int | None


def tag_pattern_of(repository: str, tag: str, platform: str = "") -> TagPattern:
    """Return the tag pattern of an image with this tag."""
    return TagPattern(repository, _NUMBERS.sub("#", tag), platform)


def predict(history: Sequence[PushRecord]) -> PullPrediction:
    """Make a prediction from pushes that have been replaced. Of equally good waits, choose the shortest."""
    delays = [push.pulled_after_ms for push in history if push.pulled_after_ms is not None]
    waits = sorted({0, *(push.replaced_after_ms for push in history if push.replaced_after_ms is not None)})
    best = max(waits, key=lambda wait: _net_benefit(history, wait))
    return PullPrediction(
        pushes=len(history),
        pulled=len(delays),
        median_delay_ms=median_low(delays) if delays else None,
        wait_ms=best if _net_benefit(history, best) > 0 else None,
    )


def _net_benefit(history: Iterable[PushRecord], wait: int) -> int:
    """Return the number of useful prefetches minus wasted ones, had each started `wait` ms after its push.

    A prefetch is useful if it precedes the first pull. Images that were replaced during the wait are not prefetched.
    """
    prefetched = [push for push in history if push.replaced_after_ms is None or push.replaced_after_ms > wait]
    wasted = sum(push.pulled_after_ms is None for push in prefetched)
    useful = sum(push.pulled_after_ms is not None and push.pulled_after_ms > wait for push in prefetched)
    return useful - wasted


class PullModel:
    """The pull history of one region. All times are milliseconds on the log's clock."""

    def __init__(self) -> None:
        # The pattern that was pushed or pulled most recently is last.
        self._history: OrderedDict[TagPattern, deque[PushRecord]] = OrderedDict()
        self._pushes_by_config: dict[tuple[str, str], list[tuple[TagPattern, PushRecord]]] = {}
        self._scheduled: dict[TagPattern, ScheduledPrefetch] = {}
        self._pattern_counts = Counter[str]()  # By project.
        self.useful = 0  # Prefetched images that were pulled.
        self.wasted = 0  # Prefetched images that were replaced without a pull.

    def __len__(self) -> int:
        return len(self._history)

    def record_push(self, pattern: TagPattern, digest: Digest, config: Digest, at_ms: int) -> None:
        """Record the push of an image, which replaces the previous image of its tag pattern."""
        if pattern not in self._history:
            self._pattern_counts[project_of(pattern.repository)] += 1
        pushes = self._history.setdefault(pattern, deque())
        image = _digest_prefix(digest)
        self._history.move_to_end(pattern)
        if pushes:
            previous = pushes[-1]
            if previous.image == image:
                return
            previous.replaced_after_ms = max(0, at_ms - previous.at_ms)
            if previous.prefetched and previous.pulled_after_ms is None:
                self.wasted += 1

        self._scheduled.pop(pattern, None)
        wait_ms = self.prediction(pattern).wait_ms
        if wait_ms is not None:
            self._scheduled[pattern] = ScheduledPrefetch(pattern, str(digest), at_ms + wait_ms)

        self._add_push(pattern, PushRecord(image, _digest_prefix(config), at_ms))
        if len(self._history) > MAX_PATTERNS:
            self._evict_pattern()

    def record_read(self, repository: str, blob: Digest, at_ms: int) -> None:
        """Record that a client in this region read a blob of the repository."""
        for pattern, push in self._pushes_by_config.get((repository, _digest_prefix(blob)), ()):
            self._history.move_to_end(pattern)
            if push.pulled_after_ms is None:
                push.pulled_after_ms = max(0, at_ms - push.at_ms)
                if push.prefetched and push.replaced_after_ms is None:
                    self.useful += 1
            if push is self._history[pattern][-1]:  # The pull itself now fetches any missing blobs.
                self._scheduled.pop(pattern, None)

    def due(self, now_ms: int) -> list[ScheduledPrefetch]:
        """Return the prefetches that are due, newest push last. Each is repeated until `mark_done` is called."""
        due_now = [scheduled for scheduled in self._scheduled.values() if scheduled.due_ms <= now_ms]
        return sorted(due_now, key=lambda scheduled: scheduled.due_ms)

    def mark_started(self, scheduled: ScheduledPrefetch) -> None:
        """Record that some of the image's blobs are missing and are being prefetched."""
        self._history[scheduled.pattern][-1].prefetched = True

    def mark_done(self, scheduled: ScheduledPrefetch) -> None:
        """Stop prefetching an image that is fully present, or that is not allowed in this region."""
        if self._scheduled.get(scheduled.pattern) == scheduled:
            del self._scheduled[scheduled.pattern]

    def prediction(self, pattern: TagPattern) -> PullPrediction:
        """Return the prediction for the next image of the tag pattern."""
        return predict([push for push in self._history.get(pattern, ()) if push.replaced_after_ms is not None])

    def patterns_of(self, repository: str) -> list[TagPattern]:
        """Return the known tag patterns of a repository."""
        return sorted(pattern for pattern in self._history if pattern.repository == repository)

    def encode(self) -> bytes:
        """Encode the whole model as MessagePack."""
        patterns = [(pattern, [*pushes]) for pattern, pushes in self._history.items()]
        return msgspec.msgpack.encode((patterns, [*self._scheduled.values()]))

    @classmethod
    def decode(cls, packed: bytes) -> PullModel:
        """Decode a result of `encode`. Raises ValueError."""
        try:
            patterns, scheduled = msgspec.msgpack.decode(packed, type=_ENCODED_TYPE)
        except DECODE_ERRORS as error:
            raise ValueError(f"invalid pull model: {error}") from error

        model = cls()
        for pattern, pushes in patterns[-MAX_PATTERNS:]:
            model._history[pattern] = deque()
            model._pattern_counts[project_of(pattern.repository)] += 1
            for push in pushes:
                model._add_push(pattern, push)
        model._scheduled = {entry.pattern: entry for entry in scheduled if model._history.get(entry.pattern)}
        return model

    def _add_push(self, pattern: TagPattern, push: PushRecord) -> None:
        pushes = self._history[pattern]
        pushes.append(push)
        self._pushes_by_config.setdefault((pattern.repository, push.config), []).append((pattern, push))
        if len(pushes) > HISTORY_LENGTH + 1:  # The newest push has not been replaced yet, so it does not count.
            self._unindex_push(pattern, pushes.popleft())

    def _unindex_push(self, pattern: TagPattern, push: PushRecord) -> None:
        key = pattern.repository, push.config
        remaining = [(its_pattern, other) for its_pattern, other in self._pushes_by_config[key] if other is not push]
        if remaining:
            self._pushes_by_config[key] = remaining
        else:
            del self._pushes_by_config[key]

    def _evict_pattern(self) -> None:
        """Evict one of the largest project's least recently used tag patterns, preferring one that was never pulled."""
        ((project, _),) = self._pattern_counts.most_common(1)
        self._pattern_counts -= Counter([project])
        of_project = (pattern for pattern in self._history if project_of(pattern.repository) == project)
        oldest = [*islice(of_project, _EVICTION_CANDIDATES)]
        never_pulled = (pattern for pattern in oldest if not self._was_pulled(pattern))
        pattern = next(never_pulled, oldest[0])

        for push in self._history.pop(pattern):
            self._unindex_push(pattern, push)
        self._scheduled.pop(pattern, None)

    def _was_pulled(self, pattern: TagPattern) -> bool:
        return any(push.pulled_after_ms is not None for push in self._history[pattern])


def _digest_prefix(digest: Digest) -> str:
    """Return a digest prefix that is long enough to be unique within a repository."""
    return digest.hex[:16]


_ENCODED_TYPE = tuple[list[tuple[TagPattern, list[PushRecord]]], list[ScheduledPrefetch]]
