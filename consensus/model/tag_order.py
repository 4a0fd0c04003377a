"""The order of a repository's tags.

The log orders the tags that were set in this cluster. A tag that was copied from another registry is placed among them
by its source time, which is the time that it had there. A copied tag without a usable source time is undated.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

UNDATED = 0  # The source time of a tag whose source gave none.


class TagAge(NamedTuple):
    """The facts that place a tag. Times are Unix milliseconds.

    Attributes:
        digest: The packed digest of its manifest.
        set_index, time_ms: The log index and the time at which it was set here.
        source_ms: Its source time, or None if it was not copied.
    """

    name: str
    digest: bytes
    set_index: int
    time_ms: int
    source_ms: int | None


class Rank(NamedTuple):
    """A sort key that is higher for a newer tag. Nothing is known about the order of tags with the same rank."""

    time_ms: int
    set_index: int


def rank_tags(tags: Sequence[TagAge], parents: Mapping[bytes, Iterable[bytes]]) -> dict[str, Rank]:
    """Return the ranks by name, leaving out undated tags. `parents` has the indexes that contain each manifest.

    A source time that different images share is unusable: the build has fixed it, or has taken it from a base image.
    """
    ranks = {}
    latest_ms = 0
    copied = defaultdict[int, list[TagAge]](list)
    for tag in sorted(tags, key=lambda tag: (tag.set_index, tag.time_ms)):
        if tag.source_ms is None:
            latest_ms = max(latest_ms, tag.time_ms)
            ranks[tag.name] = Rank(latest_ms, tag.set_index)
        elif tag.source_ms != UNDATED:
            copied[tag.source_ms].append(tag)

    for source_ms, group in copied.items():
        digests = {tag.digest for tag in group}
        images = [digest for digest in digests if digests.isdisjoint(parents.get(digest, ()))]
        if len(images) == 1:
            ranks.update((tag.name, Rank(source_ms, 0)) for tag in group)
    return ranks


def natural_key(name: str) -> list[str | int]:
    """Return a sort key that compares the numbers in names by value, so that build-9 precedes build-10."""
    return [int(part) if part.isdigit() else part for part in re.split("([0-9]+)", name)]
