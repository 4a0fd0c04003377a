"""Answers of the state, kept for as long as nothing at all is committed to it.

SQLite is asked each time whether something was, which takes a fraction of what a snapshot does. So what is recalled is
what a snapshot would find at that moment, with the same indexes, and nobody has to say what a command makes untrue.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from consensus.views import Snapshot, Views

MAX_KEPT = 4096

T = TypeVar("T")
A = TypeVar("A", bound=Hashable)
B = TypeVar("B", bound=Hashable)


@dataclass(slots=True)
class Recalled(Generic[T]):
    """An answer, None for what is not there, and where the snapshot stood that gave it: see `consensus.views`."""

    value: T | None
    applied: int
    generation: int
    changed: int


class Recall:
    """Of `views`, and of their thread."""

    def __init__(self, views: Views) -> None:
        self._views = views
        self._version: Hashable = None
        self._kept: dict[Hashable, Recalled[Any]] = {}

    def find(self, look: Callable[[Snapshot, A, B], T | None], where: A, what: B) -> Recalled[T]:
        """What `look` finds now; that is small, and depends on nothing but its arguments. Raises what it raises,
        StateRefused, sqlite3.Error."""
        version = self._views.version()  # before the look: what is committed between the two is noticed next time
        if version != self._version or len(self._kept) >= MAX_KEPT:
            self._version = version
            self._kept.clear()
        found = self._kept.get((look, where, what))
        if found is None:
            with self._views.snapshot() as seen:
                value = look(seen, where, what)
            found = self._kept[look, where, what] = Recalled(value, seen.applied, seen.generation, seen.changed)
        return found
