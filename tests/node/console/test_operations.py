"""The pages about backups, other registries and regions show the true state."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import pytest

from node.console.client import ConsoleClient
from node.errors import UpstreamUnavailable
from node.features.external.mirrors.status import MirrorStatus, write_report
from node.features.operations.backup import schedule
from node.features.operations.backup.streams import BackupError
from node.features.operations.members.status import ClusterStatus, MemberRow, get_cluster_status
from node.features.operations.regions.api import (
    DrainStatus,
    RegionList,
    RegionMember,
    RegionStatus,
    get_drain,
    list_regions,
)
from node.features.reports.pages.overview import missing_bytes
from replication.reports import BacklogReport
from tests.support.console.client import Browser, Document
from tests.support.management import document, managed_node
from tests.support.stepped_jobs import stepped_job

BACKUPS = "/ui/operations/backups"


def text_of(response: httpx.Response) -> str:
    return " ".join(Document(response).text.split())


async def test_a_backup_runs_on_request_and_an_overdue_one_is_due(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempt = AsyncMock(side_effect=BackupError("the disk is full"))
    monkeypatch.setattr(schedule, "_open_destination", attempt)
    async with managed_node(data_dir) as api:
        await api.apply(document("BackupSchedule", "daily", {"destination": "/backups", "passphrase": "a"}))
        browser = Browser(api, "http://localhost")
        async with stepped_job(api, schedule.BackupJob, "backup", monkeypatch) as job:
            await job.step_at(job.now_ms)
            assert "in 15 minutes" in text_of(await browser.get(BACKUPS))
            await browser.submit(BACKUPS, "Run now")
            await job.step_at(job.now_ms)
            assert attempt.call_count == 2

            job.now_ms += 1000 * (schedule.RETRY_SECONDS + 480)
            text = text_of(await browser.get(BACKUPS))
            assert ("due or running" in text, " ago" in text) == (True, False)


async def test_a_mirror_that_residency_restricts_gives_warnings(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        await api.node.push_image("team/app", "v1")
        await api.apply(document("ResidencyRule", "team", {"repositories": ["team/**"], "denied_regions": ["us"]}))
        spec = {"url": "https://other.example", "repositories": ["team/**"]}
        for region, effect in (("eu", "expose"), ("", "warn")):
            preview = await api.apply(document("Mirror", "spare", spec | {"region": region}), dry_run=True)
            assert [(found["effect"], found["count"]) for found in preview["impact"]["consequences"]] == [(effect, 1)]

        result = await api.apply(document("Mirror", "spare", spec))
        (warning,) = result["warnings"]
        assert warning.startswith("Mirror spare skips repositories that residency rules deny, such as team/app")

        version = result["changes"][0]["after"]["version"]
        status = MirrorStatus(name="spare", version=version, target="other.example", state="ok", skipped=1)
        write_report(api.services.this_member, [status])
        text = text_of(await Browser(api, "http://localhost").get("/ui/policies/registries"))
        assert ("Skips images" in text, "OK" in text) == (True, False)


async def test_other_registries_show_a_failing_cache(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with managed_node(data_dir) as api:
        ping = AsyncMock(side_effect=["eu-1", UpstreamUnavailable("the login was refused")])
        monkeypatch.setattr(type(api.services.registry.upstreams), "ping", ping)
        await api.apply(document("Upstream", "hub", {"url": "https://other.example", "prefix": "hub"}))
        browser = Browser(api, "http://localhost")
        page = Document(await browser.get("/ui/policies/registries"))
        (path,) = (attributes["data-url"] for _, attributes in page.elements if attributes.get("id") == "caches")
        assert "hub/** OK" in text_of(await browser.get(path))
        assert "hub/** Failingthe login was refused" in text_of(await browser.get(path))


async def test_a_drained_region_stays_drained_when_it_is_stopped(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = (
        MemberRow("eu-1", "eu", "leader", True, True),
        MemberRow("us-1", "us", "learner", False, False, failure="refused"),
    )
    own_region = RegionStatus("eu", False, (RegionMember("eu-1", "", healthy=True),))
    replies = {
        get_cluster_status.name: ClusterStatus(
            "id", 6, "eu-1", True, 0, {"eu": False, "us": True}, rows, drained_regions=("us",)
        ),
        get_drain.name: DrainStatus("us", drained=True, safe_to_stop=False, waiting_for=("a response from us-1",)),
        list_regions.name: RegionList(
            (own_region, RegionStatus("us", True, (RegionMember("us-1", "", healthy=False),)))
        ),
    }
    real_call = ConsoleClient.call

    async def call(client: ConsoleClient, operation: Any, request: Any) -> Any:
        return replies.get(operation.name) or await real_call(client, operation, request)

    monkeypatch.setattr(ConsoleClient, "call", call)
    async with managed_node(data_dir) as api:
        browser = Browser(api, "http://localhost")
        assert "us Drained Its members do not respond." in text_of(await browser.get("/ui/operations"))
        overview = text_of(await browser.get("/ui/operations/overview"))
        assert ("Drained" in overview, "no contact" in overview, "Unreachable" in overview) == (True, True, False)


def test_the_backlog_counts_a_second_copy_in_transit() -> None:
    transfers = [Mock(size_bytes=1000, received_bytes=300)]
    for required, expected in ((0, 700), (5000, 5000)):
        backlog = BacklogReport(policy=1, blobs=1, size_bytes=required, complete=True)
        assert missing_bytes(Mock(backlog=backlog, transfers=transfers)) == expected
