"""The limits on the globs that maintainers write. Gateways, controllers and the apply loop match them for every name.

A name, or a prefix followed by stars, is cheap to match. Other globs are costly, so they must be short and few. The
limits apply only to what a change adds, so resources from before the limits keep working and can still be edited.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from consensus.model import globs
from node.resources.kinds import ResourceKind
from node.resources.plan import Key

MAX_GLOBS = 2000  # In the resources of one kind in one project.
MAX_COSTLY_GLOBS = 20  # Of those.
MAX_COSTLY_CHARACTERS = 40  # In a costly glob, from its first wildcard on.

_ADVICE = "use names, or prefixes that end in stars such as team/** and v*"


def why_too_long(patterns: Iterable[str]) -> str:
    """Return why one of some globs is too long for anyone but an administrator, or ""."""
    for pattern in filter(globs.is_costly, patterns):
        if len(pattern) - len(globs.literal_prefix(pattern)) > MAX_COSTLY_CHARACTERS:
            return (
                f"the glob {pattern} has more than {MAX_COSTLY_CHARACTERS} characters from its first wildcard on; "
                f"shorten it, or {_ADVICE}"
            )
    return ""


def first_excess(
    kind: ResourceKind[Any], before: Mapping[Key, bytes], after: Mapping[Key, bytes], limited: Iterable[Key]
) -> tuple[Key, str] | None:
    """Return a resource whose globs exceed a limit together with the reason, or None.

    `before` and `after` have the specs of whole sections of one kind, and `limited` has the written ones to check.
    """
    old = {key: _globs_of(kind, spec) for key, spec in before.items()}
    new = {key: old[key] if spec == before.get(key) else _globs_of(kind, spec) for key, spec in after.items()}
    old_counts = _count(old)
    new_counts = _count(new)

    for key in limited:
        added = [pattern for pattern in new[key] if pattern not in old.get(key, ())]
        if reason := why_too_long(added):
            return key, reason

        for pattern in added:
            holder, is_costly = counter = _counter_of(key, pattern)
            limit = MAX_COSTLY_GLOBS if is_costly else MAX_GLOBS
            if new_counts[counter] > max(limit, old_counts[counter]):
                return key, _describe_excess(holder, limit, is_costly=is_costly)
    return None


def _globs_of(kind: ResourceKind[Any], spec: bytes) -> list[str]:
    fields = msgspec.json.decode(spec)
    return [pattern for name in kind.glob_fields for pattern in fields.get(name) or ()]


def _count(globs_by_key: Mapping[Key, list[str]]) -> Counter[tuple[str, bool]]:
    return Counter(_counter_of(key, pattern) for key, patterns in globs_by_key.items() for pattern in patterns)


def _counter_of(key: Key, pattern: str) -> tuple[str, bool]:
    """Return the holder of a glob, and whether it is costly. Outside a project, the holder is its first segment."""
    holder = f"the project {key.project}" if key.project else f"{globs.first_segment(pattern)}/**"
    return holder, globs.is_costly(pattern)


def _describe_excess(holder: str, limit: int, *, is_costly: bool) -> str:
    subject = f"the resources of this kind for {holder} can have at most {limit} globs"
    if is_costly:
        return f"{subject} with a wildcard before the end; {_ADVICE}, or ask an administrator"
    return f"{subject}; replace some of them with one prefix, such as team/**"
