"""Usage reports on one node: what counts, who sees it, and what survives failures."""

from __future__ import annotations

import csv
import io
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from consensus.state.apply import usage as handlers
from consensus.state.commands.usage import DAY_MS, MAX_COUNTS, RecordUsage, UsageCount, UsageKind
from consensus.system import clock
from node.features.identity.pulls import file as pulls_file
from node.features.lifecycle.usage import history, metrics, queries, sending, stored
from node.features.lifecycle.usage.export import safe_cell
from node.features.lifecycle.usage.periods import parse_month
from node.features.lifecycle.usage.recorder import Recorder
from node.features.lifecycle.usage.reports import date_of
from node.features.lifecycle.usage.usage_file import UsageFile
from tests.support.access import secured_node
from tests.support.console.client import Browser
from tests.support.gateway.controllers import controller_context
from tests.support.gateway.pulls import pull_of
from tests.support.lifecycle.retention import Repo
from tests.support.management import Json, ManagedNode, document, managed_node, problems
from tests.support.waiting import until

NOON_MS = 20_000 * DAY_MS + DAY_MS // 2
TODAY = 20_000
DIGEST = "sha256:" + "a" * 64


@pytest.fixture(autouse=True)
def short_waits_at_noon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the tests away from midnight."""
    wall_ms = clock.wall_ms
    offset_ms = NOON_MS - wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() + offset_ms)
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0.005)
    monkeypatch.setattr(sending, "FLUSH_INTERVAL_MS", 0)
    monkeypatch.setattr(sending, "FLUSH_TIMEOUT_SECONDS", 60)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as running:
        yield running


async def pulls(api: ManagedNode, project: str, by: str = "repository", **parameters: Any) -> dict[str, int]:
    items = await api.items(f"/usage/{project}/pulls", by=by, **parameters)
    return {item["digest"] or item["repository"]: item["pulls"] for item in items}


async def expect_pulls(api: ManagedNode, project: str, expected: dict[str, int], by: str = "repository") -> None:
    async def matches() -> bool:
        return await pulls(api, project, by) == expected

    await until(matches)


async def stored_bytes(api: ManagedNode) -> dict[str, int]:
    return {item["project"]: item["stored"][0]["size_bytes"] for item in await api.items("/usage", limit=1)}


async def record(api: ManagedNode, source: str, *counts: UsageCount, member: str = "eu-1", until_day: int = 0) -> None:
    """Add a batch of a file that began to count 200 days ago, and whose store has the file's name."""
    now_ms = clock.cluster_ms()
    until_ms = until_day * DAY_MS or now_ms
    await api.node.proposer.propose(
        RecordUsage(source, 1, member, "eu", source, now_ms - 200 * DAY_MS, until_ms, counts)
    )


def project_pulls(day: int, amount: int, project: str = "team") -> UsageCount:
    return UsageCount(day, UsageKind.PROJECT_PULLS, project, "", "", amount)


def gaps(report: Json) -> list[tuple[str, str, str]]:
    return [(gap["member"], gap["first_day"], gap["last_day"]) for gap in report["period"]["gaps"]]


def text(day: int) -> str:
    return date_of(day).isoformat()


async def test_the_requests_for_an_image_are_one_pull_on_either_path(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node, node.real_server() as server:
        repo = Repo(node.admin)
        platform = await repo.image()
        index = await repo.index("v1", platform)
        signature = await repo.image(subject=platform)
        reader = await node.bearer(await node.robot("ci", "reader", "team/**"), "repository:team/app:pull")

        for method, reference in (
            ("HEAD", "v1"),
            ("GET", index),
            ("GET", platform),
            ("GET", signature),
        ):
            response = await server.send_on_both_paths(f"/v2/team/app/manifests/{reference}", reader, method)
            assert response.status_code == 200
        await server.send_on_both_paths("/v2/team/app/manifests/v1", reader, "HEAD")  # The content is cached now.
        assert (await server.send("/v2/team/app/manifests/v1", None)).status_code == 401
        await node.admin.post("/promotions", images=[{"source": "team/app:v1", "target": "team/prod:v1"}])

        await expect_pulls(node.admin, "team", {index: 4, platform: 2, signature: 2}, by="image")
        assert await pulls(node.admin, "team") == {"team/app": 4}
        assert len(await pulls(node.admin, "team", "image", limit=1)) == 3
        assert (await node.admin.get("/usage/team"))["days"][-1]["pulls"] == 4


async def test_a_shared_blob_counts_once_and_in_full_for_each_project(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored, "BLOBS_PER_STEP", 1)
    shared = await api.node.push_blob("a/one", b"s" * 1000)
    await api.node.push_blob("a/one", b"a" * 30)
    await api.node.commit_pending()
    assert await stored_bytes(api) == {"a": 1030}

    for repository in ("a/two", "b/one"):
        await api.node.push_blob(repository, b"s" * 1000)
    assert await stored_bytes(api) == {"a": 1030, "b": 1000}

    (await api.node.client.delete(f"/v2/b/one/blobs/{shared}")).raise_for_status()
    assert await stored_bytes(api) == {"a": 1030, "b": 0}


async def test_a_report_without_new_counts_writes_nothing(api: ManagedNode) -> None:
    await Repo(api).image("v1")
    await api.get("/usage")
    applied = api.node.state_reader.read_blocking(lambda txn: txn.applied)
    await api.get("/usage")
    assert api.node.state_reader.read_blocking(lambda txn: txn.applied) == applied


async def test_members_see_only_their_own_projects(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        reader = await node.robot("everywhere", "reader", "**")
        for repository in ("own/app", "own/secret", "open/base", "hidden/app", "own"):
            await Repo(node.admin, repository).image("v1")
            assert await node.pull(repository, reader) == 200
        await node.admin.apply(document("Project", "open", {"public": True}))
        member = await node.robot("member", "reader", "own/**")
        guest = await node.robot("guest", "reader", "own/app")
        auditor = await node.robot("auditor", "auditor", "**")

        async def projects(sender: Any) -> list[str]:
            return [item["project"] for item in (await node.call(sender, "GET", "/usage")).json()["items"]]

        assert await projects(auditor) == ["hidden", "open", "own"]
        assert await projects(member) == ["own"]
        assert await projects(guest) == []
        for path in ("/usage/open", "/usage/hidden", "/usage/absent", "/usage/hidden/pulls", "/usage/open/pulls"):
            assert (await node.call(member, "GET", path)).status_code == 403
            assert (await node.call(None, "GET", path)).status_code == 401
        for path, fields in (
            ("/usage/own", {}),
            ("/usage/own/pulls", {}),
            ("/usage/own/pulls", {"repository": "own/secret"}),
        ):
            assert (await node.call(guest, "GET", path, **fields)).status_code == 403
        assert (await node.call(guest, "GET", "/usage/hidden/pulls", repository="own/app")).status_code == 400

        await expect_pulls(node.admin, "own", {"own": 1, "own/app": 1, "own/secret": 1})
        visible = (await node.call(guest, "GET", "/usage/own/pulls", repository="own/app")).json()["items"]
        assert [item["repository"] for item in visible] == ["own/app"]
        top = (await node.call(member, "GET", "/usage/own")).json()["top_repositories"]
        assert [item["repository"] for item in top] == ["own/app", "own/secret"]


async def test_an_unknown_name_is_an_error_only_for_callers_who_may_see_its_usage(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        admin = node.admin
        await admin.apply(document("Project", "empty", {}))
        for repository in ("team/app", "bare", "typo-x/app", "typo0/app"):
            await admin.node.push_blob(repository, b"layer")
        await record(admin, "disk", project_pulls(TODAY - 1, 3, "former"))
        guest = await node.robot("guest", "reader", "team/missing")

        # Nothing was stored yesterday, so that a repository cannot be found through its counts.
        yesterday = {"last_day": text(TODAY - 1)}
        for suffix in ("", "/pulls"):
            for project in ("empty", "team", "bare", "former"):
                assert (await admin.client.get(f"/usage/{project}{suffix}", params=yesterday)).status_code == 200
            response = await admin.client.get(f"/usage/typo{suffix}")
            assert "there is no project named typo" in problems(response, 404)[""]

            unknown = await node.call(guest, "GET", f"/usage/typo{suffix}")
            existing = await node.call(guest, "GET", f"/usage/bare{suffix}")
            assert problems(unknown, 403)[""] == problems(existing, 403)[""].replace("bare", "typo")

        assert await pulls(admin, "team", repository="team/app") == {}
        missing = await node.call(guest, "GET", "/usage/team/pulls", repository="team/missing")
        assert problems(missing, 404)[""] == "the repository team/missing does not exist"
        assert (await node.call(guest, "GET", "/usage/team/pulls", repository="team/other")).status_code == 403


async def test_counts_survive_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(pulls_file, "FLUSH_SECONDS", 3600)
        async with secured_node(tmp_path) as node:
            await Repo(node.admin).image("v1")
            assert await node.pull("team/app", await node.robot("ci", "reader", "team/**")) == 200
    async with managed_node(tmp_path) as api:
        assert await pulls(api, "team") == {"team/app": 1}


async def test_a_batch_that_is_sent_again_counts_once(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"team/app{number}" for number in range(2 * MAX_COUNTS)]
    with closing(UsageFile(api.node.directory)) as file:
        file.add(UsageCount(TODAY, UsageKind.REPOSITORY_PULLS, "team", name, "", 1) for name in names)

    def fail(*_: object) -> None:
        raise apsw.IOError("disk I/O error")

    with monkeypatch.context() as patch:
        patch.setattr(UsageFile, "acknowledge", fail)
        report = await api.get("/usage/team/pulls", limit=1000)
    assert len(report["items"]) == MAX_COUNTS
    assert any("eu-1 has not sent its counts" in gap["reason"] for gap in report["period"]["gaps"])

    assert await pulls(api, "team") == dict.fromkeys(names, 1)
    assert gaps(await api.get("/usage/team")) == [("", text(TODAY - 29), text(TODAY))]


async def test_counts_that_cannot_be_written_wait_in_memory(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    def fail(_: object, counts: list[UsageCount]) -> None:
        attempts.append(counts)
        raise apsw.IOError("database or disk is full")

    monkeypatch.setattr(handlers, "MAX_DAILY_NAMES", 2)
    with closing(Recorder(api.node.directory)) as recorder, monkeypatch.context() as patch:
        patch.setattr("node.features.lifecycle.usage.recorder.add_counts", fail)
        for number in range(10):
            recorder.record_pull(pull_of("noisy/app", f"sha256:{number:064x}"))
        await until(lambda: attempts)
        recorder.record_pull(pull_of("quiet/app", DIGEST))
        await until(lambda: any(count.project == "quiet" for count in attempts[-1]))

    assert await pulls(api, "quiet", "image") == {DIGEST: 1}
    assert await pulls(api, "noisy") == {"noisy/app": 10}
    assert sorted((await pulls(api, "noisy", "image")).values()) == [1, 1, 8]


async def test_each_project_has_its_own_daily_limit_on_names(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "MAX_DAILY_NAMES", 2)
    for source, names in (("one", ["a/1", "a/2", "a/3"]), ("two", ["a/4", "a/1", "b/1"])):
        await record(
            api, source, *(UsageCount(TODAY, UsageKind.REPOSITORY_PULLS, name[0], name, "", 1) for name in names)
        )
    assert await pulls(api, "a", limit=1) == {"": 2, "a/1": 2, "a/2": 1}
    assert await pulls(api, "b") == {"b/1": 1}


async def test_a_past_period_has_its_own_totals_and_averages(api: ManagedNode) -> None:
    counts = [project_pulls(TODAY - 11, 100), project_pulls(TODAY - 10, 1), project_pulls(TODAY - 8, 2)]
    for age, size_bytes in ((10, 100), (8, 500), (7, 9000)):
        counts.append(UsageCount(TODAY - age, UsageKind.STORED_BYTES, "", "eu", "disk", 0))
        counts.append(UsageCount(TODAY - age, UsageKind.STORED_BYTES, "team", "eu", "disk", size_bytes))
        counts.append(UsageCount(TODAY - age, UsageKind.MOVED_BYTES, "team", "eu", "us", 7))
    await record(api, "disk", *counts)

    report = await api.get("/usage/team", first_day=text(TODAY - 10), last_day=text(TODAY - 8))
    assert report["total"] == {
        "project": "team",
        "pulls": 3,
        "stored": [{"region": "eu", "size_bytes": 500, "average_bytes": 300}],
        "moved": [{"source": "eu", "destination": "us", "size_bytes": 14}],
    }
    assert [day["stored_bytes"] for day in report["days"]] == [100, None, 500]
    assert gaps(report) == [("eu-1", text(TODAY - 9), text(TODAY - 9))]


async def test_days_before_the_first_count_are_unknown_and_not_zero(api: ManagedNode) -> None:
    await api.apply(document("Project", "team", {}))
    report = await api.get("/usage/team", first_day=text(TODAY - 120))
    assert [day["pulls"] for day in report["days"]] == [None] * 99 + [0]
    assert gaps(report) == [("", text(TODAY - 120), text(TODAY - 100)), ("", text(TODAY - 99), text(TODAY))]
    assert (await api.get("/usage/team", last_day=text(TODAY - 1)))["total"]["pulls"] is None

    for period in ({"last_day": text(TODAY - 100)}, {"first_day": "9999-12-31"}, {"last_day": "0001-01-01"}):
        assert problems(await api.client.get("/usage", params=period))


async def test_history_outlives_its_member_until_it_is_too_old(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "MAX_TRIMMED_ROWS", 1)
    counts = [project_pulls(TODAY - age, 1) for age in (101, 100, 99, 5)]
    await record(api, "old-disk", *counts, member="eu-0", until_day=TODAY - 5)
    await history.trim_once(controller_context(api))

    (source,) = api.node.state_reader.read_blocking(queries.usage_sources)
    assert source.ended_ms
    assert not api.node.state_reader.read_blocking(lambda txn: queries.has_counts_before(txn, TODAY - 99))
    report = await api.get("/usage/team", first_day=text(TODAY - 99))
    assert report["total"]["pulls"] == 2
    assert ("eu-0", text(TODAY - 5), text(TODAY)) in gaps(report)


def test_metrics_name_only_the_largest_projects() -> None:
    series = metrics.largest({f"p{number}": number for number in range(1, 24)})
    assert series == {f"p{number}": number for number in range(4, 24)} | {"(other)": 6}


@pytest.mark.parametrize("cell", ["=1+1", "+1", "-1", "@SUM(A1)", "\t=1", "\r=1", " =1"])
def test_csv_cells_are_never_formulas(cell: str) -> None:
    assert safe_cell(cell) == f"'{cell}"


def test_months() -> None:
    assert text(TODAY) == "2024-10-04"
    assert [str(day) for day in parse_month("last")] == ["2024-09-01", "2024-09-30"]
    assert [str(day) for day in parse_month("2024-02")] == ["2024-02-01", "2024-02-29"]
    with pytest.raises(ValueError, match="expected a month"):
        parse_month("2024-13")


async def test_console_shows_charts_and_sends_the_csv(api: ManagedNode) -> None:
    await record(
        api, "disk", project_pulls(TODAY, 1234), UsageCount(TODAY, UsageKind.MOVED_BYTES, "team", "=eu", "us", 7)
    )
    browser = Browser(api, "http://localhost")
    assert "1,234" in (await browser.get("/ui/activity/usage")).text
    assert f"<title>{text(TODAY)}: 1,234</title>" in (await browser.get("/ui/activity/usage/team")).text

    for path in ("/ui/activity/usage", "/ui/activity/usage/team"):
        rows = csv.DictReader(io.StringIO((await browser.get(f"{path}?format=csv&month=this")).text))
        figures = [(row["project"], row["metric"], row["region"], row["value"]) for row in rows]
        assert {("team", "pulls", "", "1234"), ("team", "moved_bytes", "'=eu", "7"), ("", "incomplete", "", "")} <= {
            *figures
        }
