"""The result of a pull check."""

from __future__ import annotations

from typing import Literal

import msgspec

from node.features.security.admission.api import AdmissionStatus
from node.schemas.base import Schema
from node.units import format_duration, format_size

StepName = Literal["account", "access", "image", "residency", "admission", "region", "rate_limit", "layers"]
StepResult = Literal["passed", "warning", "refused", "unknown"]


class PullStep(Schema, frozen=True):
    """One condition of a pull. A warning does not prevent the pull."""

    name: StepName
    result: StepResult
    detail: str


class LayerSource(Schema, frozen=True):
    """The blobs that would come from one member. A pull prefers the nearest member, and may also use `alternatives`.

    Attributes:
        is_local: Whether this is the member that would serve the pull, so that no link is used.
        round_trip_seconds: The last measurement of the link, or null.
        current_bytes_per_second: The rate at which these blobs are being fetched right now, or null if they are not.
        limits: The bytes per second of each BandwidthLimit that now applies to pulls over the link, by name.
        min_seconds: The time that the strictest limit needs for these blobs without other traffic, or null.
    """

    member: str
    region: str
    is_local: bool
    blobs: int
    size_bytes: int
    alternatives: tuple[str, ...] = ()
    round_trip_seconds: float | None = None
    current_bytes_per_second: float | None = None
    limits: dict[str, int] = msgspec.field(default_factory=dict)
    min_seconds: float | None = None

    @property
    def link(self) -> str:
        """The link and its limits in words."""
        if self.is_local:
            return "local"

        round_trip = "not measured" if self.round_trip_seconds is None else f"{1000 * self.round_trip_seconds:.0f} ms"
        parts = [f"round trip {round_trip}"]
        parts += [f"BandwidthLimit {name} allows {format_size(rate)}/s" for name, rate in self.limits.items()]
        parts.append(f"needs at least {format_duration(self.min_seconds)}" if self.limits else "no bandwidth limit")
        if self.current_bytes_per_second:
            parts.append(f"now fetching at {format_size(self.current_bytes_per_second)}/s")
        if self.alternatives:
            parts.append(f"also stored on {', '.join(self.alternatives)}")
        return "; ".join(parts)


class PullCheck(Schema, frozen=True):
    """Whether a subject can pull an image in a region.

    Attributes:
        result: "refused" if any step is, and otherwise "unknown" if any step is. `reason` is that step's detail.
        allowed: Whether the result is "allowed".
        digest: The digest of the image, or "" if it is not stored or the caller may not see it.
        not_checked: The things that can still affect a real pull.
        regions: The regions that can be checked.
        admission: The verdict and the signatures, or null if the image is not stored or the caller may not pull it.
    """

    subject: str
    region: str
    result: Literal["allowed", "refused", "unknown"]
    allowed: bool
    reason: str
    steps: tuple[PullStep, ...]
    digest: str = ""
    sources: tuple[LayerSource, ...] = ()
    not_checked: tuple[str, ...] = ()
    regions: tuple[str, ...] = ()
    admission: AdmissionStatus | None = None

    @property
    def summary(self) -> str:
        """The result as a sentence."""
        pull = f"pull this image in region {self.region}."
        if self.result == "unknown":
            return f"It is unknown whether {self.subject} can {pull}"
        return f"Allowed: {self.subject} can {pull}" if self.allowed else f"Refused: {self.subject} cannot {pull}"
