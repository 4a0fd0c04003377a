"""The operation that collects and signs the evidence of a period."""

from __future__ import annotations

import asyncio
from datetime import datetime
from functools import partial
from typing import Annotated, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec import Meta
from msgspec.structs import replace

from consensus.model.drills import run_resource
from consensus.model.resource_index import StoredResource
from consensus.state.read import events
from consensus.state.read.drills import evidence_cursors, runs_since
from consensus.state.read.events import EventType
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import ChainBroken, Conflict, TooLarge
from node.features.identity.audit.chain import as_anchor, to_milliseconds
from node.features.identity.audit.checkpoints import AuditCheckpoint, sign_head, signing_key
from node.features.identity.audit.queries import read_changes
from node.features.identity.audit.query import parse_time
from node.features.operations.backup.schedule import list_backup_schedules
from node.features.operations.drills.evidence import files
from node.features.operations.drills.evidence.files import (
    ChainedEvent,
    Evidence,
    ReplicationObjective,
    ScheduledBackup,
    VerifiedBackup,
)
from node.features.operations.drills.evidence.page import render_page
from node.features.operations.drills.history import history_row
from node.features.operations.drills.runs import decode_run
from node.features.placement.replication.status import ReplicationStatus
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.lease_reads import read_options
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp

MAX_RUNS = 5000
MAX_EVENTS = 50_000
DEFAULT_PERIOD_MS = 90 * 86_400_000


class EvidenceQuery(ApiRequest, frozen=True):
    """A request for the evidence of a period that ends now."""

    since: Annotated[str, Meta(max_length=255, description="An RFC 3339 time. The default is 90 days ago.")] = ""


class EvidenceFiles(Schema, frozen=True):
    """The text of each file by its path. Write them in UTF-8, and without changing their line endings."""

    files: dict[str, str]


class _Period(NamedTuple):
    """The stored runs and events of a period. The runs are newest first, and the events oldest first."""

    runs: list[StoredResource]
    events: list[ChainedEvent]
    trimmed_ms: int


@operation("GET", "/drill-evidence", Action.AUDIT, Conflict, TooLarge)
async def get_drill_evidence(services: Services, query: EvidenceQuery) -> EvidenceFiles:
    """Get the signed evidence of a period: a page, the reports of the drills, their events and a checkpoint.

    This also needs the permission inspect. It fails if a stored report or event does not match the hash chain.
    """
    services.caller.authorize(Action.INSPECT)
    read_options.set(None)  # A stale state could lack runs, and reads without options never return one.
    since_ms = parse_time(query.since, "since", clock.cluster_ms() - DEFAULT_PERIOD_MS)
    read_local = services.read_local
    key = await signing_key(read_local, services.proposer, services.keyring)
    scheduled_backups = await _scheduled_backups(services)
    replication = await _replication_objectives(services)

    until_ms = clock.cluster_ms()
    period = await read_in_background(services, partial(_read_period, since_ms))
    checkpoint = await sign_head(read_local, key)

    def assemble() -> EvidenceFiles:
        rows = tuple(history_row(decode_run(stored)) for stored in period.runs)
        ended = _ended_resources(period)
        unchained = (row.id for row in rows if row.state != "running" and run_resource(row.id) not in ended)
        records = [chained.event for chained in reversed(period.events)]
        evidence = Evidence(
            since=timestamp(since_ms),
            until=timestamp(until_ms),
            trimmed_until=timestamp(period.trimmed_ms) if period.trimmed_ms > since_ms else None,
            runs=rows,
            unchained_runs=tuple(unchained),
            verified_backups=tuple(_verified(record) for record in records if record.type == EventType.BACKUP_VERIFIED),
            scheduled_backups=scheduled_backups,
            replication=replication,
            events=tuple(period.events),
        )
        return _signed_files(evidence, period, checkpoint, key)

    return await asyncio.to_thread(assemble)


def _read_period(since_ms: int, txn: ReadTxn) -> _Period:
    runs = runs_since(txn, since_ms, MAX_RUNS + 1)
    starts_ms = [to_milliseconds(datetime.fromisoformat(decode_run(stored).started)) for stored in runs[-2:]]
    earliest_ms = min([since_ms, *starts_ms]) - clock.MAX_CLOCK_SKEW_MS  # A run can have begun before the period.
    cursors = evidence_cursors(txn, earliest_ms, MAX_EVENTS + 1)
    if len(runs) > MAX_RUNS or len(cursors) > MAX_EVENTS:
        raise TooLarge(f"the period has more than {MAX_RUNS} runs or {MAX_EVENTS} events. Choose a shorter one.")

    resources = {run_resource(stored.name) for stored in runs}
    since = timestamp(since_ms)
    chained = []
    for cursor in cursors:
        found = [record for after in (cursor - 2, cursor - 1) for record in read_changes(txn, after, 1).records]
        if [record.cursor for record in found] != [cursor - 1, cursor]:
            raise ChainBroken(f"the stored drills do not match the hash chain: an event at {cursor} is missing")
        previous, event = found
        if event.time >= since or event.resource in resources:
            chained.append(ChainedEvent(as_anchor(previous), event))
    return _Period(runs, chained, events.anchor(txn).time_ms)


def _ended_resources(period: _Period) -> set[str]:
    ends = (EventType.DRILL_FINISHED, EventType.DRILL_SKIPPED)
    return {chained.event.resource for chained in period.events if chained.event.type in ends}


def _signed_files(
    evidence: Evidence, period: _Period, checkpoint: AuditCheckpoint, key: Ed25519PrivateKey
) -> EvidenceFiles:
    contents = {
        files.PAGE_FILE: render_page(evidence, checkpoint),
        files.DATA_FILE: msgspec.json.format(msgspec.json.encode(evidence)) + b"\n",
        files.CHECKPOINT_FILE: msgspec.json.encode(checkpoint) + b"\n",
    }
    unchained = set(evidence.unchained_runs)
    for stored in period.runs:  # A report of an earlier release needs its nulls, and has no digest to match.
        report = msgspec.json.encode(decode_run(stored)) if stored.name in unchained else stored.spec
        contents[files.report_file(stored.name)] = report

    signed = files.sign_files(contents, key)
    try:
        files.verify_files(signed, [checkpoint.key])
    except ChainBroken as error:
        raise ChainBroken(f"the stored drills do not match the hash chain: {error}") from error
    return EvidenceFiles({name: content.decode() for name, content in signed.items()})


def _verified(event: AuditRecord) -> VerifiedBackup:
    facts = {change.field: change.new for change in event.changes}
    return VerifiedBackup(event.resource.partition("/")[2], event.time, event.principal, facts.get("problem", ""))


async def _scheduled_backups(services: Services) -> tuple[ScheduledBackup, ...]:
    statuses = await list_backup_schedules.handler(services, ApiRequest())
    backups = []
    for status in statuses.schedules:
        last_success = timestamp(status.last_success_ms) if status.last_success_ms else None
        backups.append(ScheduledBackup(status.name, status.backup, last_success, bool(status.error)))
    return tuple(backups)


async def _replication_objectives(services: Services) -> tuple[ReplicationObjective, ...]:
    rules = await services.read(lambda txn: txn.policy().policy.rules)
    members = (await ReplicationStatus(services).statuses()).members

    objectives = []
    for rule in rules:
        if not rule.deadline_seconds or "/" in rule.name:  # A deadline has no effect in a project's rule.
            continue
        unmeasured = ReplicationObjective(rule.name, rule.deadline_seconds, rule.slo, "", images=None, late=None)
        of_rule = []
        for member in members:
            backlog = member.replication.backlog if member.replication else None
            days = [report.day for report in backlog.slos if report.rule == rule.name] if backlog else []
            if days:
                of_rule.append(replace(unmeasured, member=member.member, images=days[0].images, late=days[0].late))
            elif backlog is None and {member.region, "*"}.intersection(rule.regions):
                of_rule.append(replace(unmeasured, member=member.member))
        objectives += of_rule or [unmeasured]
    return tuple(objectives)
