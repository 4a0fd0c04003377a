"""The command that writes resources."""

from __future__ import annotations

from typing import ClassVar

from consensus.model.merges import ResourceMerge
from consensus.state.commands.base import (
    BYTES_PER_COST_UNIT,
    MAX_BULK_COMMAND_BYTES,
    Command,
    CommandItem,
    Cost,
    Index,
    Label,
    Limit,
    OptionalLabel,
)

MAX_NEW_RESOURCE_BYTES = 16 * 1024  # Enough for a retention policy, a join token or the record of a user who logs in.
_BASE_COST_UNITS = 50


class ResourceWrite(CommandItem, frozen=True):
    """A put of one resource, or its deletion if `spec` is None.

    `spec` is JSON that the proposer has validated. `expected` is the version that the resource must have: 0 if it must
    not exist, or None for no condition.
    """

    kind: Label
    name: Label
    spec: bytes | None
    expected: Index | None = None
    owner: OptionalLabel = ""


class WriteResources(Command, frozen=True):
    """A command that puts and deletes resources atomically.

    `unchanged` maps each kind on which the proposer's validation relied to the mod index that it must still have. A key
    can also be the label of a `consensus.state.read.resources.Section`. `merges` lets writes succeed although their
    resources do not have the expected versions. `changes_access` means that the command changes only accounts and
    their roles, so that it does not wait behind the other commands of its project.
    """

    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    writes: tuple[ResourceWrite, ...]
    unchanged: dict[Label, Index] = {}  # noqa: RUF012
    merges: tuple[ResourceMerge, ...] = ()
    changes_access: bool = False

    @property
    def cost(self) -> Cost:
        """The cost grows with the number and the size of the writes."""
        size_bytes = sum(len(write.spec or b"") for write in self.writes)
        return Cost(_BASE_COST_UNITS + len(self.writes) + size_bytes // BYTES_PER_COST_UNIT, is_cheap=True)

    @property
    def limits(self) -> Limit:
        """Deletions have no limits. Changes and small new resources are allowed when the disk is nearly full."""
        if all(write.spec is None for write in self.writes):
            return Limit.NONE
        created_bytes = sum(len(write.spec) for write in self.writes if write.spec and not write.expected)
        return Limit.EVENT_RATE | Limit.DISK_SPACE if created_bytes > MAX_NEW_RESOURCE_BYTES else Limit.EVENT_RATE
