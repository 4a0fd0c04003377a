"""Tracks how well a region meets the deadlines of the replication policy's rules.

This module does no I/O. Times are in milliseconds.

The unit is an image. It is on time for a rule if all its blobs are present within the rule's deadline after the push,
and late otherwise. An SLO is the share of images that must be on time. The burn rate is how fast the error budget is
used: at 1 the SLO is just met, and at 10 a month's budget is used up in three days.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass

from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from replication.reports import SloReport, SloWindowReport

BUCKET_MS = 300_000
HOUR_BUCKETS = 12
DAY_BUCKETS = 288
MAX_PENDING_IMAGES = 8192  # Beyond this number of pending images, the oldest are counted as late.


@dataclass(slots=True)
class _PendingImage:
    """An image with missing blobs, and the deadlines of the rules under which it is not late yet."""

    missing: set[Digest]
    deadlines: dict[str, int]


@dataclass(slots=True)
class _Bucket:
    number: int
    images: int = 0
    late: int = 0


class _RuleHistory:
    """One rule's counts of on-time and late images, bucketed by the time at which the result was known."""

    def __init__(self) -> None:
        self._buckets: deque[_Bucket] = deque(maxlen=DAY_BUCKETS)

    def add(self, now_ms: int, *, late: bool) -> None:
        number = now_ms // BUCKET_MS
        if not self._buckets or self._buckets[-1].number != number:
            self._buckets.append(_Bucket(number))
        self._buckets[-1].images += 1
        if late:
            self._buckets[-1].late += 1

    def window(self, now_ms: int, buckets: int, slo: float | None) -> SloWindowReport:
        """Return the report for the last `buckets` buckets, including the current partial one."""
        last = now_ms // BUCKET_MS
        counted = [bucket for bucket in self._buckets if last - buckets < bucket.number <= last]
        images = sum(bucket.images for bucket in counted)
        late = sum(bucket.late for bucket in counted)
        burn_rate = round(late / images / (1 - slo), 3) if slo and images else None
        return SloWindowReport(images=images, late=late, burn_rate=burn_rate)


class SloTracker:
    """Tracks the deadlines of a policy in one region. Rules without a deadline are ignored."""

    def __init__(self, policy: ReplicationPolicy, region: str) -> None:
        self._region = region
        self._rules: dict[str, ReplicationRule] = {}
        self._histories: dict[str, _RuleHistory] = {}
        self._pending: OrderedDict[int, _PendingImage] = OrderedDict()
        self._images_by_blob: defaultdict[Digest, set[int]] = defaultdict(set)
        self._last_id = 0
        # Total images, by rule name and whether they were late.
        self.totals: defaultdict[tuple[str, bool], int] = defaultdict(int)
        self.set_policy(policy)

    def set_policy(self, policy: ReplicationPolicy) -> None:
        """Switch to a new policy. Unchanged rules keep their history and their pending images."""
        rules = {rule.name: rule for rule in policy.rules if rule.deadline_seconds and self._region in rule.regions}
        unchanged = {name for name, rule in rules.items() if self._rules.get(name) == rule}
        self._rules = rules
        self._histories = {name: self._histories[name] if name in unchanged else _RuleHistory() for name in rules}

        for image_id, image in [*self._pending.items()]:
            image.deadlines = {name: due_ms for name, due_ms in image.deadlines.items() if name in unchanged}
            if not image.deadlines:
                self._drop(image_id)

    def record_push(self, rules: Iterable[str], missing: Iterable[Digest], pushed_ms: int, now_ms: int) -> None:
        """Start tracking an image that the named rules require in this region."""
        deadlines = {
            name: pushed_ms + 1000 * (self._rules[name].deadline_seconds or 0) for name in rules if name in self._rules
        }
        image = _PendingImage({*missing}, deadlines)
        if not deadlines:
            return
        if not image.missing:
            for name in deadlines:
                self._record_result(name, now_ms, late=False)
            return

        self._last_id += 1
        self._pending[self._last_id] = image
        for digest in image.missing:
            self._images_by_blob[digest].add(self._last_id)

        if len(self._pending) > MAX_PENDING_IMAGES:
            oldest = next(iter(self._pending))
            for name in self._pending[oldest].deadlines:
                self._record_result(name, now_ms, late=True)
            self._drop(oldest)

    def record_stored(self, digest: Digest, now_ms: int) -> None:
        """Record that a blob is now present."""
        for image_id in self._images_by_blob.pop(digest, ()):
            image = self._pending[image_id]
            image.missing.discard(digest)
            if not image.missing:
                for name, due_ms in image.deadlines.items():
                    self._record_result(name, now_ms, late=due_ms < now_ms)
                del self._pending[image_id]

    def check_deadlines(self, now_ms: int) -> None:
        """Count the images that are still incomplete after a deadline as late. Call this about once a second."""
        for image_id, image in [*self._pending.items()]:
            overdue = [name for name, due_ms in image.deadlines.items() if due_ms < now_ms]
            for name in overdue:
                del image.deadlines[name]
                self._record_result(name, now_ms, late=True)
            if not image.deadlines:
                self._drop(image_id)

    def report(self, now_ms: int) -> tuple[SloReport, ...]:
        """Return a report for each rule that has a deadline."""
        return tuple(
            SloReport(
                rule=name,
                deadline_seconds=rule.deadline_seconds or 0,
                slo=rule.slo,
                hour=self._histories[name].window(now_ms, HOUR_BUCKETS, rule.slo),
                day=self._histories[name].window(now_ms, DAY_BUCKETS, rule.slo),
            )
            for name, rule in self._rules.items()
        )

    def _record_result(self, name: str, now_ms: int, *, late: bool) -> None:
        self._histories[name].add(now_ms, late=late)
        self.totals[name, late] += 1

    def _drop(self, image_id: int) -> None:
        for digest in self._pending.pop(image_id).missing:
            self._images_by_blob[digest].discard(image_id)
            if not self._images_by_blob[digest]:
                del self._images_by_blob[digest]
