"""The commands that add the members' usage counts to the state, and remove old ones."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.state.commands.base import COSTLY, Command, Index, Label, Limit, OptionalLabel, TimeMs

DAY_MS = 86_400_000
MAX_AMOUNT = 2**53  # Amounts stop here, so that their sums cannot overflow.
MAX_COUNTS = 150  # Per command. With the longest names, the command still fits in a log entry.

Day = Annotated[int, Meta(ge=0, le=2_932_896)]  # Days since 1970 in UTC, up to the end of the year 9999.


class UsageKind(IntEnum):
    """The meaning of a count, and of its `subject` and `detail`."""

    PROJECT_PULLS = 0  # Every project that has any count on a day has this one too.
    REPOSITORY_PULLS = 1  # The subject is the repository.
    IMAGE_PULLS = 2  # The subject is the repository, and the detail is the manifest's digest.
    MOVED_BYTES = 3  # The subject is the source region, and the detail is the destination region.
    STORED_BYTES = 4  # The subject is the region, and the detail is the store. A new amount replaces the old one.
    # The rest need cluster version 20. The subject is the repository, and the detail has the destination and the cause.
    TRANSFERRED_BYTES = 5  # The same bytes as MOVED_BYTES.
    EARLY_BYTES = 6  # Those that were moved for a pull that no client had made yet.
    EARLY_PULLED_BYTES = 7  # The early bytes that were pulled later. They count on the day of their transfer.
    SAVED_BYTES = 8  # The bytes that were reused instead of moved.


TRANSFER_KINDS = (
    UsageKind.TRANSFERRED_BYTES,
    UsageKind.EARLY_BYTES,
    UsageKind.EARLY_PULLED_BYTES,
    UsageKind.SAVED_BYTES,
)


class UsageCount(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """An amount for one project and day. STORED_BYTES without a project only records that the store was measured."""

    day: Day
    kind: UsageKind
    project: OptionalLabel
    subject: OptionalLabel
    detail: OptionalLabel
    amount: Annotated[int, Meta(ge=0, le=MAX_AMOUNT)]


class RecordUsage(Command, frozen=True):
    """A command that adds a batch of one member's counts. It creates no events.

    `source` identifies the member's usage file, which numbers its batches. The command does nothing unless `sequence`
    is higher than that of the file's last batch, so a batch that is sent again after a crash is counted once.
    With this batch, the state has everything that the file received from `since_ms` to `until_ms`.
    """

    cost = COSTLY
    limits = Limit.DISK_SPACE

    source: Label
    sequence: Index
    member: OptionalLabel
    region: OptionalLabel
    store: OptionalLabel
    since_ms: TimeMs
    until_ms: TimeMs
    counts: Annotated[tuple[UsageCount, ...], Meta(max_length=MAX_COUNTS)]


class TrimUsage(Command, frozen=True):
    """A command that deletes some of the counts before `first_day`, and records that sources have left the cluster."""

    cost = COSTLY
    limits = Limit.NONE

    first_day: Day
    ended_sources: Annotated[tuple[Label, ...], Meta(max_length=MAX_COUNTS)]
