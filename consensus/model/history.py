"""The section `history` of the cluster's settings: how long events and deleted images are kept."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.spec import ResourceSpec

DAY_SECONDS = 86_400
MAX_SECONDS = 3660 * DAY_SECONDS


class HistorySettings(ResourceSpec, frozen=True):
    """The limits on the history that the cluster keeps."""

    rollback_window_seconds: Annotated[
        int,
        Meta(ge=0, le=MAX_SECONDS),
        Meta(description="How long a deleted manifest can be restored. Garbage collection keeps its blobs that long."),
    ] = 14 * DAY_SECONDS
    event_retention_seconds: Annotated[
        int, Meta(ge=1, le=MAX_SECONDS), Meta(description="The age at which events are trimmed.")
    ] = 90 * DAY_SECONDS
    max_events: Annotated[
        int,
        Meta(ge=1, le=20_000_000),
        Meta(
            description="The number of events above which those before the rollback window are trimmed. If the window "
            "itself nearly reaches it, the projects and accounts that make the most events are slowed down."
        ),
    ] = 10_000_000

    def __post_init__(self) -> None:
        if self.event_retention_seconds < self.rollback_window_seconds:
            raise ValueError(
                "event_retention must be at least as long as rollback_window, because a rollback reads the events"
            )
