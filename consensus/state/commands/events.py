"""The commands that trim the events, and that record the progress of controllers and webhooks."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.state.commands.base import (
    CHEAP,
    COSTLY,
    Command,
    CommandItem,
    Index,
    Label,
    Limit,
    OptionalLabel,
    TimeMs,
)


class TrimEvents(Command, frozen=True):
    """A command that removes the events up to and including the cursor `upto`.

    `policy_version` is the version of the history policy from which the proposer computed that cursor.
    """

    cost = COSTLY
    limits = Limit.NONE

    upto: Index
    policy_version: Index


class SaveCursor(Command, frozen=True):
    """A command that records that a controller has handled the events up to `cursor`. A cursor never moves back."""

    cost = COSTLY
    limits = Limit.NONE

    controller: Label
    cursor: Index


class DeliveryAttempt(CommandItem, frozen=True):
    """One attempt to send an event to a webhook. It succeeded if `error` is empty. `status` is 0 without a response."""

    time_ms: TimeMs
    cursor: Index
    type: OptionalLabel
    subject: Annotated[str, Meta(max_length=400)]
    status: Index
    error: OptionalLabel
    duration_ms: Index
    member: OptionalLabel


class RecordDeliveries(Command, frozen=True):
    """A command that logs a webhook's attempts and advances its cursor. It is a no-op in any other `generation`."""

    cost = COSTLY
    limits = Limit.NONE

    webhook: Label
    generation: Index
    cursor: Index
    attempts: tuple[DeliveryAttempt, ...] = ()


class MoveWebhookCursor(Command, frozen=True):
    """A command that makes a webhook continue after `cursor`, or after the newest event if that is lower."""

    cost = CHEAP
    limits = Limit.NONE

    webhook: Label
    cursor: Index
