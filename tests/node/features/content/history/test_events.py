"""The operations that list and stream events, and that list the history of a tag."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from unittest.mock import AsyncMock

import pytest

from consensus.state.commands.events import TrimEvents
from node.access import UNRESTRICTED
from node.features.content.history import events
from node.features.content.history.events import EventQuery, stream_events
from tests.support.management import ManagedNode, problems
from tests.support.waiting import TIMEOUT_SECONDS

HISTORY = "/repositories/team/app/tags/v1/history"


async def test_tag_history_is_paged_newest_first_and_outlives_the_tag(api: ManagedNode) -> None:
    first, second, third = [await api.node.push_image("team/app", "v1", seed) for seed in "abc"]
    await api.node.push_image("team/app", "v2")
    await api.node.push_image("team/other", "v1")
    await api.node.client.delete("/v2/team/app/manifests/v1")
    pages = await api.pages(HISTORY, limit=2)
    assert [[(each["type"], each["digest"], each["previous"]) for each in page] for page in pages] == [
        [("tag.deleted", third, third), ("tag.set", third, second)],
        [("tag.set", second, first), ("tag.set", first, "")],
    ]


async def test_tag_history_needs_a_known_repository_and_tag(api: ManagedNode) -> None:
    problems(await api.client.get(HISTORY), 404)
    await api.node.push_image("team/app", "v2")
    assert "it has no history" in problems(await api.client.get(HISTORY), 404)[""]
    problems(await api.client.get("/repositories/team/app/tags/-v1/history"), 400)


async def test_events_are_paged_and_filtered(api: ManagedNode) -> None:
    for repository in ("team/app", "solo", "team/sub/app"):
        await api.node.push_image(repository, "v1")
    pages = await api.pages("/events", limit=4)
    assert [[each["cursor"] for each in page] for page in pages] == [["1", "2", "3", "4"], ["5", "6"]]
    filtered = await api.items("/events", repositories="team/**", types="tag.*", limit=1)
    assert [each["cursor"] for each in filtered] == ["2", "6"]
    assert await api.get("/events", after="latest") == {"items": [], "next": None, "cursor": "6"}


@pytest.mark.parametrize("accept", ["application/json", "text/event-stream"])
@pytest.mark.parametrize(("after", "status"), [("0", 410), ("3", 400), ("first", 400)])
async def test_unusable_cursor_is_an_error(api: ManagedNode, accept: str, after: str, status: int) -> None:
    await api.node.push_image("team/app", "v1")
    await api.node.proposer.propose(TrimEvents(1, 0))
    api.services.stopping.set()  # A stream that starts by mistake then ends at once.
    response = await api.client.get("/events", params={"after": after}, headers={"accept": accept})
    assert list(problems(response, status)) == ["after"]
    assert [each["cursor"] for each in await api.items("/events")] == ["2"]


async def test_filtered_stream_advances_the_cursor_and_sends_heartbeats(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        services = dataclasses.replace(api.services, reauthenticate=AsyncMock(return_value=UNRESTRICTED))
        stream = await stream_events(services, EventQuery(repositories="team/app", types="tag.*"))
        assert await anext(stream) == b"id: 0\n\n"
        await api.node.push_image("team/app", "v1")
        await api.node.push_image("team/other", "v1")
        message, position, _ = (await anext(stream)).split(b"\n\n")
        assert json.loads(message.removeprefix(b"id: 2\ndata: ")) == (await api.items("/events"))[1]
        assert position == b"id: 4"
        monkeypatch.setattr(events, "HEARTBEAT_SECONDS", 0.0)
        assert await anext(stream) == b"id: 4\n\n"


async def test_stream_ends_instead_of_skipping_trimmed_events(api: ManagedNode) -> None:
    stream = await stream_events(api.services, EventQuery())
    await anext(stream)
    await api.node.push_image("team/app", "v1")
    await api.node.proposer.propose(TrimEvents(1, 0))
    assert await anext(stream, None) is None


@pytest.mark.e2e
@pytest.mark.parametrize("scanned", [1, 1000])
async def test_recent_events_are_filtered_and_paged_newest_first(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, scanned: int
) -> None:
    for number in range(14):
        await api.node.push_image("other" if number % 13 else "team/app", f"v{number}", str(number))
    newest_first = (await api.get("/events"))["items"][::-1]
    monkeypatch.setattr("consensus.state.read.events.MAX_SCANNED", scanned)
    for limit in (1, 5, len(newest_first)):
        assert await api.items("/events/recent", limit=limit) == newest_first
    found = await api.items("/events/recent", repositories="team/*", types="tag.*", actor=newest_first[0]["actor"])
    assert [each["tag"] for each in found] == ["v13", "v0"]
    assert await api.items("/events/recent", actor="user:absent") == await api.items("/events/recent", after="0") == []
