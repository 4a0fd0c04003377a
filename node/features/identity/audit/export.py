"""The export of audit records as OpenTelemetry logs, with OTLP over HTTP.

Every member sends its own files, and the leader sends the events and the checkpoints. A position is saved only after
the collector has accepted the records before it, so each record is sent at least once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.state.commands import SaveCursor
from consensus.state.events import controller_cursor
from consensus.state.view import ReadTxn
from consensus.system import atomic_file
from node.config.schema import Config
from node.features.identity.audit.chain import cursor_range, read_changes, to_milliseconds
from node.features.identity.audit.checkpoints import CHECKPOINT_KIND, AuditCheckpoint, stored_checkpoints
from node.features.identity.audit.files import START, Position, scan_files
from node.features.identity.audit.metrics import AUDIT_EXPORTED
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import EVENTS
from node.telemetry.audit import AUDIT_DIRECTORY, CATEGORIES, AuditRecord

BATCH_SECONDS = 1.0  # How long records accumulate before they are sent.
TIMEOUT_SECONDS = 10.0
DISABLED_SECONDS = 3600.0  # How long a leader without an endpoint keeps the events for a leader that has one.
BATCH_SIZE = 1000
BATCH_BYTES = 512 * 1024

_Logs = Mapping[str, AuditRecord | AuditCheckpoint]  # The keys are unique ids, with which duplicates can be dropped.


async def export_files(context: ControllerContext) -> None:
    """Send the records in this member's audit files."""
    config = context.config
    directory = context.config.data / AUDIT_DIRECTORY
    positions: dict[str, Position] = {}
    with suppress(FileNotFoundError, *DECODE_ERRORS):
        positions = msgspec.json.decode((directory / "exported").read_bytes(), type=dict[str, Position])
    while config.audit.otlp_endpoint:
        saved = dict(positions)
        has_more = False
        for category in CATEGORIES:
            start = positions.get(category, START)
            scan = await asyncio.to_thread(scan_files, directory / category, config.node.name, start, BATCH_BYTES)
            await _send(config, {record.id: record for _, record in scan.records})
            positions |= {category: scan.end} if scan.end != start else {}
            has_more |= scan.reached is not None
        if positions != saved:
            with suppress(OSError):  # If the disk is full, the export continues, and a restart repeats some records.
                await asyncio.to_thread(atomic_file.put, directory / "exported", msgspec.json.encode(positions))
        await asyncio.sleep(0 if has_more else BATCH_SECONDS)


async def export_events(context: ControllerContext) -> None:
    """Send the events, and each checkpoint together with the event that stored it.

    This reads the rows as audit records instead of using `context.events`, because a damaged row must be sent too.
    """
    changes = context.watch(EVENTS)
    while context.config.audit.otlp_endpoint:
        logs, cursor = await context.read(partial(_next_events, context.name))
        if logs:
            await _send(context.config, logs)
            await context.propose(SaveCursor(context.name, cursor))
        if len(logs) < BATCH_SIZE:
            await asyncio.sleep(BATCH_SECONDS)
            await changes.wait()

    async for _ in context.every(DISABLED_SECONDS):  # The cursor of an earlier export must not delay trimming.
        saved, (_anchor, latest) = await context.read(lambda t: (controller_cursor(t, context.name), cursor_range(t)))
        if saved not in (None, latest):
            await context.propose(SaveCursor(context.name, latest))


def _next_events(controller: str, txn: ReadTxn) -> tuple[_Logs, int]:
    events = read_changes(txn, max(controller_cursor(txn, controller) or 0, cursor_range(txn)[0]), BATCH_SIZE)
    logs: dict[str, AuditRecord | AuditCheckpoint] = {f"event/{each.hash}": each for each in events}
    if resources := {each.resource for each in events if each.resource.startswith(f"{CHECKPOINT_KIND}/")}:
        stored = stored_checkpoints(txn).items()
        logs |= {f"checkpoint/{each.hash}": each for name, each in stored if f"{CHECKPOINT_KIND}/{name}" in resources}
    return logs, events[-1].cursor if events else 0


async def _send(config: Config, logs: _Logs) -> None:
    """Send records to the collector. Raises ConnectionError unless it accepts them."""
    if not logs:
        return
    import aiohttp

    url = f"{config.audit.otlp_endpoint.rstrip('/')}/v1/logs"
    headers = {"content-type": "application/x-protobuf"}
    timeout = aiohttp.ClientTimeout(TIMEOUT_SECONDS)
    body = _encode(config, logs)
    try:
        async with aiohttp.request(
            "POST", url, data=body, headers=headers, timeout=timeout, allow_redirects=False
        ) as r:
            problem = "" if 200 <= r.status < 300 else f"status {r.status}"
    except (aiohttp.ClientError, TimeoutError) as error:
        problem = type(error).__name__  # The message could contain a password from the URL.
    if problem:
        raise ConnectionError(f"the collector at audit.otlp_endpoint did not accept the records: {problem}")
    AUDIT_EXPORTED.inc(len(logs))


def _encode(config: Config, logs: _Logs) -> bytes:
    from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

    request = ExportLogsServiceRequest()
    source = request.resource_logs.add()
    for key, value in {"service.name": "meridian", "service.instance.id": config.node.name}.items():
        source.resource.attributes.add(key=key).value.string_value = value
    scope = source.scope_logs.add()
    scope.scope.name = "meridian.audit"
    for uid, each in logs.items():
        entry = scope.log_records.add(event_name=each.type if isinstance(each, AuditRecord) else "checkpoint.signed")
        with suppress(ValueError, TypeError):  # A damaged time must not block the export.
            entry.time_unix_nano = 1_000_000 * to_milliseconds(datetime.fromisoformat(each.time))
        entry.body.string_value = msgspec.json.encode(each).decode()
        entry.attributes.add(key="log.record.uid").value.string_value = uid
    return bytes(request.SerializeToString())


FILE_CONTROLLER = Controller("audit-file-export", export_files, on_every_member=True)
EVENT_CONTROLLER = Controller("audit-event-export", export_events)
