"""The export of audit records as OpenTelemetry logs, with OTLP over HTTP.

Every member sends its own files, and the leader sends the events and the checkpoints. A position is saved only after
the collector has accepted the records before it, so each record is sent at least once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.state.commands.events import SaveCursor
from consensus.state.read.events import controller_cursor
from consensus.state.read.view import ReadTxn
from consensus.system import atomic_file
from consensus.system.backoff import retry_after_seconds
from node.config.schema import Config
from node.features.identity.audit.chain import to_milliseconds
from node.features.identity.audit.checkpoints import CHECKPOINTS, AuditCheckpoint, stored_checkpoints
from node.features.identity.audit.files import START, Position, scan_files
from node.features.identity.audit.queries import cursor_range, read_changes
from node.management.controllers import Controller, ControllerContext
from node.metadata.jobs import report_problem
from node.metadata.watch import EVENTS
from node.outbound import OutboundError, unguarded_client
from node.telemetry.audit import AUDIT_DIRECTORY, CATEGORIES, AuditRecord
from node.units import format_count

BATCH_SECONDS = 1.0  # How long records accumulate before they are sent.
TIMEOUT_SECONDS = 10.0
DISABLED_SECONDS = 3600.0  # How long a leader without an endpoint keeps the events for a leader that has one.
BATCH_SIZE = 1000
BATCH_BYTES = 512 * 1024
MAX_RESPONSE_BYTES = 64 * 1024
REJECTION_SECONDS = 86400.0  # How long the check `jobs` warns of records that the collector has rejected.

_NOT_ACCEPTED = "the collector at audit.otlp_endpoint did not accept the records"

log = logging.getLogger(__name__)

_Logs = Mapping[str, AuditRecord | AuditCheckpoint]  # The keys are unique ids, with which duplicates can be dropped.


async def export_files(context: ControllerContext) -> None:
    """Send the records in this member's audit files."""
    config = context.config
    directory = config.data / AUDIT_DIRECTORY
    positions_file = directory / "exported"
    positions: dict[str, Position] = {}
    with suppress(FileNotFoundError, *DECODE_ERRORS):
        positions = msgspec.json.decode(positions_file.read_bytes(), type=dict[str, Position])

    while config.audit.otlp_endpoint:
        saved = dict(positions)
        has_more = False
        for category in CATEGORIES:
            start = positions.get(category, START)
            scan = await asyncio.to_thread(scan_files, directory / category, config.node.name, start, BATCH_BYTES)
            await _send(context, {record.id: record for _, record in scan.records})
            if scan.end != start:
                positions[category] = scan.end
            has_more |= scan.reached is not None

        if positions != saved:
            with suppress(OSError):  # If the disk is full, the export continues, and a restart repeats some records.
                await asyncio.to_thread(atomic_file.put, positions_file, msgspec.json.encode(positions))
        await asyncio.sleep(0 if has_more else BATCH_SECONDS)


async def export_events(context: ControllerContext) -> None:
    """Send the events, and each checkpoint together with the event that stored it.

    This reads the rows as audit records instead of using `context.events`, because a damaged row must be sent too.
    """
    changes = context.watch(EVENTS)
    while context.config.audit.otlp_endpoint:
        logs, cursor, has_more = await context.read_local(partial(_next_events, context.name))
        if logs:
            await _send(context, logs)
            await context.propose_or_raise(SaveCursor(context.name, cursor))
        if not has_more:
            await asyncio.sleep(BATCH_SECONDS)
            await changes.wait()

    async for _ in context.every(DISABLED_SECONDS):  # The cursor of an earlier export must not delay trimming.
        saved, cursors = await context.read_local(lambda txn: (controller_cursor(txn, context.name), cursor_range(txn)))
        if saved not in (None, cursors.latest):
            await context.propose_or_raise(SaveCursor(context.name, cursors.latest))


def _next_events(controller: str, txn: ReadTxn) -> tuple[_Logs, int, bool]:
    """Return the next batch to export, the cursor of its last event, and whether more may follow."""
    saved = controller_cursor(txn, controller) or 0
    events, is_full = read_changes(txn, max(saved, cursor_range(txn).anchor), BATCH_SIZE)
    if not events:
        return {}, 0, False

    logs: dict[str, AuditRecord | AuditCheckpoint] = {f"event/{event.hash}": event for event in events}
    new_checkpoints = {event.resource for event in events if event.resource.startswith(f"{CHECKPOINTS.name}/")}
    if new_checkpoints:
        for name, checkpoint in stored_checkpoints(txn).items():
            if f"{CHECKPOINTS.name}/{name}" in new_checkpoints:
                logs[f"checkpoint/{checkpoint.hash}"] = checkpoint
    return logs, events[-1].cursor, is_full


async def _send(context: ControllerContext, logs: _Logs) -> None:
    """Send records to the collector, and report those that it rejects for good. Raises ConnectionError.

    OTLP forbids repeating a request after 400. A wrong address can answer with 400 too, so records are given up only
    if the collector accepts an empty request.
    """
    if not logs:
        return
    if await _post(context, logs):
        return
    if not await _post(context, {}):
        raise ConnectionError(f"{_NOT_ACCEPTED}: status 400")

    if len(logs) == 1:
        _report_rejected(context, f"the record {next(iter(logs))}, with status 400")
        return
    items = list(logs.items())
    middle = len(items) // 2
    await _send(context, dict(items[:middle]))
    await _send(context, dict(items[middle:]))


async def _post(context: ControllerContext, logs: _Logs) -> bool:
    """Send one request, and return False after 400. After any other refusal, wait for its Retry-After and raise."""
    import aiohttp

    config = context.config
    url = f"{config.audit.otlp_endpoint.rstrip('/')}/v1/logs"
    headers = {"content-type": "application/x-protobuf"}
    timeout = aiohttp.ClientTimeout(TIMEOUT_SECONDS)
    body = _encode(config, logs)
    pause_seconds = 0
    try:
        async with (
            unguarded_client() as client,
            client.post(url, data=body, headers=headers, timeout=timeout, allow_redirects=False) as response,
        ):
            if 200 <= response.status < 300:
                _check_partial_success(context, await response.content.read(MAX_RESPONSE_BYTES))
                return True
            if response.status == 400:
                return False
            problem = f"status {response.status}"
            pause_seconds = retry_after_seconds(response.headers)
    except OutboundError as error:
        problem = str(error)
    except (aiohttp.ClientError, TimeoutError) as error:
        problem = type(error).__name__  # The message could contain a password from the URL.

    reason = f"{_NOT_ACCEPTED}: {problem}"
    if pause_seconds:
        report_problem(context.name, reason, pause_seconds)
        await asyncio.sleep(pause_seconds)
    raise ConnectionError(reason)


def _check_partial_success(context: ControllerContext, body: bytes) -> None:
    from google.protobuf.message import DecodeError
    from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceResponse

    with suppress(DecodeError):  # Some collectors answer with a text.
        partial_success = ExportLogsServiceResponse.FromString(body).partial_success
        if count := partial_success.rejected_log_records:
            _report_rejected(context, f"{format_count(count, 'record')}: {partial_success.error_message[:200]}")


def _report_rejected(context: ControllerContext, records: str) -> None:
    reason = f"the collector at audit.otlp_endpoint has rejected {records}. `meridian audit list` still has them"
    log.error("audit_export_rejected", extra={"reason": reason})
    report_problem(context.name, reason, REJECTION_SECONDS)


def _encode(config: Config, logs: _Logs) -> bytes:
    from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

    request = ExportLogsServiceRequest()
    source = request.resource_logs.add()
    for key, value in {"service.name": "meridian", "service.instance.id": config.node.name}.items():
        source.resource.attributes.add(key=key).value.string_value = value

    scope = source.scope_logs.add()
    scope.scope.name = "meridian.audit"

    for uid, record in logs.items():
        event_name = record.type if isinstance(record, AuditRecord) else "checkpoint.signed"
        entry = scope.log_records.add(event_name=event_name)
        with suppress(ValueError, TypeError):  # A damaged time must not block the export.
            entry.time_unix_nano = 1_000_000 * to_milliseconds(datetime.fromisoformat(record.time))
        entry.body.string_value = msgspec.json.encode(record).decode()
        entry.attributes.add(key="log.record.uid").value.string_value = uid
    return bytes(request.SerializeToString())


FILE_CONTROLLER = Controller("audit-file-export", export_files, on_every_member=True, writes_elsewhere=True)
EVENT_CONTROLLER = Controller("audit-event-export", export_events, writes_elsewhere=True)
