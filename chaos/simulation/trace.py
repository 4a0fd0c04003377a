"""The ordered event log of a run.

It is printed when an invariant is violated, and hashed to verify that a seed reproduces the same run.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

_SHOWN_BYTES = 24

Event = tuple[Any, ...]  # (time, kind, member, details...)


class SimulationTrace:
    """An append-only list of events, which are only formatted on demand."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def add(self, now: float, kind: str, *details: object) -> None:
        """Append an event. The details must not be modified afterwards."""
        self.events.append((now, kind, *details))

    def format_last(self, count: int) -> str:
        """Format the last `count` events, one per line."""
        return "\n".join(map(_format_event, self.events[-count:]))

    @property
    def digest(self) -> str:
        """The SHA-256 (hex) of all formatted events."""
        hasher = hashlib.sha256()
        for event in self.events:
            hasher.update(_format_event(event).encode())
        return hasher.hexdigest()


def _format_event(event: Event) -> str:
    now, kind, *details = event
    return f"{now:10.4f}  {kind:<12} " + " ".join(map(_format_detail, details))


def _format_detail(detail: object) -> str:
    if isinstance(detail, dict) and "type" in detail:
        return " ".join(_format_fields(detail))
    if isinstance(detail, bytes):
        return repr(detail[:_SHOWN_BYTES])
    return str(detail)


def _format_fields(message: dict[str, Any]) -> Iterator[str]:
    yield str(message["type"])
    for name, value in message.items():
        if name == "entries":
            spans = [f"{index}@{term}" for _, index, term in value]
            yield f"entries={','.join(spans[:3])}{'...' if len(spans) > 3 else ''}"
        elif name != "type":
            yield f"{name}={_format_detail(value)}"
