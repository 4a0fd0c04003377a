"""The life of a drill's run: one at a time, its stop and its interruption, and the rights of its runner."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.system import clock
from node.access import SystemCaller
from node.auth.principal import Principal
from node.errors import Conflict
from node.features.operations.drills import runs
from node.features.operations.drills.api import DrillProgressRequest, put_drill_progress
from node.features.operations.drills.forwarding import ForwardedDrillRequest, forwarded_drill_request
from node.features.operations.drills.interruption import CONTROLLER
from node.features.operations.drills.schemas import DrillProgress
from node.features.operations.drills.start import why_unusable
from node.metadata.drains import DRAINS, Drain, stored_drains
from node.runtime.faults import Fault, FaultFile
from node.supervisor.handles import runtime_directory
from tests.support.access import SecuredNode, headers_of
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode, document, drill_progress, drill_summary, managed_node, problems


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir) as api:
        yield api


async def put(api: ManagedNode, run_id: str, **fields: Any) -> httpx.Response:
    return await api.client.put(f"/drill-runs/{run_id}", json={"progress": drill_progress(**fields)})


async def principal_of(secured: SecuredNode, name: str, role: str) -> Principal:
    (header,) = headers_of(await secured.robot(name, role)).values()
    principal = await secured.services.authenticator.authenticate(header.encode(), "127.0.0.1")
    assert isinstance(principal, Principal)
    return principal


async def test_one_of_several_racing_runs_begins(api: ManagedNode) -> None:
    responses = await asyncio.gather(*(put(api, run_id) for run_id in "abcd"))
    assert sorted(response.status_code for response in responses) == [200, 409, 409, 409]
    (run,) = await api.items("/drill-runs")

    assert (await put(api, run["id"], report=drill_summary())).json()["state"] == "passed"
    assert (await put(api, "next")).json()["state"] == "running"
    assert [record["id"] for record in await api.items("/drill-reports")] == [run["id"]]


async def test_stop_survives_later_progress_and_late_progress_is_ignored(api: ManagedNode) -> None:
    await put(api, "a")
    await api.post("/drill-runs/a/stop")
    assert (await put(api, "a", seconds=21)).json()["stopped_by"] == api.services.caller.name
    assert (await put(api, "a", seconds=1, timeline=[])).json()["progress"]["timeline"]

    aborted = drill_summary(passed=False, errors=["aborted"])
    assert (await put(api, "a", seconds=22, report=aborted)).json()["state"] == "stopped"


async def test_another_principal_cannot_record_the_result(api: ManagedNode) -> None:
    await put(api, "a")
    request = DrillProgressRequest(id="a", progress=DrillProgress("other", seconds=99, error="forged"))
    with pytest.raises(Conflict, match="can record the progress"):
        await put_drill_progress.handler(replace(api.services, caller=SystemCaller("other")), request)


async def test_an_occurrence_of_a_schedule_is_run_or_skipped_once(api: ManagedNode) -> None:
    commit = partial(runs.commit, api.services.read, api.services.proposer)
    first, second = runs.new_run_id(), runs.new_run_id()
    progress = DrillProgress("region-loss", ("eu",))
    for _ in range(2):
        await commit(partial(runs.begin_change, first, "schedule:weekly", api.services.caller.name, progress))
        await commit(
            partial(runs.skip_change, first, "weekly", drill="region-loss", region="eu", reason="it is too late")
        )
        await commit(
            partial(runs.skip_change, second, "weekly", drill="region-loss", region="us", reason="ap-1 is down")
        )
    assert (await put(api, "other")).status_code == 409
    await put(api, first, report=drill_summary())
    await put(api, "other")

    latest = await api.services.read(lambda txn: runs.runs_of_schedule(txn, "weekly", 5))
    assert [(run.id, run.state) for run in latest] == [(first, "passed"), (second, "skipped")]
    events = [event for event in await api.items("/events") if event["actor"] == "schedule:weekly"]
    assert [(event["type"], event["detail"]) for event in events] == [
        ("drill.started", "region-loss in eu"),
        ("drill.skipped", "skipped: region-loss in us: ap-1 is down"),
        ("drill.finished", "passed: region-loss in eu"),
    ]


@pytest.mark.parametrize("fault_owner", ["anonymous", "user:other"])
async def test_silent_run_is_interrupted_and_only_its_faults_and_drains_end(api: ManagedNode, fault_owner: str) -> None:
    services = api.services
    runtime_directory(services.config).mkdir(parents=True, exist_ok=True)
    faults = FaultFile(runtime_directory(services.config))
    deadline = clock.boottime() + 600
    faults.write(Fault(faults=("delay",), seconds=600, delay_ms=1, actor=fault_owner, members=(), deadline=deadline))
    for region, owner, until_ms in (("eu", "anonymous", 1), ("us", "anonymous", None), ("ap", "user:other", 1)):
        current_actor.set(Actor(owner))
        write = ResourceWrite(DRAINS.name, region, msgspec.json.encode(Drain("", 0, until_ms)))
        await services.proposer.propose(WriteResources((write,)))
    await put(api, "a", regions=["ap", "eu", "us"], timeout_seconds=0.1)

    context = controller_context(api)
    controller = asyncio.ensure_future(CONTROLLER.run(context))
    await context.until(lambda txn: runs.find_run("a", txn).state != "running")
    controller.cancel()

    assert (await put(api, "a", seconds=99, report=drill_summary())).json()["state"] == "interrupted"
    assert sorted(await services.read(stored_drains)) == ["ap", "us"]
    assert (faults.read() is None) == (fault_owner == "anonymous")


async def test_refusals_give_the_reason(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        assert "only one region" in (await api.get("/drill-options"))["refusal"]
        for scenario in ("disk-loss", "/etc/passwd", "--help"):
            assert "scenario" in problems(await api.client.post("/drill-runs", json={"scenario": scenario}))


def test_token_is_not_sent_to_other_machines_without_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "without TLS" in why_unusable("http://eu:5000", has_authentication=True)
    assert "auth.mode" in why_unusable("https://eu:5000", has_authentication=False)
    assert why_unusable("https://eu:5000", has_authentication=True) == ""
    monkeypatch.setenv("MERIDIAN_ALLOW_PLAINTEXT", "1")
    assert why_unusable("http://eu:5000", has_authentication=True) == ""


async def test_token_of_a_runner_has_the_rights_of_its_user_until_they_are_revoked(secured: SecuredNode) -> None:
    assert secured.services.logins
    token = await secured.services.logins.issue_for_job(await principal_of(secured, "sre", "auditor"), 60)
    headers = {"authorization": f"Bearer {token}"}
    options = await secured.client.get("/api/v1/drill-options", headers=headers)
    assert "robot:sre lacks the permission drill" in options.json()["refusal"]

    await secured.admin.apply(document("Robot", "sre", {"disabled": True}))
    assert (await secured.client.get("/api/v1/drill-options", headers=headers)).status_code == 401


async def test_forwarded_stop_is_authorized_with_the_current_state(secured: SecuredNode) -> None:
    await put(secured.admin, "a")
    roles = {"revoked": "admin", "auditor": "auditor", "sre": "admin"}
    principals = [await principal_of(secured, name, role) for name, role in roles.items()]
    await secured.admin.apply(document("Robot", "revoked", {"disabled": True}))

    for principal in principals:
        request = ForwardedDrillRequest("a", True, principal.name, "127.0.0.1", principal.login)
        reply = await forwarded_drill_request.handler(secured.services, request)
        assert bool(reply.run) == (principal.name == "robot:sre")
    assert (await secured.admin.get("/drill-runs/a"))["stopped_by"] == "robot:sre"
