"""The command that stores the runs of drills and records their events."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta

from consensus.model.names import Digest
from consensus.state.commands.base import (
    BYTES_PER_COST_UNIT,
    MAX_BULK_COMMAND_BYTES,
    Command,
    CommandItem,
    Cost,
    Label,
    Limit,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.version import SCHEDULED_DRILLS_VERSION

_Line = Annotated[str, Meta(pattern=r"^[^\x00-\x1f]{0,2000}\Z")]  # The hash chain joins fields with newlines.


class DrillEventItem(CommandItem, frozen=True):
    """An event for the evidence of drills. `facts` become its `changes`, and `actor` replaces the proposer's."""

    type: Literal["drill.started", "drill.finished", "drill.skipped", "backup.verified"]
    actor: _Line
    resource: Label
    detail: _Line
    digest: Digest | None = None
    facts: dict[Label, str] = {}  # noqa: RUF012


class RecordDrill(Command, frozen=True):
    """A command that atomically stores a run and appends events. Storing the run creates no event of its own.

    `together_with` has the conditions of the command, and any other resources to write.
    """

    since = SCHEDULED_DRILLS_VERSION
    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES
    limits = Limit.EVENT_RATE

    run: ResourceWrite | None
    events: tuple[DrillEventItem, ...]
    together_with: WriteResources = WriteResources(())

    @property
    def cost(self) -> Cost:
        """The cost grows with the size of the run."""
        size_bytes = len(self.run.spec or b"") if self.run else 0
        return Cost(self.together_with.cost.units + size_bytes // BYTES_PER_COST_UNIT, is_cheap=True)
