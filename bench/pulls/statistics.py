"""Compares the trace with published statistics of real registries: `python -m bench pulls --statistics`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from bench.harness.load import percentile
from bench.pulls.trace import Trace


@dataclass(frozen=True, slots=True)
class TraceStatistic:
    """One statistic of the trace, with its published value. README.md has the full citation of `source`."""

    name: str
    value: float
    published: str
    source: str


def compute_statistics(trace: Trace) -> list[TraceStatistic]:
    """Compute the statistics. Fractions range from 0 to 1, and sizes are in MB.

    Layer and image statistics count only the newest image of each repository, as the cited paper does.
    """
    newest = [*{image.repository: image for image in trace.images}.values()]
    layer_uses = Counter(blob for image in newest for blob in image.blobs[1:])
    layers = [trace.sizes[blob] / 1e6 for blob in layer_uses]
    images = [sum(trace.sizes[blob] for blob in image.blobs) / 1e6 for image in newest]
    counts = [float(len(image.blobs) - 1) for image in newest]
    kinds = Counter(event.kind for event in trace.events)
    reads = Counter(trace.images[event.image].repository for event in trace.events if event.kind != "push")
    return [
        TraceStatistic("fraction of requests that are reads", _read_fraction(trace), "0.78 to 0.95", "FAST '18, 4.1"),
        TraceStatistic(
            "fraction of manifest reads without a blob",
            kinds["check"] / (kinds["check"] + kinds["pull"]),
            "0.73 to 0.96",
            "4.4",
        ),
        TraceStatistic("read share of the top 10 repositories", _top_fraction(reads, 10), "0.25", "1"),
        TraceStatistic("layer size p50 (MB)", percentile(layers, 0.5), "4", "CLUSTER '19, IV"),
        TraceStatistic("layer size p90 (MB)", percentile(layers, 0.9), "63", "IV"),
        TraceStatistic("layers per image p50", percentile(counts, 0.5), "8", "IV"),
        TraceStatistic("layers per image p90", percentile(counts, 0.9), "18", "IV"),
        TraceStatistic("image size p50 (MB)", percentile(images, 0.5), "17", "TPDS '21, 4.1"),
        TraceStatistic("image size p90 (MB)", percentile(images, 0.9), "480", "4.1"),
        TraceStatistic(
            "fraction of unshared layers",
            sum(uses == 1 for uses in layer_uses.values()) / len(layer_uses),
            "0.9",
            "5.1",
        ),
    ]


def _read_fraction(trace: Trace) -> float:
    """Return the fraction of manifest and blob requests that are reads. An upload counts as two requests."""
    known = set[int]()
    read = written = 0
    for event in trace.events:
        blobs = trace.images[event.image].blobs
        if event.kind == "push":
            written += 1 + 2 * len({*blobs} - known)
            known.update(blobs)
        else:
            read += 1 + (len(blobs) if event.kind == "pull" else 0)
    return read / (read + written)


def _top_fraction(counts: Counter[str], top_n: int) -> float:
    return sum(count for _, count in counts.most_common(top_n)) / sum(counts.values())


def print_statistics(trace: Trace) -> None:
    """Print the statistics."""
    kinds = Counter(event.kind for event in trace.events)
    print(f"{kinds['push']} pushes, {kinds['pull']} pulls, {kinds['check']} checks; hash {trace.content_hash}")
    for statistic in compute_statistics(trace):
        print(f"{statistic.name:45} {statistic.value:8.2f}   published: {statistic.published} ({statistic.source})")
