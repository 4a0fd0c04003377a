"""The operations that record and list the summaries of drill reports. The full reports stay with the runner."""

from __future__ import annotations

import hashlib
from datetime import datetime
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model.globs import END
from consensus.state.commands import ResourceWrite, WriteResources
from consensus.state.resources import list_resources
from node.access import Action
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Page, Time
from node.schemas.base import Schema

KIND = "DrillRecord"  # An internal kind. The name of a resource is the record's id, which sorts by start time.
MAX_RECORDS = 100
MAX_FAULTS = 50
MAX_ERRORS = 10
MAX_TITLE_LENGTH = 200
MAX_ERROR_LENGTH = 500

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
    """The result of one run of a drill.

    Attributes:
        drill: The name of the drill.
        seconds: The duration of the run.
        pull_rto_seconds, push_rto_seconds: The longest time in which a client could not pull or push.
        lost_tags, unavailable_blobs: The acknowledged pushes whose tag or blob could not be pulled.
        errors: The reasons why the drill did not complete.
    """

    drill: _Label
    passed: bool
    started: Annotated[Time, Meta(pattern=_UTC_TIME)]
    seconds: _Seconds
    pull_rto_seconds: _Seconds
    push_rto_seconds: _Seconds
    acknowledged_pushes: _Count
    lost_tags: _Count
    unavailable_blobs: _Count
    objectives: Annotated[tuple[DrillObjective, ...], Meta(max_length=16)]
    faults: Annotated[tuple[DrillFault, ...], Meta(max_length=MAX_FAULTS)]
    errors: Annotated[tuple[Annotated[str, Meta(max_length=MAX_ERROR_LENGTH)], ...], Meta(max_length=MAX_ERRORS)]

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


class RecordDrillRequest(ApiRequest, frozen=True):
    """A request to store the summary of a run."""

    report: DrillSummary


@operation("POST", "/drill-reports", Action.DRILL)
async def record_drill(services: Services, request: RecordDrillRequest) -> DrillRecord:
    """Store the summary of a drill. The cluster keeps the 100 that started last.

    A summary that is already stored is returned unchanged, so the request can be retried.
    """
    record = DrillRecord(_id_of(request.report), services.caller.name, request.report)
    resources = await services.read(lambda txn: list_resources(txn, KIND))
    stored = {resource.name: resource.spec for resource in resources}
    if record.id in stored:
        return msgspec.json.decode(stored[record.id], type=DrillRecord)

    # Concurrent requests can leave a few records too many, which the next request deletes.
    obsolete = sorted([*stored, record.id])[:-MAX_RECORDS]
    deletions = dict.fromkeys(obsolete, None)
    specs = {record.id: msgspec.json.encode(record)} | deletions
    writes = tuple(ResourceWrite(KIND, name, spec) for name, spec in specs.items())
    await services.proposer.propose(WriteResources(writes))
    return record


@operation("GET", "/drill-reports", Action.INSPECT)
async def list_drill_reports(services: Services, _: ApiRequest) -> Page[DrillRecord]:
    """List the summaries of the last 100 drills in one page, newest first."""
    stored = await services.read(lambda txn: list_resources(txn, KIND))
    records = (msgspec.json.decode(resource.spec, type=DrillRecord) for resource in reversed(stored[-MAX_RECORDS:]))
    return Page(items=tuple(records), next=None)


def _id_of(report: DrillSummary) -> str:
    content_hash = hashlib.sha256(msgspec.json.encode(report)).hexdigest()
    return f"{datetime.fromisoformat(report.started):%Y%m%dT%H%M%S.%f}Z-{content_hash[:12]}"
