"""The limits on the globs in projects. Gateways, controllers and the apply loop match them for every name.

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
MAX_COSTLY_CHARACTERS = 40  # In a costly glob, from its first wildcard on. A character class counts as one.

_ADVICE = "use names, or prefixes that end in stars such as team/** and v*"


def why_too_long(patterns: Iterable[str]) -> str:
    """Return why one of some globs is too long for anyone but an administrator, or ""."""
    for pattern in filter(globs.is_costly, patterns):
        if len(globs.without_classes(pattern)) - len(globs.literal_prefix(pattern)) > MAX_COSTLY_CHARACTERS:
            return (
                f"the glob {pattern} has more than {MAX_COSTLY_CHARACTERS} characters from its first wildcard on; "
                f"shorten it, or {_ADVICE}"
            )
    return ""


def first_excess(
    kind: ResourceKind[Any], before: Mapping[Key, bytes], after: Mapping[Key, bytes], limited: Iterable[Key]
) -> tuple[Key, str] | None:
    """Return a resource whose globs exceed a limit together with the reason, or None.

    `before` and `after` have the specs of one kind in one project, and `limited` has the written ones to check.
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
            is_costly = globs.is_costly(pattern)
            limit = MAX_COSTLY_GLOBS if is_costly else MAX_GLOBS
            if new_counts[is_costly] > max(limit, old_counts[is_costly]):
                return key, _describe_excess(key.project, limit, is_costly=is_costly)
    return None


def _globs_of(kind: ResourceKind[Any], spec: bytes) -> list[str]:
    fields = msgspec.json.decode(spec)
    return [pattern for name in kind.glob_fields for pattern in fields.get(name) or ()]


def _count(globs_by_key: Mapping[Key, list[str]]) -> Counter[bool]:
    """Count the globs by whether they are costly."""
    return Counter(globs.is_costly(pattern) for patterns in globs_by_key.values() for pattern in patterns)


def _describe_excess(project: str, limit: int, *, is_costly: bool) -> str:
    subject = f"the resources of this kind for the project {project} can have at most {limit} globs"
    if is_costly:
        return f"{subject} with a wildcard before the end; {_ADVICE}, or ask an administrator"
    return f"{subject}; replace some of them with one prefix, such as team/**"
