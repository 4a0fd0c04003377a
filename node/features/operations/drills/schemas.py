"""The JSON types of a drill's progress and result, which the runner sends and the cluster stores."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Literal

from msgspec import Meta

from consensus.model.globs import END
from node.schemas.api import Time
from node.schemas.base import Schema

MAX_FAULTS = 50
MAX_ERRORS = 10
MAX_TITLE_LENGTH = 200
MAX_ERROR_LENGTH = 500
MAX_EVENTS = 400
TIMEOUT_SECONDS = 30
PULL_RTO_LABEL = "Pull recovery time (RTO)"
PUSH_RTO_LABEL = "Push recovery time (RTO)"
RPO_LABEL = "Recovery point (RPO)"
LOST_TAGS_LABEL = "Lost tags"
LOST_BLOBS_LABEL = "Blobs still missing at the end"
UNAVAILABLE_BLOBS_LABEL = "Unavailable blobs"
NOT_MEASURED = "not measured"

DrillState = Literal["running", "passed", "failed", "stopped", "interrupted", "skipped"]
DrillEventType = Literal["phase", "fault", "reverted", "failing", "recovered", "moved", "leader"]

_Label = Annotated[str, Meta(max_length=64)]
_Seconds = Annotated[float, Meta(ge=0, le=1e9)]
_Count = Annotated[int, Meta(ge=0, le=10**12)]
_UTC_TIME = rf"^[1-9][0-9]{{3}}(-[0-9]{{2}}){{2}}T[0-9]{{2}}(:[0-9]{{2}}){{2}}(\.[0-9]{{1,9}})?Z{END}"


class DrillObjective(Schema, frozen=True):
    """The verdict on one objective. `name` is a label for people, and the values include their units."""

    name: _Label
    measured: _Label
    limit: _Label
    passed: bool


class DrillFault(Schema, frozen=True):
    """One fault of a drill.

    Attributes:
        phases: The seconds of the longest outage of pulls or pushes, by the phase of the recovery. It is empty if the
            fault caused no outage.
    """

    title: Annotated[str, Meta(max_length=MAX_TITLE_LENGTH)]
    phases: Annotated[dict[_Label, _Seconds], Meta(max_length=8)]


class DrillSummary(Schema, frozen=True):
    """The result of one run of a drill. A figure that was not measured is null.

    Attributes:
        drill: The name of the drill.
        seconds: The duration of the run.
        pull_rto_seconds, push_rto_seconds: The longest time in which a client could not pull or push.
        lost_tags, unavailable_blobs: The acknowledged pushes whose tag or blob could not be pulled.
        errors: The reasons why the drill did not complete.
        rpo_seconds: How long before its fault the oldest unavailable push was acknowledged.
        file_digest: The digest of the runner's `report.json`. Runners of earlier releases send none.
        uses_dns: Whether the probes resolved the cluster's name, so that the recovery times include DNS.
    """

    drill: _Label
    passed: bool
    started: Annotated[Time, Meta(pattern=_UTC_TIME)]
    seconds: _Seconds
    pull_rto_seconds: _Seconds | None
    push_rto_seconds: _Seconds | None
    acknowledged_pushes: _Count
    lost_tags: _Count | None
    unavailable_blobs: _Count | None
    objectives: Annotated[tuple[DrillObjective, ...], Meta(max_length=16)]
    faults: Annotated[tuple[DrillFault, ...], Meta(max_length=MAX_FAULTS)]
    errors: Annotated[tuple[Annotated[str, Meta(max_length=MAX_ERROR_LENGTH)], ...], Meta(max_length=MAX_ERRORS)]
    rpo_seconds: _Seconds | None = None
    file_digest: Annotated[str, Meta(pattern=rf"^sha256:[0-9a-f]{{64}}{END}")] | None = None
    uses_dns: bool | None = None

    def __post_init__(self) -> None:
        try:
            datetime.fromisoformat(self.started)
        except ValueError as error:
            raise ValueError(f"started is not a valid time: {error}") from error


class DrillRecord(Schema, frozen=True):
    """A stored summary. `recorded_by` is the principal that sent it."""

    id: str
    recorded_by: str
    report: DrillSummary


class DrillEvent(Schema, frozen=True, omit_defaults=True):
    """One entry of a timeline.

    Attributes:
        seconds: The time since the start of the run.
        probe: For "failing" and "recovered", one of the run's `probes`.
        failed_requests: For "recovered", the number of requests that failed during the outage.
    """

    seconds: _Seconds
    type: DrillEventType
    text: Annotated[str, Meta(max_length=MAX_TITLE_LENGTH)]
    probe: Annotated[str, Meta(max_length=MAX_TITLE_LENGTH)] = ""
    failed_requests: _Count | None = None


class DrillProgress(Schema, frozen=True):
    """Everything that a runner has observed so far. With `report` or `error`, the run has ended.

    Attributes:
        regions: The regions that get a fault.
        seconds: The time since the start of the run.
        probes: A name for the pulls and for the pushes of each client, such as "eu pulls".
        timeout_seconds: The time without a newer progress after which the cluster interrupts the run.
        error: The reason why the run has ended without a report, or was skipped.
        interrupted: Whether the runner was told to exit, or has died.
    """

    drill: _Label
    regions: Annotated[tuple[_Label, ...], Meta(max_length=100)] = ()
    seconds: _Seconds = 0
    probes: Annotated[tuple[Annotated[str, Meta(max_length=MAX_TITLE_LENGTH)], ...], Meta(max_length=200)] = ()
    timeline: Annotated[tuple[DrillEvent, ...], Meta(max_length=MAX_EVENTS)] = ()
    timeout_seconds: Annotated[float, Meta(ge=0.1, le=300)] = TIMEOUT_SECONDS
    report: DrillSummary | None = None
    error: Annotated[str, Meta(max_length=MAX_ERROR_LENGTH)] = ""
    interrupted: bool = False


class DrillRun(Schema, frozen=True):
    """A drill that is running, has ended, or was skipped.

    Attributes:
        started_by: A principal, or `schedule:NAME`.
        updated: The time of the runner's latest progress.
        stopped_by: The principal that has asked the runner to stop, or "".
        principal: The principal as which the runner acts, or "" if that is `started_by`.
    """

    id: str
    state: DrillState
    started: Time
    started_by: str
    updated: Time
    progress: DrillProgress
    stopped_by: str = ""
    principal: str = ""

    @property
    def runner(self) -> str:
        """The principal that records the progress, injects the faults and pushes the canary images."""
        return self.principal or self.started_by
