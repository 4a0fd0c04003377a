"""Replays the trace with a placement strategy, and counts the WAN traffic and the pulls that wait."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from bench.pulls.parameters import PullPattern
from bench.pulls.trace import Trace, TraceEvent
from consensus.model.names import Digest
from replication.placement.pull_model import PullModel, tag_pattern_of

POLL_MS = 1000  # A replicator polls for new work once per second.


@dataclass(frozen=True, slots=True)
class ReplayTotals:
    """The totals for the repositories of one pull pattern, or for all. README.md defines the metrics."""

    moved_bytes: int = 0
    pulls: int = 0
    cold_pulls: int = 0
    waited_seconds: float = 0.0

    def __add__(self, other: ReplayTotals) -> ReplayTotals:
        return ReplayTotals(
            self.moved_bytes + other.moved_bytes,
            self.pulls + other.pulls,
            self.cold_pulls + other.cold_pulls,
            self.waited_seconds + other.waited_seconds,
        )


class SimulatedRegion:
    """A simulation of one region's blob store and inbound link. All times are in seconds.

    Blobs that clients are waiting for are transferred first, one at a time. Prefetches use the remaining bandwidth.
    """

    def __init__(self, trace: Trace) -> None:
        self._sizes = trace.sizes
        self._rate = trace.parameters.link_bytes_per_second
        self._complete_at: dict[int, float] = {}  # The time at which each blob is complete.
        self._prefetch_queue: dict[int, float] = {}  # The remaining bytes of each queued prefetch, in queue order.
        self._now = 0.0
        self._busy_until = 0.0  # The time until which client pulls occupy the link.

    def add(self, blobs: Iterable[int], now: float) -> None:
        """Store blobs that were pushed in this region."""
        for blob in blobs:
            self._complete_at.setdefault(blob, now)

    def has(self, blob: int, now: float) -> bool:
        """Return whether the blob is complete at this time."""
        self._advance(now)
        return self._complete_at.get(blob, now + 1) <= now

    def has_or_is_fetching(self, blob: int) -> bool:
        """Return whether the blob is stored here, or is already being fetched for a client."""
        return blob in self._complete_at

    def prefetch(self, blobs: Iterable[int], now: float) -> int:
        """Queue a prefetch of the missing blobs, and return their total size in bytes."""
        self._advance(now)
        missing = [blob for blob in blobs if blob not in self._complete_at and blob not in self._prefetch_queue]
        self._prefetch_queue.update((blob, float(self._sizes[blob])) for blob in missing)
        return sum(self._sizes[blob] for blob in missing)

    def pull(self, blobs: Iterable[int], now: float, round_trip: float) -> tuple[int, float]:
        """Fetch blobs for a waiting client.

        Return the number of bytes that were not already queued or in flight, and the client's wait in seconds.
        """
        self._advance(now)
        moved = 0
        until = now
        for blob in blobs:
            if blob not in self._complete_at:
                remaining = self._prefetch_queue.pop(blob, None)
                moved += self._sizes[blob] if remaining is None else 0
                seconds = (self._sizes[blob] if remaining is None else remaining) / self._rate
                self._busy_until = max(self._busy_until, now) + seconds
                self._complete_at[blob] = self._busy_until + round_trip
            until = max(until, self._complete_at[blob])
        return moved, until - now

    def _advance(self, now: float) -> None:
        """Advance the clock, and let prefetches progress while no client pull occupies the link."""
        at = max(self._now, self._busy_until)
        self._now = max(now, self._now)
        while self._prefetch_queue and at < now:
            blob, remaining = next(iter(self._prefetch_queue.items()))
            done = at + remaining / self._rate
            if done > now:
                self._prefetch_queue[blob] = (done - now) * self._rate
                break
            del self._prefetch_queue[blob]
            self._complete_at[blob] = at = done


class Prefetch(NamedTuple):
    """An instruction for a region to start prefetching an image at a given time."""

    at_ms: int
    region: str
    image: int


class PlacementStrategy:
    """A placement strategy. This base class never prefetches, so blobs are fetched only by pulls."""

    def due(self, until_ms: int) -> Iterable[Prefetch]:
        """Return the prefetches that are due, in time order. Each one is returned only once."""
        return ()

    def observe(self, event: TraceEvent) -> None:
        """Update the strategy with one event of the trace."""


class PushToAllStrategy(PlacementStrategy):
    """A strategy that replicates every push to every region."""

    def __init__(self, trace: Trace) -> None:
        self._regions = trace.parameters.regions
        self._prefetches: list[Prefetch] = []

    def due(self, until_ms: int) -> Iterable[Prefetch]:
        prefetches = self._prefetches
        self._prefetches = []
        return prefetches

    def observe(self, event: TraceEvent) -> None:
        if event.kind == "push":
            self._prefetches += (
                Prefetch(event.at_ms + POLL_MS, region, event.image) for region in self._target_regions(event.image)
            )

    def _target_regions(self, image: int) -> Collection[str]:
        return self._regions


class OracleStrategy(PushToAllStrategy):
    """An ideal strategy that looks ahead in the trace, and replicates only to regions that will pull."""

    def __init__(self, trace: Trace) -> None:
        super().__init__(trace)
        self._pulled = defaultdict[int, set[str]](set)
        for event in trace.events:
            if event.kind == "pull":
                self._pulled[event.image].add(event.region)

    def _target_regions(self, image: int) -> Collection[str]:
        return sorted(self._pulled[image])


class PrefetchStrategy(PlacementStrategy):
    """A strategy in which each region prefetches what its `replication.placement.pull_model` predicts."""

    def __init__(self, trace: Trace) -> None:
        self._images = trace.images
        self._models = {region: PullModel() for region in trace.parameters.regions}
        self._image_by_digest: dict[str, int] = {}

    def due(self, until_ms: int) -> Iterable[Prefetch]:
        prefetches = []
        for region, model in self._models.items():
            for prediction in model.due(until_ms - POLL_MS):
                model.mark_done(prediction)
                prefetches.append(
                    Prefetch(prediction.due_ms + POLL_MS, region, self._image_by_digest[prediction.digest])
                )
        return sorted(prefetches)

    def observe(self, event: TraceEvent) -> None:
        image = self._images[event.image]
        config_digest = _digest("configuration", image.blobs[0])
        if event.kind == "push":
            digest = _digest("manifest", event.image)
            self._image_by_digest[str(digest)] = event.image
            for model in self._models.values():
                model.record_push(tag_pattern_of(image.repository, image.tag), digest, config_digest, event.at_ms)
        elif event.kind == "pull":
            self._models[event.region].record_read(image.repository, config_digest, event.at_ms)


STRATEGIES: dict[str, Callable[[Trace], PlacementStrategy]] = {
    "pull-only": lambda _: PlacementStrategy(),
    "push to all": PushToAllStrategy,
    "prefetch": PrefetchStrategy,
    "oracle": OracleStrategy,
}


class Replay:
    """One replay of a trace with one strategy."""

    def __init__(self, trace: Trace, strategy: PlacementStrategy) -> None:
        self._trace = trace
        self._strategy = strategy
        self._stores = {region: SimulatedRegion(trace) for region in trace.parameters.regions}
        self._known = set[int]()
        self._totals = defaultdict[PullPattern, ReplayTotals](ReplayTotals)

    def run(self) -> dict[PullPattern, ReplayTotals]:
        """Replay every event, and return the totals by pull pattern."""
        for event in self._trace.events:
            for prefetch in self._strategy.due(event.at_ms):
                image = self._trace.images[prefetch.image]
                self._count(
                    prefetch.image,
                    ReplayTotals(self._stores[prefetch.region].prefetch(image.blobs, prefetch.at_ms / 1000)),
                )
            blobs = self._trace.images[event.image].blobs
            if event.kind == "push":
                new = [blob for blob in blobs if blob not in self._known]
                self._stores[event.region].add(new, event.at_ms / 1000)
                self._known.update(new)
            elif event.kind == "pull":
                self._pull(event, blobs)
            self._strategy.observe(event)
        return dict(self._totals)

    def _pull(self, event: TraceEvent, blobs: Sequence[int]) -> None:
        now = event.at_ms / 1000
        store = self._stores[event.region]
        missing = [blob for blob in blobs if not store.has(blob, now)]
        moved, waited = store.pull(missing, now, self._round_trip(event.region, missing, now)) if missing else (0, 0.0)
        self._count(event.image, ReplayTotals(moved, 1, bool(missing), waited))

    def _round_trip(self, region: str, blobs: Sequence[int], now: float) -> float:
        """Find the nearest source of each blob, and return the longest of those round trips in seconds."""
        round_trips = self._trace.parameters.round_trips_ms
        nearest = (
            min(
                round_trips[frozenset({region, other})]
                for other, store in self._stores.items()
                if other != region and store.has(blob, now)
            )
            for blob in blobs
            if not self._stores[region].has_or_is_fetching(blob)
        )
        return max(nearest, default=0) / 1000

    def _count(self, image: int, counts: ReplayTotals) -> None:
        self._totals[self._trace.patterns[self._trace.images[image].repository]] += counts


def _digest(kind: str, number: int) -> Digest:
    return Digest("sha256", hashlib.sha256(f"{kind} {number}".encode()).hexdigest())
