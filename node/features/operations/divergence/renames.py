"""The renames in one of two histories since they parted. A salvage uses them to match the repositories of both."""

from __future__ import annotations

from consensus.state.read.events import Event, EventType
from consensus.state.read.repository_names import RENAMED_TO
from node.features.content.history.events import EventRecord


def new_name(event: Event | EventRecord) -> str:
    """Return the new name if this is the first of a rename's two events, and otherwise ""."""
    is_first = event.type == EventType.REPOSITORY_RENAMED and event.detail.startswith(RENAMED_TO)
    return event.detail.removeprefix(RENAMED_TO) if is_first else ""


class Renames:
    """A mapping between current and original names. A rename swaps two names, as it does in the state."""

    def __init__(self) -> None:
        self._original: dict[str, str] = {}
        self._current: dict[str, str] = {}

    def follow(self, event: Event | EventRecord) -> None:
        """Apply the history's next event."""
        new = new_name(event)
        if new:
            swapped = {new: self.original(event.repository), event.repository: self.original(new)}
            self._original |= swapped
            self._current |= {original: name for name, original in swapped.items()}

    def original(self, name: str) -> str:
        """Return the name that a repository had when the histories parted."""
        return self._original.get(name, name)

    def current(self, original: str) -> str:
        """Return the current name of a repository."""
        return self._current.get(original, original)
