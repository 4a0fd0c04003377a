"""A project's webhook gets only that project's events, reaches no internal service, and costs nothing while idle."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from consensus.state.commands.events import TrimEvents
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read import events
from consensus.state.read.events import EVENT_PROJECT
from consensus.state.read.webhooks import webhook_progress
from node.features.lifecycle.webhooks import controller
from tests.support.access import SecuredNode, secured_node
from tests.support.console.client import Browser
from tests.support.identity.project_resources import in_project, maintainer_of, projects
from tests.support.lifecycle.receiver import WebhookReceiver, running_receiver
from tests.support.lifecycle.webhooks import delivering, set_tags
from tests.support.management import Json, document, managed_node, problems
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal  # noqa: PLC0414
from tests.support.waiting import until


def hook(project: str, url: str, name: str = "deploy", **spec: Any) -> Json:
    return in_project(project, "Webhook", name, url=url, **spec)


@pytest.fixture
async def node(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SecuredNode]:
    monkeypatch.setattr(controller, "SAVE_SECONDS", 0.01)
    async with secured_node(data_dir, outbound={"allowed_networks_for_projects": ["127.0.0.1/32"]}) as node:
        await node.admin.apply(*projects("team", "team-b"))
        yield node


async def test_only_the_events_of_the_project_are_sent(node: SecuredNode, receiver: WebhookReceiver) -> None:
    api = node.admin
    await api.apply(hook("team", receiver.url))
    async with delivering(api):
        for repository in ("team-b/app", "team", "other/team/app"):
            await set_tags(api, "v1", repository=repository)
        await api.apply(document("Robot", "team"), in_project("team-b", "Robot"), in_project("team", "Robot"))
        await api.services.proposer.propose(WriteResources((ResourceWrite("Internal", "team/secret", b"{}"),)))
        await api.post("/promotions", images=[{"source": "team-b/app:v1", "target": "team/app:v1"}])
        await until(lambda: "team/app:v1" in receiver.subjects())
    assert [subject.partition("@")[0] for subject in receiver.subjects()] == [
        "Robot/team/own",
        "team/app",
        "team/app:v1",
    ]
    assert not any(b"team-b" in request.body for request in receiver.requests)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "169.254.169.254", "absent.invalid"])
async def test_networks_of_administrators_are_refused(
    data_dir: Path, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    def look_up(name: str, port: int, *_: Any) -> list[Any]:
        if name != "localhost":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    async with managed_node(data_dir, outbound={"allowed_networks": ["0.0.0.0/0"]}) as api:
        await api.apply(*projects("team"), hook("team", f"http://{host}:{receiver.server_port}/"))
        error = (await api.post("/webhooks/deploy/test", project="team"))["error"]
    assert error.partition(f":{receiver.server_port}: ")[2].startswith("the host has no public address. An admin")
    assert not receiver.requests


async def test_silent_name_server_delays_only_its_project(
    node: SecuredNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    started = []

    def look_up(name: str, port: int, *_: Any) -> list[Any]:
        if name == "slow.example":
            started.append(name)
            released.wait(60)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    slow = hook("team-b", "http://slow.example/", timeout="0.1s")
    await node.admin.apply(slow, hook("team", f"http://fast.example:{receiver.server_port}/"))
    try:
        await asyncio.gather(*(node.admin.post("/webhooks/deploy/test", project="team-b") for _ in range(4)))
        assert (await node.admin.post("/webhooks/deploy/test", project="team"))["status"] == 204
        assert len(started) == 1
    finally:
        released.set()


async def test_maintainer_steers_only_own_webhooks(node: SecuredNode, receiver: WebhookReceiver) -> None:
    lead = await maintainer_of(node, "team")
    cluster_wide = document("Webhook", "deploy", {"url": receiver.url})
    await node.admin.apply(cluster_wide, hook("team-b", receiver.url), hook("team", receiver.url, events=["tag.*"]))
    start = (await node.admin.get("/events", after="latest"))["cursor"]
    subjects = await set_tags(node.admin, "v1")
    (status,) = (await node.call(lead, "GET", "/webhooks")).json()["items"]
    assert (status["project"], status["name"], status["pending"]) == ("team", "deploy", 1)

    async with delivering(node.admin):
        await until(lambda: receiver.subjects() == subjects)
        (await node.call(lead, "POST", "/webhooks/deploy/replay", project="team", after=start)).raise_for_status()
        await until(lambda: receiver.subjects() == subjects * 2)

    calls: list[tuple[str, str, Json]] = [
        ("POST", "test", {}),
        ("GET", "deliveries", {}),
        ("POST", "replay", {"after": "latest"}),
    ]
    for method, path, fields in calls:
        assert (await node.call(lead, method, f"/webhooks/deploy/{path}", project="team", **fields)).is_success
        for project in ("", "team-b", "absent"):
            assert problems(await node.call(lead, method, f"/webhooks/deploy/{path}", project=project, **fields), 403)


async def test_idle_webhook_neither_reads_nor_writes(
    node: SecuredNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller, "IDLE_SAVE_SECONDS", 0)
    readers = []
    project_events = events.project_events

    def record_reader(txn: Any, project: str, *arguments: int) -> list[events.Event]:
        readers.append(project)
        return project_events(txn, project, *arguments)

    monkeypatch.setattr(events, "project_events", record_reader)
    await node.admin.apply(hook("team-b", receiver.url), hook("team", receiver.url, events=["tag.*"]))
    before = (await node.services.read(webhook_progress))["team-b/deploy"]
    async with delivering(node.admin):
        for tag in "abc":
            (subject,) = await set_tags(node.admin, tag)
            await until(lambda: subject in receiver.subjects())  # noqa: B023
    assert readers.count("team-b") == 1
    assert (await node.services.read(webhook_progress))["team-b/deploy"] == before

    query = f"EXPLAIN QUERY PLAN SELECT * FROM events WHERE {EVENT_PROJECT} = 'a' AND cursor > 1 ORDER BY cursor"  # noqa: S608
    ((*_, step),) = await node.services.read(lambda txn: txn.unobserved_rows(query))
    assert "events_by_project (<expr>=? AND rowid>?)" in step


async def test_stuck_webhook_holds_back_neither_trimming_nor_others(
    node: SecuredNode, receiver: WebhookReceiver
) -> None:
    api = node.admin
    with running_receiver() as stuck:
        stuck.status = 500
        await api.apply(hook("team-b", stuck.url, events=["tag.*"]), hook("team", receiver.url, events=["tag.*"]))
        await set_tags(api, "v1", repository="team-b/app")

        async def errors(project: str) -> list[str]:
            return [attempt["error"] for attempt in await api.items("/webhooks/deploy/deliveries", project=project)]

        async with delivering(api):
            await until(lambda: errors("team-b"))
        assert controller.CONTROLLER.own_cursors
        assert await api.services.read(controller.CONTROLLER.own_cursors) == []

        await api.services.proposer.propose(TrimEvents(await api.services.read(events.latest_cursor), 0))
        await set_tags(api, "v1")

        async def has_reported_loss() -> bool:
            return "were trimmed" in (await errors("team-b"))[0]

        async with delivering(api):
            await until(has_reported_loss)
            await until(lambda: errors("team"))
        assert await errors("team") == [""]


async def test_maintainer_uses_the_console(node: SecuredNode, receiver: WebhookReceiver) -> None:
    await node.admin.apply(hook("team", receiver.url), hook("team-b", receiver.url))
    browser = await Browser(node).log_in(await maintainer_of(node, "team"))
    assert "team-b" not in (await browser.get("/ui/policies/webhooks")).text

    sent = await browser.submit("/ui/policies/webhooks", "Send test")
    assert "webhook.test" in (await browser.get(sent.headers["location"])).text
    question = await browser.submit(sent.headers["location"], "Replay", cursor="latest")
    assert (await browser.submit(question, "Continue")).status_code == 303
    for path in ("/ui/policies", "/ui/policies?project=team", "/ui/security/admission?project=team&preview=1"):
        assert (await browser.get(path)).status_code == 200, path


async def test_maintainer_uses_the_commands(terminal: Terminal) -> None:
    retention = in_project("team", "RetentionPolicy", keep_last=1)
    await terminal.node.admin.apply(*projects("team"), hook("team", "http://127.0.0.1:1/"), retention)
    await set_tags(terminal.node.admin, "v1", "v2")
    await terminal.log_in(await maintainer_of(terminal.node, "team"))

    assert (await terminal.json("get webhook team/deploy"))["state"]["state"] == "ok"
    assert "allowed_networks_for_projects" in await terminal.run("webhook test deploy --project team", code=1)
    assert "webhook.test" in await terminal.run("webhook history team/deploy")
    assert (await terminal.json("webhook replay deploy --project team --after latest"))["pending"] == 0
    assert "would remove 1 tag" in await terminal.run("retention run --dry-run --project team")
    run = await terminal.json("retention run --project team")
    assert (await terminal.json("retention history --project team"))["items"] == [run]
    assert "restored 1 tag" in await terminal.run(f"retention undo {run['id']} --project team")
