"""The export over OTLP to a real HTTP receiver, and the expiry of old files."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest, ExportLogsServiceResponse

from consensus.state.commands.events import SaveCursor
from consensus.state.read.events import controller_cursor
from node.features.identity.audit import export, files
from node.management.controllers import ControllerContext
from node.telemetry.audit import AuditType, audit_files
from tests.support.gateway.audit import record
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode, managed_node
from tests.support.sleeps import replace_sleep
from tests.support.waiting import until


class Collector:
    """An OTLP receiver that responds with `status`, and keeps the name, id and body of each log that it accepts."""

    def __init__(self) -> None:
        self.status = 200
        self.headers: dict[str, str] = {}
        self.body = b""
        self.bad_text = b""  # A request that contains it gets 400.
        self.logs: list[tuple[str, str, Any]] = []

    async def handle(self, request: web.BaseRequest) -> web.Response:
        assert (request.path, request.content_type) == ("/v1/logs", "application/x-protobuf")
        if self.bad_text and self.bad_text in await request.read():
            return web.Response(status=400)
        (source,) = ExportLogsServiceRequest.FromString(await request.read()).resource_logs
        assert [each.value.string_value for each in source.resource.attributes] == ["meridian", "eu-1"]
        for log in source.scope_logs[0].log_records if self.status == 200 else ():
            assert log.time_unix_nano > 10**18
            self.logs.append((log.event_name, log.attributes[0].value.string_value, json.loads(log.body.string_value)))
        return web.Response(status=self.status, headers=self.headers, body=self.body)


@pytest.fixture
def collector() -> Collector:
    return Collector()


@pytest.fixture
async def api(data_dir: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManagedNode]:
    for name, value in {"BATCH_SECONDS": 0.005, "BATCH_SIZE": 2, "BATCH_BYTES": 1}.items():
        monkeypatch.setattr(export, name, value)
    async with RawTestServer(collector.handle) as server:
        endpoint = f"http://user:hunter2@127.0.0.1:{server.port}/"
        async with managed_node(data_dir, audit={"otlp_endpoint": endpoint}) as api:
            yield api


@asynccontextmanager
async def running(
    job: Callable[[ControllerContext], Awaitable[None]], context: ControllerContext
) -> AsyncIterator[None]:
    task = asyncio.ensure_future(job(context))
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def saved_cursor(api: ManagedNode) -> int | None:
    return api.services.state.read_blocking(lambda txn: controller_cursor(txn, "audit"))


async def test_files_are_sent_once_across_an_outage_and_restarts(api: ManagedNode, collector: Collector) -> None:
    config, context = api.services.config, controller_context(api)
    saved = config.data / "audit/exported"
    record(config, (AuditType.LOGIN_FAILED, "a", ""), (AuditType.BLOB_PULLED, "b", "app"))
    async with running(export.export_files, context):
        await until(saved.exists)
    record(config, *[(AuditType.BLOB_PULLED, name, "app") for name in "cde"])
    collector.status = 503
    with pytest.raises(ConnectionError, match=r"did not accept the records: status 503$"):
        await export.export_files(context)
    collector.status = 200
    async with running(export.export_files, context):
        await until(lambda: len(collector.logs) >= 5)
    assert [body["principal"] for _, _, body in collector.logs] == [*"abcde"]
    assert [uid for _, uid, _ in collector.logs] == [each["id"] for each in await api.items("/audit/records")]
    assert collector.logs[0][0] == "login.failed"


async def test_events_and_checkpoints_are_sent_across_an_outage(api: ManagedNode, collector: Collector) -> None:
    await api.node.push_image("team/app", "v1")
    async with running(export.export_events, controller_context(api)):
        await until(lambda: saved_cursor(api) == 2)
    checkpoint = await api.post("/audit/checkpoints")
    collector.status = 429
    with pytest.raises(ConnectionError):
        await export.export_events(controller_context(api))
    collector.status = 200
    async with running(export.export_events, controller_context(api)):
        await until(lambda: saved_cursor(api) == 5)
    assert [body for _, _, body in collector.logs] == [*await api.items("/audit/records"), checkpoint]
    assert collector.logs[-1][0] == "checkpoint.signed"


async def test_record_that_the_collector_rejects_is_reported_and_stops_no_other(
    api: ManagedNode, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "report_problem", report := Mock())
    monkeypatch.setattr(export, "BATCH_BYTES", 100_000)
    context = controller_context(api)
    record(api.services.config, *[(AuditType.BLOB_PULLED, name, "app") for name in ("a", "b", "mallory", "c")])
    collector.status = 400
    with pytest.raises(ConnectionError, match=r"status 400$"):  # It refuses everything, so nothing is given up.
        await export.export_files(context)
    report.assert_not_called()

    collector.status = 200
    collector.bad_text = b"mallory"
    async with running(export.export_files, context):
        await until((api.services.config.data / "audit/exported").exists)
    assert [body["principal"] for _, _, body in collector.logs] == [*"abc"]
    assert report.call_count == 1


async def test_partial_success_is_reported(
    api: ManagedNode, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "report_problem", report := Mock())
    partial_success = {"rejected_log_records": 2, "error_message": "too old"}
    collector.body = ExportLogsServiceResponse(partial_success=partial_success).SerializeToString()
    await api.node.push_image("team/app", "v1")
    async with running(export.export_events, controller_context(api)):
        await until(lambda: saved_cursor(api) == 2)
    assert "has rejected 2 records: too old" in report.call_args.args[1]


async def test_export_waits_as_long_as_the_collector_asks(
    api: ManagedNode, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleep = AsyncMock()
    replace_sleep(monkeypatch, export, sleep)
    monkeypatch.setattr(export, "report_problem", Mock())  # Its record would outlive the test.
    await api.node.push_image("team/app", "v1")
    collector.status = 429
    collector.headers = {"Retry-After": "90"}
    with pytest.raises(ConnectionError):
        await export.export_events(controller_context(api))
    sleep.assert_awaited_once_with(90)


async def test_cursor_of_a_disabled_export_does_not_delay_trimming(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "DISABLED_SECONDS", 0.005)
    async with managed_node(data_dir) as api:
        await api.node.push_image("team/app", "v1")
        await api.services.proposer.propose(SaveCursor("audit", 1))
        async with running(export.export_events, controller_context(api)):
            await until(lambda: saved_cursor(api) == 2)


async def test_old_files_expire_once_the_clock_is_confirmed(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    config, answers = api.services.config, [True, False, False]
    record(config, (AuditType.LOGIN_FAILED, "a", ""), (AuditType.BLOB_PULLED, "b", "app"))
    (old,), (new,) = (audit_files(config.data / "audit" / name) for name in ("failed-logins", "pulls"))
    os.utime(old, (0, old.stat().st_mtime - config.audit.max_age_seconds - 60))
    monkeypatch.setattr(files, "EXPIRY_SECONDS", 0.001)
    context = replace(controller_context(api), is_clock_in_sync=lambda: asyncio.sleep(0, answers.pop()))
    async with running(files.expire_files, context):
        await until(lambda: not old.exists())
    assert (answers, new.exists()) == ([], True)
