"""Webhooks get their events in order and at least once, and operators can see and steer the delivery."""

from __future__ import annotations

import asyncio
import json
import socket
from pathlib import Path
from typing import Any, get_args

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.events import DeliveryAttempt, RecordDeliveries, TrimEvents
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.commands.scans import Notice, NoticeType, RecordNotices
from consensus.state.read.resources import list_resources
from consensus.state.read.webhooks import webhook_progress
from node.access import UNRESTRICTED
from node.features.content.history.trimming import plan_trim
from node.features.lifecycle.webhooks import controller
from node.features.loaded import CONTROLLERS
from node.management.controllers import ControllerContext
from tests.support.gateway.controllers import controller_context
from tests.support.lifecycle.receiver import WebhookReceiver, running_receiver
from tests.support.lifecycle.webhooks import FakeLeases, delivering, put_manifest, set_tags, webhook
from tests.support.management import Json, ManagedNode, managed_node, problems
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


async def status(api: ManagedNode, name: str = "deploy") -> Json:
    return next(each for each in await api.items("/webhooks") if each["name"] == name)


async def wait_for_status(api: ManagedNode, name: str = "deploy", **wanted: object) -> None:
    async def matches() -> bool:
        return wanted.items() <= (await status(api, name)).items()

    await until(matches)


async def latest(api: ManagedNode) -> int:
    return int((await api.get("/events", after="latest"))["cursor"])


async def test_only_later_events_that_pass_every_filter_are_sent(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await set_tags(api, "v0")
    await api.apply(webhook(receiver.url, events=[], repositories=["team/**"], tags=["v*"]))
    await set_tags(api, "v1", repository="other")
    await api.change_settings(history={})
    await set_tags(api, "v1", "latest", "v2")
    assert (await status(api))["pending"] == 2
    async with delivering(api):
        await wait_for_status(api, pending=0, state="ok")
    assert receiver.subjects() == ["team/app:v1", "team/app:v2"]


async def test_backlog_is_sent_on_one_connection_and_the_log_is_bounded(
    api: ManagedNode, receiver: WebhookReceiver
) -> None:
    await api.apply(webhook(receiver.url))
    subjects, before = await set_tags(api, *map(str, range(110))), await latest(api)
    async with delivering(api):
        await wait_for_status(api, pending=0)
    assert receiver.subjects() == subjects
    assert len({each.port for each in receiver.requests}) == 1
    assert [each["subject"] for each in await api.items("/webhooks/deploy/deliveries")] == subjects[:-101:-1]
    assert await latest(api) == before


async def test_next_leader_repeats_at_most_twenty_events(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller, "SAVE_SECONDS", 3600)
    await api.apply(webhook(receiver.url))
    subjects = await set_tags(api, *map(str, range(25)))
    for count in (25, 30):
        async with delivering(api):
            await until(lambda: len(receiver.requests) >= count)  # noqa: B023
    assert receiver.subjects() == subjects + subjects[20:]
    assert len({each["id"] for each in receiver.accepted()}) == 25


@pytest.mark.parametrize("code", [307, 404, 500])
async def test_failed_event_is_repeated_before_the_next(api: ManagedNode, receiver: WebhookReceiver, code: int) -> None:
    with running_receiver() as target:
        receiver.status, receiver.location = code, target.url
        await api.apply(webhook(receiver.url, max_backoff="0.05s"))
        subjects = await set_tags(api, "a", "b")
        async with delivering(api):
            await until(lambda: len(receiver.requests) > 3)
            await wait_for_status(api, state="failing", pending=2)
            assert f"returned {code}" in (await status(api))["error"]
            assert {each.event["subject"] for each in receiver.requests} == {subjects[0]}
            receiver.status = 200
            await wait_for_status(api, state="ok", pending=0, error="", failing_since=None)
    assert (receiver.subjects(), target.requests) == (subjects, [])


@pytest.mark.parametrize("change", ["spec", "replay", "recreate"])
async def test_changes_interrupt_a_backoff(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.setattr(controller, "MIN_BACKOFF_SECONDS", 3600)
    receiver.status = 500
    await api.apply(webhook(receiver.url, max_backoff="1h"))
    async with delivering(api):
        first = await set_tags(api, "a")
        await wait_for_status(api, state="failing")
        receiver.status = 200
        if change == "spec":
            await api.apply(webhook(receiver.url))
        elif change == "replay":
            await api.post("/webhooks/deploy/replay", after="latest")
        else:
            (await api.client.delete("/resources/Webhook/deploy")).raise_for_status()
            await api.apply(webhook(receiver.url))
            assert await api.items("/webhooks/deploy/deliveries") == []
        second = await set_tags(api, "b")
        await wait_for_status(api, state="ok", pending=0)
    assert receiver.subjects() == (first if change == "spec" else []) + second


async def test_paused_stuck_and_undecryptable_webhooks_delay_no_other(
    api: ManagedNode, receiver: WebhookReceiver
) -> None:
    with running_receiver() as stuck, running_receiver() as held:
        stuck.gate.clear()
        await api.apply(webhook(stuck.url, "a-stuck", timeout="1m"), webhook(held.url, "b-paused", paused=True))
        spec = b'{"url":"%b","events":["tag.*"],"secret":"%b:AAAA"}' % (held.url.encode(), b"0" * 32)
        await api.services.proposer.propose(WriteResources((ResourceWrite("Webhook", "c-lost", spec),)))
        await api.apply(webhook(receiver.url))
        async with delivering(api):
            subjects = await set_tags(api, "a", "b")
            await until(lambda: receiver.subjects() == subjects and stuck.requests)
            await wait_for_status(api, "c-lost", state="failing")
            assert "cannot decrypt Webhook/c-lost/secret" in (await status(api, "c-lost"))["error"]
            await wait_for_status(api, "b-paused", state="paused", pending=2)
            assert (len(stuck.requests), held.requests) == (1, [])
            await api.apply(webhook(held.url, "b-paused"))
            await until(lambda: held.subjects() == subjects)


async def test_event_waits_until_every_region_shows_it(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await api.apply(webhook(receiver.url))
    subjects = await set_tags(api, "a", "b")
    first, second = await api.items("/events", types="tag.set")
    leases = FakeLeases(first["index"])
    async with delivering(api, leases):
        await wait_for_status(api, cursor=str(int(second["cursor"]) - 1), pending=1)
        assert receiver.subjects() == subjects[:1]
        leases.stable = second["index"]
        await until(lambda: receiver.subjects() == subjects)


async def test_events_after_a_change_do_not_go_to_the_former_url(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.apply(webhook(receiver.url))
    (stored,) = await api.services.read(lambda txn: list_resources(txn, "Webhook"))
    has_returned = asyncio.Event()
    deliver_all = controller._Sender._deliver_all

    async def deliver_and_report(*arguments: Any) -> None:
        await deliver_all(*arguments)
        has_returned.set()

    monkeypatch.setattr(controller._Sender, "_deliver_all", deliver_and_report)
    monkeypatch.setattr(ControllerContext, "for_each", lambda _, kind, run: run(stored))  # It misses the change.
    async with delivering(api):
        subjects = await set_tags(api, "a")
        await until(receiver.subjects)
        await api.apply(webhook("https://example.com"))
        await set_tags(api, "b")
        await until(has_returned.is_set)
    assert receiver.subjects() == subjects


async def test_replay_repeats_events_and_ignores_earlier_senders(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await api.apply(webhook(receiver.url))
    start, subjects = await latest(api), await set_tags(api, "a", "b")
    old = (await api.services.read(webhook_progress))["deploy"]
    async with delivering(api):
        await wait_for_status(api, pending=0)
    late = DeliveryAttempt(1, start + 2, "tag.set", "", 500, "late", 0, "us-1")
    await api.services.proposer.propose(RecordDeliveries("deploy", old.generation, start, (late,)))
    await wait_for_status(api, pending=0, state="ok")  # A deposed leader cannot move the cursor back.
    assert (await api.post("/webhooks/deploy/replay", after=str(start)))["pending"] == 2
    await api.services.proposer.propose(RecordDeliveries("deploy", old.generation, await latest(api)))
    async with delivering(api):
        await until(lambda: receiver.subjects() == subjects * 2)
    assert receiver.accepted()[:2] == receiver.accepted()[2:]


async def test_trimming_waits_and_forced_trimming_is_logged(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await api.apply(webhook(receiver.url))
    start = await latest(api)
    await api.change_settings(history={"max_events": 4, "rollback_window": "0s"})
    subjects = await set_tags(api, "a", "b", "c")
    trim = await api.services.read(lambda txn: plan_trim(txn, CONTROLLERS, 0))
    assert trim is not None
    assert trim.command.upto == start
    await api.services.proposer.propose(TrimEvents(start + 3, trim.command.policy_version))
    async with delivering(api):
        await wait_for_status(api, pending=0, state="ok")
    assert receiver.subjects() == subjects[1:]
    assert (
        f"events {start + 1} to {start + 3} were trimmed"
        in (await api.items("/webhooks/deploy/deliveries"))[-1]["error"]
    )
    assert "trimmed" in problems(await api.client.post("/webhooks/deploy/replay", json={"after": "0"}), 410)["after"]
    assert "not exist" in problems(await api.client.post("/webhooks/deploy/replay", json={"after": "99"}))["after"]


async def test_idle_cursor_is_saved_eventually(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.apply(webhook(receiver.url, "idle", tags=["never"]), webhook(receiver.url))
    before = (await status(api, "idle"))["cursor"]
    async with delivering(api):
        for tag in "ab":
            await set_tags(api, tag)
            await wait_for_status(api, pending=0)
        assert (await status(api, "idle"))["cursor"] == before
        monkeypatch.setattr(controller, "IDLE_SAVE_SECONDS", 0)
        await wait_for_status(api, "idle", cursor=str(await latest(api)))


async def test_test_event_is_logged_and_changes_only_the_reported_error(
    api: ManagedNode, receiver: WebhookReceiver
) -> None:
    await api.apply(webhook(receiver.url, paused=True, timeout="0.1s"))
    before = await status(api)
    receiver.gate.clear()
    failed = await api.post("/webhooks/deploy/test")
    assert (failed["status"], failed["error"]) == (0, "the receiver did not respond within 0.1 s")
    assert await status(api) == {**before, "error": failed["error"], "failing_since": failed["time"]}
    await api.apply(webhook(receiver.url))
    receiver.gate.set()
    receiver.status, receiver.has_endless_body = 200, True
    result = await api.post("/webhooks/deploy/test")
    assert (result["type"], result["status"], result["error"]) == ("webhook.test", 200, "")
    assert await api.items("/webhooks/deploy/deliveries") == [result, failed]
    assert len({each["id"] for each in receiver.accepted()}) == len(receiver.requests)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::1]", "10.0.0.1", "169.254.169.254"])
async def test_private_addresses_are_refused(data_dir: Path, receiver: WebhookReceiver, host: str) -> None:
    async with managed_node(data_dir) as api:
        await api.apply(webhook(f"http://{host}:{receiver.server_port}/"))
        assert "outbound.allowed_networks" in (await api.post("/webhooks/deploy/test"))["error"]
    assert not receiver.requests


async def test_name_that_is_rebound_to_loopback_is_refused(
    data_dir: Path, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, attempted = ["1.1.1.1", "127.0.0.1"], []

    async def resolve(*_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (answers.pop(0), receiver.server_port))]

    async def connect(_: socket.socket, address: tuple[str, int]) -> None:
        attempted.append(address[0])
        raise ConnectionRefusedError

    async with managed_node(data_dir) as api:
        await api.apply(webhook(f"http://rebound.example:{receiver.server_port}/"))
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
        monkeypatch.setattr(asyncio.get_running_loop(), "sock_connect", connect)
        assert "ConnectionRefusedError" in (await api.post("/webhooks/deploy/test"))["error"]
        assert "127.0.0.1 is not a public address" in (await api.post("/webhooks/deploy/test"))["error"]
    assert attempted == ["1.1.1.1"]


async def test_delivery_log_hides_repositories_that_the_caller_cannot_see(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.apply(webhook(receiver.url))
    await set_tags(api, "a", repository="hidden")
    await set_tags(api, "a")
    async with delivering(api):
        await wait_for_status(api, pending=0)
    monkeypatch.setattr(type(UNRESTRICTED), "allows", lambda _, action, repositories="**": repositories != "hidden")
    assert [each["subject"] for each in await api.items("/webhooks/deploy/deliveries")] == ["team/app:a", ""]


async def test_events_of_the_security_features_are_sent(api: ManagedNode, receiver: WebhookReceiver) -> None:
    types, digest = get_args(NoticeType), Digest.parse(await put_manifest(api, b"image"))
    assert not (await api.apply(webhook(receiver.url, events=types)))["warnings"]
    notices = [
        *(Notice(each, "text", RepositoryName("team/app"), digest) for each in types),
        Notice("scan.failed", "text", RepositoryName("deleted"), digest),
        Notice("advisories.updated", "text"),
        Notice("activity.unusual", "text", resource="denials/user:alice"),
    ]
    await controller_context(api).propose_or_raise(RecordNotices(tuple(notices)))
    async with delivering(api):
        await wait_for_status(api, pending=0, state="ok")
    assert json.loads(receiver.requests[-1].body)["subject"] == "denials/user:alice"
    assert [json.loads(each.body)["type"] for each in receiver.requests] == [each.type for each in notices]
