"""The effect that a change to resources would have on existing images."""

from __future__ import annotations

from typing import Literal

from node.schemas.base import Schema

EffectType = Literal["block", "remove", "expose", "admit", "restrict", "warn", "copy"]


class ConsequenceReason(Schema, frozen=True):
    """A reason, the number of items to which it applies, and up to three of them. An item can have several reasons."""

    reason: str
    count: int
    examples: tuple[str, ...]


class Consequence(Schema, frozen=True):
    """One effect of a change.

    Attributes:
        effect: `block` refuses pulls, `remove` deletes content, and `expose` lets more clients read or change it.
            `admit` ends a refusal, `restrict` refuses writes, `warn` adds a warning, and `copy` transfers data.
        summary: A sentence for people.
        count, unit: The number of affected items, and their name in the singular, such as "tag".
        total: The number of such items in the repositories concerned, if it is known.
        complete: Whether everything was checked. If false, the counts are lower bounds.
        reasons: The ten most frequent reasons. `more_reasons` counts the others.
    """

    effect: EffectType
    summary: str
    count: int
    unit: str
    total: int | None
    complete: bool
    reasons: tuple[ConsequenceReason, ...]
    more_reasons: int

    @property
    def is_destructive(self) -> bool:
        """Whether it blocks or removes something that exists."""
        return self.effect in ("block", "remove")


class Impact(Schema, frozen=True):
    """The consequences of a change for the repositories that the caller may list, the most severe first.

    Attributes:
        unchecked: The reasons why there may be further consequences. It is empty if the preview is complete.
        needs_confirmation: Whether the change blocks or removes something, or the preview is incomplete.
    """

    consequences: tuple[Consequence, ...]
    unchecked: tuple[str, ...]
    needs_confirmation: bool
