"""The requests and responses of the warming operations."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.units import format_count, format_duration, format_size

DEFAULT_SINCE_SECONDS = 7 * 86_400
MAX_SINCE_SECONDS = 3650 * 86_400

WarmingState = Literal["running", "succeeded", "failed", "cancelled"]


class WarmingRequest(ApiRequest, frozen=True):
    """A request to warm a region with the images that were pulled in the last `since_seconds`.

    Attributes:
        like: The region whose pulls count. By default, those of all regions do.
        undrain: Whether to end the region's current drain if the job succeeds.
    """

    region: Annotated[str, Meta(max_length=63)]
    like: Annotated[str, Meta(max_length=63)] | None = None
    since_seconds: Annotated[float, Meta(gt=0, le=MAX_SINCE_SECONDS)] = DEFAULT_SINCE_SECONDS
    undrain: bool = False


class WarmingPreview(Schema, frozen=True):
    """The images that warming a region would copy. Each platform of an index counts as one image.

    Attributes:
        images: The number of pulled images that the region would have afterwards.
        size_bytes: Their size, with each blob counted once.
        missing_bytes: The part of that which the region lacks.
        denied_images: The pulled images that residency rules keep out of the region.
        oversize_images: The pulled images for which the region has no room.
        problems: The reasons why the region would not be fully warm. With any of them, the job fails at its end.
        warnings: Further remarks.
    """

    region: str
    images: int
    size_bytes: int
    missing_bytes: int
    denied_images: int = 0
    oversize_images: int = 0
    problems: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    def describe(self) -> str:
        """Return the amounts as a clause."""
        images = f"{format_count(self.images, 'image')} with {format_size(self.size_bytes)}"
        return f"{images}, of which {self.region} lacks {format_size(self.missing_bytes)}"


class WarmingProgress(Schema, frozen=True):
    """The progress of a job. The region has `size_bytes` less `missing_bytes` of the `images`.

    Attributes:
        eta_seconds: The remaining time at the recent rate, or null if it is unknown.
        waiting_for: The reason why nothing is being copied, or "".
    """

    images: int
    size_bytes: int
    missing_bytes: int
    eta_seconds: float | None = None
    waiting_for: str = ""

    def describe(self) -> str:
        """Return the progress as a phrase."""
        amounts = f"{format_size(self.size_bytes - self.missing_bytes)} of {format_size(self.size_bytes)}"
        text = f"{amounts} in {format_count(self.images, 'image')}"
        if self.waiting_for:
            return f"{text}, waiting for {self.waiting_for}"
        return f"{text}, about {format_duration(self.eta_seconds)} left" if self.eta_seconds else text


class Warming(Schema, frozen=True):
    """The last warming job of a region. The times are Unix times.

    Attributes:
        since_ms: The start of the period whose pulls count.
        drain_version: The version of the drain that the job ends if it succeeds, or null.
        undrained: Whether the job has ended that drain.
        progress: It is null until the leader has planned the copies, and while the leader does not respond.
        problems: The reasons why the job has failed.
    """

    region: str
    like: str | None
    since_ms: int
    started_ms: int
    started_by: str
    drain_version: int | None = None
    state: WarmingState = "running"
    ended_ms: int | None = None
    undrained: bool = False
    progress: WarmingProgress | None = None
    problems: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class WarmingList(Schema, frozen=True):
    """The last job of each region that has had one, and the `regions` that can be warmed."""

    items: tuple[Warming, ...]
    regions: tuple[str, ...]
