"""Compares what a registry returns after a crash with the responses that clients received before it.

This module does no I/O. It reports these kinds of violation:

- `lost`: an acknowledged write is missing, or an older value has returned.
- `phantom`: an object exists although it was never written, or although its deletion was acknowledged.
- `corrupt`: content does not match its digest.
- `partially-visible`: an object is visible but something it refers to is not, or HEAD, GET and listings disagree.
- `upload`: an interrupted upload neither resumed nor returned 404.
- `unexpected-response`: the registry sent a response that a healthy registry would not send.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from chaos.crash.observe import Observations, ObservedRead
from chaos.harness.history import RegisterKey, WriteHistory, lost_updates, possible_values
from consensus.system.clock import monotonic


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated guarantee. The module docstring lists the kinds, and `chaos.crash.cluster` adds more."""

    kind: str
    detail: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.detail}"


def find_violations(history: WriteHistory, observations: Observations) -> list[Violation]:
    """Return all violations. An empty list means that the registry recovered correctly."""
    return [
        *_check_registers(history, observations),
        *_check_listings(observations),
        *_check_references(observations),
        *(
            Violation("upload", f"{upload.location}: {outcome}")
            for upload, outcome in observations.uploads
            if outcome not in {"resumed", "gone"}
        ),
        *(Violation("lost", update) for update in lost_updates(history.swaps)),
        *(Violation("unexpected-response", text) for text in history.unexpected_responses),
    ]


def differences(observations: Mapping[str, Observations]) -> Iterator[str]:
    """Yield a description of each register whose value differs between regions.

    A correct cluster has no differences, provided that no client wrote while the regions were being read.
    """
    by_register: dict[RegisterKey, dict[str, str | None]] = {}
    for region, observed in observations.items():
        for key, read in observed.reads.items():
            by_register.setdefault(key, {})[region] = read.digest

    for key, values in by_register.items():
        if len(set(values.values())) > 1:
            yield f"{key}: {values}"


def reset_history(history: WriteHistory, observations: Observations) -> None:
    """Make the observed values the history's new baseline. Call this only after a check found no violations."""
    now = monotonic()
    for key, result in observations.reads.items():
        history.reset(key, result.digest, now)


def _check_registers(history: WriteHistory, observations: Observations) -> Iterator[Violation]:
    now = monotonic()
    for key, result in observations.reads.items():
        yield from _check_read(key, result)
        allowed = possible_values(history.writes.get(key, ()), now)
        if result.status in {200, 404} and result.digest not in allowed and not _is_corrupt(key, result):
            is_lost = None not in allowed
            yield Violation("lost" if is_lost else "phantom", f"{key} is {result.digest}, expected one of {allowed}")


def _check_read(key: RegisterKey, result: ObservedRead) -> Iterator[Violation]:
    if result.status not in {200, 404}:
        yield Violation("unexpected-response", f"GET of {key} returned {result.status}")
    if result.status != result.head_status:
        yield Violation("partially-visible", f"{key}: GET returned {result.status}, HEAD {result.head_status}")
    if result.status == 200 and _is_corrupt(key, result):
        yield Violation("corrupt", f"{key} has digest {result.digest}, but was served as {result.header_digest}")


def _is_corrupt(key: RegisterKey, result: ObservedRead) -> bool:
    if result.status != 200:
        return False
    return result.header_digest not in {None, result.digest} or (key.kind != "tag" and result.digest != key.name)


def _check_listings(observations: Observations) -> Iterator[Violation]:
    for key, result in observations.reads.items():
        is_listed = key.name in observations.tags.get(key.repository, ())
        is_readable = result.status == 200
        if key.kind == "tag" and is_readable != is_listed:
            yield Violation("partially-visible", f"{key} returned {result.status}, but tags/list disagrees")
    for repository, tags in observations.tags.items():
        if list(tags) != sorted(set(tags)):
            yield Violation("partially-visible", f"tags/list of {repository} is unsorted or has duplicates: {tags}")


def _check_references(observations: Observations) -> Iterator[Violation]:
    for key, result in observations.reads.items():
        for reference in result.references:
            # Blobs that were pushed to another region may not have been read.
            target = observations.reads.get(reference)
            if target is not None and target.status != 200:
                yield Violation("partially-visible", f"{key} refers to {reference}, which returned {target.status}")
