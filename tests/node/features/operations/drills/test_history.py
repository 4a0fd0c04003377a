"""The runs in the hash chain, how long they are kept, their null figures, and their absence from the lists."""

from __future__ import annotations

import hashlib
import json
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from consensus.model.rules import HISTORY_SETTINGS
from consensus.state.commands.events import TrimEvents
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from node.features.operations.drills import runs
from node.features.operations.drills.history import history_row, recovery_charts
from node.features.operations.drills.schemas import DrillProgress, DrillRun
from node.telemetry.audit import AuditType
from tests.support.access import SecuredNode
from tests.support.gateway.audit import record
from tests.support.lifecycle.receiver import running_receiver
from tests.support.lifecycle.webhooks import delivering, webhook
from tests.support.management import ManagedNode, drill_progress, drill_summary, managed_node
from tests.support.waiting import until

CANARY = "meridian-drill/canary"
REFUSED = drill_summary(
    passed=False, pull_rto_seconds=0, push_rto_seconds=0, objectives=[], faults=[], errors=["the fault\nwas refused"]
)


async def put(api: ManagedNode, run_id: str, **fields: Any) -> None:
    (await api.client.put(f"/drill-runs/{run_id}", json={"progress": drill_progress(**fields)})).raise_for_status()


async def test_every_end_of_a_run_is_in_the_chain_and_its_progress_is_not(secured: SecuredNode) -> None:
    api = secured.admin
    starter = api.services.caller.name
    await put(api, "a")
    await put(api, "a", seconds=21)
    await put(api, "a", seconds=22, report=REFUSED)
    await put(api, "b")
    await api.post("/drill-runs/b/stop")
    await put(api, "b", seconds=21, error="aborted")
    await put(api, "c")
    await runs.commit(api.services.read, api.services.proposer, partial(runs.interruption_change, "c", "it died"))

    events = [event for event in await api.items("/events") if event["resource"].startswith("DrillRun/")]
    assert [event["type"] for event in events] == ["drill.started", "drill.finished"] * 3
    assert {event["actor"] for event in events} == {starter}
    assert [event["detail"].partition(":")[0] for event in events[1::2]] == ["failed", "stopped", "interrupted"]
    assert {"field": "stopped_by", "new": starter} in events[3]["changes"]
    stored = await api.services.read(lambda txn: get_resource(txn, "DrillRun", "c"))
    assert stored
    assert events[5]["digest"] == f"sha256:{hashlib.sha256(stored.spec).hexdigest()}"
    assert not [entry for entry in secured.audited if entry.fields.get("detail", "").startswith("PUT /api/v1/drill")]


async def test_runs_are_kept_until_their_events_are_trimmed(secured: SecuredNode) -> None:
    api = secured.admin
    for run_id in "cba":
        await put(api, run_id, report=drill_summary())
    assert [run["id"] for run in await api.items("/drill-runs", limit=2)] == ["a", "b", "c"]

    cursors = [int(event["cursor"]) for event in await api.items("/events", types="drill.*")]
    version = await api.services.read(lambda txn: txn.kind_mod_index(HISTORY_SETTINGS))
    for upto, kept in ((cursors[0], "abc"), (cursors[1], "ab"), (cursors[4], "a")):
        await api.services.proposer.propose(TrimEvents(upto, version))
        assert [run["id"] for run in await api.items("/drill-runs")] == list(kept)


async def test_the_work_of_a_change_does_not_grow_with_the_runs(secured: SecuredNode) -> None:
    api = secured.admin

    def count_steps(txn: ReadTxn) -> int:
        steps = []
        txn.inspect(lambda connection: connection.set_progress_handler(lambda: steps.append(1) or False, 1))
        runs.progress_change("new", "user:alice", DrillProgress("region-loss"), txn)
        runs.runs_of_schedule(txn, "weekly")
        txn.inspect(lambda connection: connection.set_progress_handler(None))
        return len(steps)

    await put(api, "first", report=drill_summary())
    before = api.services.state.read_blocking(count_steps)
    spec = msgspec.json.encode(await api.get("/drill-runs/first"))
    writes = tuple(ResourceWrite("DrillRun", str(number), spec) for number in range(300))
    await api.services.proposer.propose(WriteResources(writes))
    assert api.services.state.read_blocking(count_steps) < before + 100


async def test_a_stored_run_of_an_earlier_release_gets_null_figures(secured: SecuredNode) -> None:
    api = secured.admin
    await put(api, "a", report=drill_summary())
    aborted = drill_summary(passed=False, errors=["aborted"], pull_rto_seconds=0, lost_tags=2)
    for name, report in (("refused", REFUSED), ("aborted", aborted)):
        old = await api.get("/drill-runs/a") | {"id": name, "state": "failed"}
        old["progress"]["report"] = {field: value for field, value in report.items() if field != "file_digest"}
        await api.services.proposer.propose(
            WriteResources((ResourceWrite("DrillRun", name, json.dumps(old).encode()),))
        )

    reports = [listed["report"] for listed in await api.items("/drill-reports")]
    figures = ("pull_rto_seconds", "push_rto_seconds", "rpo_seconds", "lost_tags")
    assert [[report[name] for name in figures] for report in reports] == [
        [None, None, None, 2],
        [None, None, None, None],
        [1.5, 4.5, 0, 0],
    ]
    assert reports[0]["objectives"][0]["measured"] == "not measured"

    rows = [history_row(msgspec.convert(run, DrillRun)) for run in await api.items("/drill-runs")]
    _, pushes = recovery_charts(rows)
    assert [(mark.y, mark.objective_y) for mark in pushes.marks] == [(98, 0), (None, None), (None, 0)]


async def test_only_the_pushes_of_a_running_drill_are_left_out_of_the_lists(secured: SecuredNode) -> None:
    api = secured.admin
    await api.node.push_image(CANARY, "before")
    (first,) = await api.items("/events", types="tag.set")
    commit = partial(runs.commit, api.services.read, api.services.proposer)
    for run_id, runner in (("a", "user:sre"), ("b", first["actor"])):
        await commit(partial(runs.begin_change, run_id, runner, runner, DrillProgress("region-loss")))
        await api.node.push_image(CANARY, "canary" if run_id == "b" else "of-another-principal")
        await api.node.push_image("team/app", f"during-{run_id}")
        await commit(partial(runs.interruption_change, run_id, "it died"))
    await api.node.push_image(CANARY, "after")
    record(api.services.config, (AuditType.MANIFEST_PULLED, "user:sre", CANARY), tag="canary", resource="DrillRun/b")

    async def tags(path: str, **filters: str) -> set[str]:
        return {listed["tag"] for listed in await api.items(path, **filters) if listed.get("tag")}

    others = {"before", "of-another-principal", "during-a", "during-b", "after"}
    assert await tags("/events") == {*others, "canary"}
    for path in ("/events/recent", "/audit/records"):
        assert await tags(path) == others
        assert "canary" in await tags(path, repositories="meridian-drill/**")


async def test_only_the_runners_pulls_of_canary_images_are_marked(secured: SecuredNode) -> None:
    api = secured.admin
    robots = {name: await secured.robot(name, "reader") for name in ("runner", "tenant")}
    begin = partial(runs.progress_change, "a", "robot:runner", DrillProgress("region-loss"))
    await runs.commit(api.services.read, api.services.proposer, begin)
    for repository in (CANARY, "team/app"):
        await api.node.push_image(repository, "v1")
        for credentials in robots.values():
            assert await secured.pull(repository, credentials) == 200

    marked = [
        (entry.type, entry.principal, entry.repository) for entry in secured.audited if "resource" in entry.fields
    ]
    assert marked == [(AuditType.MANIFEST_PULLED, "robot:runner", CANARY)]


@pytest.mark.e2e
async def test_a_webhook_gets_the_result_of_a_run_but_not_its_pushes(data_dir: Path) -> None:
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.1/32"]}) as api:
        with running_receiver() as receiver:
            await api.apply(webhook(receiver.url, events=["drill.*", "tag.*", "manifest.*"]))
            await put(api, "a")
            await api.node.push_image(CANARY, "canary")
            await put(api, "a", seconds=21, report=REFUSED)
            async with delivering(api):
                await until(lambda: "drill.finished" in [event["type"] for event in receiver.accepted()])

    started, finished = receiver.accepted()
    assert (started["type"], started["subject"]) == ("drill.started", "DrillRun/a")
    assert finished["data"]["drill"] == {
        "drill": "region-loss",
        "region": "eu",
        "started_by": api.services.caller.name,
        "state": "failed",
        "reason": "the fault\nwas refused",
    }
