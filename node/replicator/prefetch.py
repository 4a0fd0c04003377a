"""Plans fetches of the images that this region will probably pull soon, based on its past pulls.

Prefetches have a lower priority than every policy rule. The pull model is saved to a file, so it survives a restart,
and pushes during the downtime are read from the metadata. Pulls in the last few minutes before a crash are lost.
"""

import asyncio
import logging
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import ReplicationPolicy
from consensus.model.projects import project_of
from consensus.state.read.view import ReadTxn
from consensus.system import atomic_file, clock
from consensus.system.turns import in_turns
from node.metadata.background_reads import LocalReader
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.placement.backlog import PlannedFetch
from replication.placement.pull_model import PullModel, ScheduledPrefetch
from replication.placement.rules import allows_prefetch, prefetch_rule
from replication.placement.scan import MAX_BLOBS
from replication.placement.tag_events import read_tag_events
from replication.reports import MAX_PULL_STATS, PullStatsReport

PREFETCH_PRIORITY = -1000  # Lower than the priority of any rule.
BATCH_SIZE = 32  # Images per planning step.
MAX_BLOBS_PER_STEP = 1000  # Per image. Later steps plan the rest, so that a huge image does not fill the backlog.
SAVE_INTERVAL_SECONDS = 300.0  # The time between two saves of the pull model.
MAX_DOWNTIME_MS = 600_000  # After a downtime up to this long, the pushes that happened during it are still processed.

log = logging.getLogger(__name__)


class _SavedState(msgspec.Struct, array_like=True):
    """The saved file. Its model covers the pushes up to the log index `index`, the last one at `read_at_ms`."""

    index: int
    read_at_ms: int
    model: bytes


class Prefetcher:
    """The prefetch planner of one region, whose pull model is saved in `file`."""

    def __init__(self, region: str, file: Path, blobs: NodeStore) -> None:
        """Load the saved model. This blocks while it reads the file."""
        self._region = region
        self._file = file
        self._blobs = blobs
        self._model = PullModel()
        self._index: int | None = None  # None means that reading starts at the current log index.
        self._read_at_ms = 0
        self._saved_at = clock.monotonic()
        self._useful = self._wasted = 0  # The counts already added to the metric.
        self._load()
        self._enabled = self._index is not None

    def record_reads(self, blobs: Iterable[tuple[str, Digest]]) -> None:
        """Record recent client reads, given as pairs of repository and digest."""
        if self._enabled:
            now_ms = clock.wall_ms()
            for repository, digest in blobs:
                self._model.record_read(repository, digest, now_ms)

    def pull_stats(self, repository: str) -> list[PullStatsReport]:
        """Return the pull statistics of the repository, for at most MAX_PULL_STATS tag patterns."""
        reports = []
        for pattern in self._model.patterns_of(repository)[:MAX_PULL_STATS]:
            prediction = self._model.prediction(pattern)
            reports.append(
                PullStatsReport(
                    tags=pattern.tags,
                    platform=pattern.platform,
                    pushes=prediction.pushes,
                    pulled=prediction.pulled,
                    median_delay_seconds=_seconds(prediction.median_delay_ms),
                    wait_seconds=_seconds(prediction.wait_ms),
                )
            )
        return reports

    async def plan(self, read_local: LocalReader, policy: ReplicationPolicy, applied: int) -> list[PlannedFetch]:
        """Return fetches for the missing blobs of the images that are due for prefetching.

        Each call returns them again until they are present. `applied` is the log index at which `policy` was read.
        """
        started_ms = clock.wall_ms()
        self._enabled = bool(policy.prefetch)
        if not self._enabled or self._index is None:
            self._index = applied
            self._read_at_ms = started_ms
            return []

        self._index, events = await read_local(partial(read_tag_events, after=self._index, since_ms=self._read_at_ms))
        self._read_at_ms = started_ms
        for event in events:
            if allows_prefetch(policy, event.pattern.repository, self._region):
                self._model.record_push(*event)

        newest_first = reversed(self._model.due(clock.wall_ms()))
        due = in_turns(newest_first, lambda scheduled: project_of(scheduled.pattern.repository))[:BATCH_SIZE]
        missing = await read_local(lambda txn: [self._missing_blobs(entry, txn) for entry in due]) if due else []
        for scheduled, blobs in zip(due, missing, strict=True):
            if blobs:
                self._model.mark_started(scheduled)
            else:
                self._model.mark_done(scheduled)

        self._update_metrics()
        if clock.monotonic() - self._saved_at >= SAVE_INTERVAL_SECONDS:
            await self.save()
        return [fetch for blobs in missing for fetch in blobs]

    async def save(self) -> None:
        """Save the pull model. A failure is logged, and at worst loses what the model has learnt."""
        self._saved_at = clock.monotonic()
        if self._index is None or not self._enabled:
            return
        content = msgspec.msgpack.encode(_SavedState(self._index, self._read_at_ms, self._model.encode()))
        try:
            await asyncio.to_thread(atomic_file.put, self._file, content)
        except OSError as error:
            log.warning("pull_model_save_failed", extra={"reason": str(error)})

    def _load(self) -> None:
        """Load the saved model. Skip the pushes of a long downtime, which no client could pull here."""
        try:
            saved = msgspec.msgpack.decode(self._file.read_bytes(), type=_SavedState)
            self._model = PullModel.decode(saved.model)
        except FileNotFoundError:
            return
        except (*DECODE_ERRORS, ValueError, OSError) as error:
            log.warning("pull_model_reset", extra={"reason": str(error)})
            return
        if 0 <= clock.wall_ms() - saved.read_at_ms <= MAX_DOWNTIME_MS:
            self._index = saved.index
            self._read_at_ms = saved.read_at_ms

    def _missing_blobs(self, scheduled: ScheduledPrefetch, txn: ReadTxn) -> list[PlannedFetch]:
        policy = txn.policy().policy  # It may have changed since the push.
        repository = scheduled.pattern.repository
        rule = prefetch_rule(policy, repository, self._region)
        if rule is None or not allows_prefetch(policy, repository, self._region):
            return []

        blobs = txn.image_blobs(RepositoryName(repository), Digest.parse(scheduled.digest), MAX_BLOBS).blobs
        fetches = []
        for digest, size_bytes in blobs:
            if self._blobs.contains(digest):
                continue
            if metadata := txn.blob_metadata(digest):
                fetches.append(
                    PlannedFetch(
                        digest, size_bytes, PREFETCH_PRIORITY, metadata.pushed_ms, repository=repository, rule=rule.name
                    )
                )
            if len(fetches) == MAX_BLOBS_PER_STEP:
                break
        return fetches

    def _update_metrics(self) -> None:
        images = metrics.PREFETCH_IMAGES
        images.labels("pulled").inc(self._model.useful - self._useful)
        images.labels("wasted").inc(self._model.wasted - self._wasted)
        self._useful = self._model.useful
        self._wasted = self._model.wasted


def _seconds(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
