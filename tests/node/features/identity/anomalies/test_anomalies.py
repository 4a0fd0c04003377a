"""Unusual activity is reported once, with its reason, and normal activity is not."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from consensus.state.commands.scans import Notice, RecordNotices
from consensus.state.read.events import Event
from node.features.identity.anomalies import controller, detector, summary
from node.features.identity.anomalies.detector import DAY_MS, HOUR_MS, WEEK_MS, ActivityDetector, PrincipalProfile
from node.features.identity.anomalies.summary import ActivityCursor, ActivitySummary, recent_activity, summarize
from node.telemetry.audit import AuditRecord, AuditType
from tests.support.access import advance_wall_clock
from tests.support.console.client import Browser, Document
from tests.support.gateway.audit import record
from tests.support.gateway.controllers import controller_context
from tests.support.lifecycle.webhooks import put_manifest
from tests.support.management import ManagedNode, managed_node
from tests.support.waiting import until

START = 3000 * WEEK_MS
LATER = START + WEEK_MS
HOME = "10.0.0.0/16"


def activity(principal: str = "robot:ci", region: str = "eu", network: str = HOME, **counts: int) -> ActivitySummary:
    return ActivitySummary(principal, region, {network}, set(range(counts.pop("pulls", 0))), **counts)


def trained(*summaries: ActivitySummary) -> ActivityDetector:
    result = ActivityDetector({})
    assert not [alarm for each in summaries for alarm in result.observe(each, START)]
    return result


@pytest.mark.parametrize(
    ("new", "signal", "reason"),
    [
        (activity(pulls=212), "mass-pull", "pulled 212 repositories in 10 minutes; its highest so far was 6"),
        (
            activity(deletes=150),
            "mass-delete",
            "deleted 150 tags and manifests in 10 minutes; its highest so far was 50",
        ),
        (activity(denials=40), "denials", "was denied 40 times in 10 minutes; its highest so far was 0"),
        (activity(region="us"), "new-region", f"used the region us from {HOME}; so far it had used only eu"),
        (
            activity(network="8.8.0.0/16"),
            "new-network",
            f"connected from 8.8.0.0/16; so far it had used 1 other network, most recently {HOME}",
        ),
    ],
)
def test_unusual_activity_is_reported_once(new: ActivitySummary, signal: str, reason: str) -> None:
    normal = activity(pulls=6, deletes=50)
    assert not trained(normal).observe(new, START + DAY_MS)
    assert not trained(normal).observe(activity(pulls=39, deletes=149, denials=39), LATER)
    subject = trained(normal)
    assert subject.observe(new, LATER) == [(signal, "robot:ci", f"robot:ci {reason}", None)]
    assert not subject.observe(new, LATER + 1000)
    assert not subject.observe(new, LATER + 2 * DAY_MS)


def test_slow_pulls_add_up_over_a_day_and_repeated_ones_do_not() -> None:
    subject = trained(activity(pulls=6))
    assert not [each for step in range(20) for each in subject.observe(activity(pulls=5), LATER + step)]
    batches = (ActivitySummary("robot:ci", "eu", repositories={*range(5 * n, 5 * n + 5)}) for n in range(12))
    alarms = [each for n, batch in enumerate(batches) for each in subject.observe(batch, LATER + (n + 1) * HOUR_MS)]
    assert [each[2] for each in alarms] == ["robot:ci pulled 50 repositories in a day; its highest so far was 6"]


def test_new_principal_has_higher_limits() -> None:
    subject = trained(activity())
    assert not subject.observe(activity("robot:new", pulls=159), LATER)
    assert subject.observe(activity("robot:new", pulls=160), LATER)


def test_failover_is_reported_only_for_the_first_principals_and_for_unknown_networks() -> None:
    names = [f"robot:{number}" for number in range(10)]
    subject = trained(activity(), *map(activity, names))
    assert [each[1] for name in names for each in subject.observe(activity(name, "us"), LATER)] == names[:3]
    assert subject.observe(activity(region="us", network="8.8.0.0/16"), LATER)


def test_reports_and_memory_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detector, "MAX_PRINCIPALS", 50)
    subject = trained(activity())
    alarms = [each for n in range(200) for each in subject.observe(activity(f"user:{n}", denials=999), LATER)]
    assert (len(alarms), len(subject.profiles)) == (detector.MAX_REPORTS_PER_HOUR, 50)
    assert subject.observe(activity(deletes=999), LATER)
    for week in range(100):
        subject.observe(activity(network=f"10.{week}.0.0/16", pulls=1), LATER + week * WEEK_MS)
    assert len(msgspec.msgpack.encode(subject.profiles["robot:ci"])) < 1000


def tag_event(day: float, digest: str, previous: str = "") -> Event:
    kind, time_ms = "tag.set" if digest else "tag.deleted", START + int(day * DAY_MS)
    return Event(
        0, 0, time_ms, kind, "robot:ci", "", "eu", "app", "1.2.3", digest or previous, previous, "", "", "", b""
    )


@pytest.mark.parametrize(
    ("history", "age"),
    [
        ([(0, "a"), (30, "b", "a")], "30 days"),
        ([(0, "a"), (30, "", "a"), (30, "b")], "30 days"),
        ([(0, "a"), (30, "", "a"), (30, "a"), (30, "b", "a")], "30 days"),
        ([(30, "b", "a")], "at least 31 days"),
        ([(30, "a")], ""),
        ([(29.5, "a"), (30, "b", "a")], ""),
        ([(0, "a"), (30, "", "a"), (30, "a")], ""),
        ([(0, "c"), (7, "d", "c"), (14, "a", "d"), (30, "b", "a")], ""),
    ],
)
def test_only_an_old_release_tag_that_moves_is_reported(history: list[Any], age: str) -> None:
    event, *earlier = (tag_event(*each) for each in reversed(history))
    reasons = [each[2] for each in trained(activity()).observe_tag(event, earlier, START - DAY_MS)]
    assert reasons == [f"robot:ci moved the release tag app:1.2.3, which had pointed to a for {age}"] * bool(age)


def test_summaries_leave_out_what_says_nothing_about_the_principal() -> None:
    records = [
        ("manifest.deleted", "system:retention", ""),
        ("login.failed", "user:a", "8.8.8.8"),
        ("login.succeeded", "user:a", "::ffff:10.0.3.4"),
        ("tag.deleted", "user:a", "2001:db8:5::1"),
        ("api.called", "user:a", "not an address"),
        ("manifest.pulled", "anonymous", "8.8.8.8"),
    ]
    assert summarize(AuditRecord("", *each, "eu") for each in records) == [
        ActivitySummary("user:a", "eu", {HOME, "2001:db8::/32"}, deletes=1, denials=1),
        ActivitySummary("anonymous", "eu"),
    ]


def test_saved_profiles_fit_in_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller, "MAX_BODY_BYTES", 1000)
    saved = controller._pack([(f"user:{n}", PrincipalProfile(n**5)) for n in range(500)])
    assert len(msgspec.json.encode(saved)) < 1000
    assert "user:499" in msgspec.msgpack.decode(zlib.decompress(saved.content))


@pytest.fixture
async def api(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManagedNode]:
    monkeypatch.setattr(controller, "INTERVAL_SECONDS", 0.002)
    monkeypatch.setattr(controller, "SAVE_SECONDS", 0)
    async with managed_node(data_dir) as node:
        yield node


def pull(api: ManagedNode, count: int, principal: str = "robot:ci") -> None:
    record(api.services.config, *((AuditType.MANIFEST_PULLED, principal, f"app{n}") for n in range(count)))


@asynccontextmanager
async def detecting(api: ManagedNode) -> AsyncIterator[None]:
    """Run the controller as one leader would. It handles all activity within the block before it stops."""
    context, reads = controller_context(api), 0

    async def read(query: Any) -> Any:
        nonlocal reads
        reads += 1
        return await context.read_local(query)

    async def wait_for_rounds() -> None:
        target = reads + 5
        await until(lambda: reads >= target or (task.done() and task.result()))

    task = asyncio.create_task(controller.detect(replace(context, read_local=cast(Any, read))))
    try:
        await wait_for_rounds()
        yield
        await wait_for_rounds()
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def reports(api: ManagedNode) -> dict[str, str]:
    return {each["resource"]: each["detail"] for each in await api.items("/anomalies")}


async def test_next_leader_continues_with_what_was_learned(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await put_manifest(api, b"old", "1.2.3")
    await put_manifest(api, b"old", "1.2")
    applied = api.services.state.applied()
    async with detecting(api):
        pull(api, 6)
        pull(api, 300, "robot:mirror")
    assert api.services.state.applied() == applied
    advance_wall_clock(monkeypatch, 8 * 86_400)
    async with detecting(api):
        pull(api, 45)
        pull(api, 300, "robot:mirror")
        await put_manifest(api, b"new", "1.2")
        await put_manifest(api, b"new", "1.2.3")
    found = await reports(api)
    assert found.keys() == {"mass-pull/robot:ci", "release-moved/anonymous"}
    assert found["mass-pull/robot:ci"] == "robot:ci pulled 45 repositories in 10 minutes; its highest so far was 6"
    assert "team/app:1.2.3" in found["release-moved/anonymous"]


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, {"mass-pull/user:corp/?mile"}),
        ({"enabled": False}, set()),
        ({"ignored_principals": ["user:corp/émile"]}, set()),
    ],
)
async def test_policy_decides_what_is_reported(api: ManagedNode, spec: dict[str, Any], expected: set[str]) -> None:
    (api.services.config.data / controller.PROFILES_FILE).write_bytes(b"damaged")
    await api.change_settings(anomalies={"learning": "0s", **spec})
    pull(api, 50, "robot:earlier")
    async with detecting(api):
        pull(api, 50, "user:corp/émile")
    assert (await reports(api)).keys() == expected


async def test_member_reads_each_record_once_and_skips_ahead(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(summary.MAX_BYTES, "denials", 2000)
    cursor, directory = ActivityCursor(), api.services.config.data / "audit/denials"
    directory.mkdir(parents=True)
    line = msgspec.json.encode(AuditRecord("", "request.denied", "user:a")).ljust(99) + b"\n"

    async def denials_after(file: int, content: bytes) -> int:
        nonlocal cursor
        with (directory / f"{file:015d}.jsonl").open("ab") as stream:
            stream.write(content)
        reply = await recent_activity.handler(api.services, cursor)
        cursor = reply.cursor
        return sum(each.denials for each in reply.summaries)

    assert await denials_after(1, line) == 0
    assert await denials_after(1, line + b"damaged\n" + line[:30]) == 1
    (directory / f"{2:015d}.jsonl").write_bytes(line)
    assert await denials_after(1, line[30:]) == 2
    assert await denials_after(3, line * 500) == 20
    assert await denials_after(3, b"") == 0


async def test_console_lists_the_reports(api: ManagedNode) -> None:
    browser, notice = Browser(api, "http://localhost"), Notice("activity.unusual", "<b> pulled", resource="mass-pull/a")
    assert "No recent activity was unusual" in Document(await browser.get("/ui/security/activity")).text
    await controller_context(api).propose_or_raise(RecordNotices((notice,)))
    assert "<b> pulled" in Document(await browser.get("/ui/security/activity")).text


def test_robots_of_one_project_displace_neither_profiles_nor_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.features.identity.anomalies.detector.MAX_PRINCIPALS", 10)
    subject = trained(activity("robot:quiet/ci"))
    for number in range(50):
        subject.observe(activity(f"robot:flood/ci{number}", denials=1000), LATER)
    assert [alarm.signal for alarm in subject.observe(activity("robot:quiet/ci", denials=40), LATER)] == ["denials"]
