"""A receiver can slow a webhook down with Retry-After, and disable it with 410.

The source is "Delivery success and failure" in spec/standard-webhooks.md of standard-webhooks/standard-webhooks. Slack
does both: api.slack.com/docs/rate-limits, and
api.slack.com/changelog/2016-05-17-changes-to-errors-for-incoming-webhooks.
"""

from __future__ import annotations

import asyncio

import pytest

from node.features.lifecycle.webhooks import controller
from tests.support.lifecycle.receiver import WebhookReceiver
from tests.support.lifecycle.webhooks import delivering, set_tags, webhook
from tests.support.management import Json, ManagedNode, document
from tests.support.sleeps import replace_sleep
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


async def status_with(api: ManagedNode, **wanted: object) -> Json:
    """Wait until the status of the only webhook has these fields, and return it."""

    async def matches() -> bool:
        (status,) = await api.items("/webhooks")
        return wanted.items() <= status.items()

    await until(matches)
    (status,) = await api.items("/webhooks")
    return status


@pytest.mark.parametrize(
    ("code", "retry_after", "seconds"), [(429, "30", 30), (503, "Fri, 01 Jan 2100 00:00:00 GMT", 3600)]
)
async def test_next_attempt_waits_as_long_as_the_receiver_asks(
    api: ManagedNode,
    receiver: WebhookReceiver,
    monkeypatch: pytest.MonkeyPatch,
    code: int,
    retry_after: str,
    seconds: int,
) -> None:
    pauses = []
    has_passed = asyncio.Event()

    async def sleep(pause_seconds: float) -> None:
        pauses.append(pause_seconds)
        await has_passed.wait()

    replace_sleep(monkeypatch, controller, sleep)
    receiver.status = code
    receiver.response_headers = {"retry-after": retry_after}
    await api.apply(webhook(receiver.url, max_backoff="0.05s"))
    subjects = await set_tags(api, "a", "b")
    async with delivering(api):
        await status_with(api, error=f"the receiver returned {code}, and asked for a pause of {seconds} s")
        assert len(receiver.requests) == 1
        receiver.status = 200
        has_passed.set()
        await status_with(api, state="ok", pending=0)
    assert (pauses, receiver.subjects()) == ([seconds], subjects)


@pytest.mark.parametrize(("project", "change"), [("", "spec"), ("", "replay"), ("team", "replay")])
async def test_410_holds_back_the_events_until_the_webhook_is_changed_or_replayed(
    api: ManagedNode, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch, project: str, change: str
) -> None:
    ended = []
    deliver_all = controller._Sender._deliver_all

    async def record_end(*arguments) -> None:
        await deliver_all(*arguments)
        ended.append(True)

    monkeypatch.setattr(controller._Sender, "_deliver_all", record_end)
    await api.apply(document("Project", "team"))
    await api.apply(webhook(receiver.url) | {"project": project})
    subjects = await set_tags(api, "a", "b")
    receiver.status = 410
    async with delivering(api):
        await until(lambda: ended)
        status = await status_with(api, state="failing", pending=2)
    assert "410 Gone, so the webhook is disabled" in status["error"]

    receiver.status = 200
    async with delivering(api):  # The next leader sends nothing either.
        await until(lambda: len(ended) == 2)
        assert len(receiver.requests) == 1

        if change == "spec":
            await api.apply(webhook(receiver.url, timeout="5s"))
        else:
            await api.post("/webhooks/deploy/replay", after=status["error"].split()[-1], project=project)
        await status_with(api, state="ok", pending=0)
    assert receiver.subjects() == subjects


async def test_410_for_a_test_event_disables_nothing(api: ManagedNode, receiver: WebhookReceiver) -> None:
    await api.apply(webhook(receiver.url))
    receiver.status = 410
    assert (await api.post("/webhooks/deploy/test"))["error"] == "the receiver returned 410"

    receiver.status = 200
    subjects = await set_tags(api, "a")
    async with delivering(api):
        await until(lambda: receiver.subjects() == subjects)
