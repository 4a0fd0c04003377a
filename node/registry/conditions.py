"""Preconditions for moving or deleting a tag (compare-and-swap)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from consensus.model.names import Digest
from consensus.state.commands.manifests import ABSENT, TagPrecondition


class Wildcard(Enum):
    """The `*` wildcard, which matches any existing tag wherever it points."""

    ANYTHING = "*"


ANYTHING = Wildcard.ANYTHING
DigestSet = frozenset[Digest] | Wildcard


@dataclass(frozen=True, slots=True)
class Condition:
    """A precondition on a tag.

    The tag must point to one of the digests in `match` and to none of those in `none_match`. None disables a check.
    """

    match: DigestSet | None = None
    none_match: DigestSet | None = None

    @property
    def is_static(self) -> bool:
        """Whether a single `expected` value expresses the condition, so that the tag need not be read first."""
        if self.none_match is None:
            return self.match is None or (self.match is not ANYTHING and len(self.match) == 1)
        return self.none_match is ANYTHING and self.match is None

    def holds(self, current: Digest | None) -> bool:
        """Return whether a tag that points to `current` (None if it does not exist) satisfies the condition."""
        if self.match is not None and not _contains(self.match, current):
            return False
        return self.none_match is None or not _contains(self.none_match, current)

    def expected(self, current: Digest | None) -> TagPrecondition:
        """Return the tag value that the command must find when it is applied.

        `current` must satisfy the condition. It is used only if the condition is not static.
        """
        if self == UNCONDITIONAL:
            return None
        if not self.is_static:
            return ABSENT if current is None else current
        return next(iter(self.match)) if isinstance(self.match, frozenset) else ABSENT


UNCONDITIONAL = Condition()


def _contains(digests: DigestSet, current: Digest | None) -> bool:
    return current is not None and (digests is ANYTHING or current in digests)
