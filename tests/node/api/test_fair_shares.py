"""One project's requests use up only its own share of the log, the event history, the slots and the rate limits."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, build_index, descriptor_of, digest_of
from consensus import proposer
from consensus.fairness import queue
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Actor
from consensus.state.commands.codec import decode
from consensus.state.commands.manifests import MoveTags, TagMove
from consensus.state.read import reachability
from consensus.system import clock
from node.api.management import slots
from node.features.content.history import events, rollback
from node.features.content.history.trimming import plan_trim
from tests.support.access import Credentials, SecuredNode, headers_of, secured_node, set_throttle_clock
from tests.support.management import document
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

TAGS = {"tag": [f"t{number}" for number in range(100)]}


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(data_dir) as node:
        yield node


async def robot_of(node: SecuredNode, project: str, name: str = "ci") -> Credentials:
    return await node.robot(f"{project}-{name}", "maintainer", f"{project}/**", repositories=[f"{project}/**"])


def index_of(*children: bytes, number: int = 0) -> bytes:
    return build_index([descriptor_of(child, IMAGE_INDEX) for child in children], number=number)


async def put(node: SecuredNode, sender: Credentials, repository: str, content: bytes, **query: Any) -> httpx.Response:
    headers = {"content-type": IMAGE_INDEX, **headers_of(sender)}
    path = f"/v2/{repository}/manifests/{digest_of(content)}"
    return await node.client.put(path, content=content, headers=headers, params=query)


async def push_nested_indexes(node: SecuredNode, sender: Credentials) -> tuple[bytes, bytes]:
    """Push an index that reaches 400 references, and return it and one of its leaves."""
    leaves = [index_of(number=number) for number in range(20)]
    parents = [index_of(*leaves, number=number) for number in range(20)]
    top = index_of(*parents)
    for content in (*leaves, *parents, top):
        (await put(node, sender, "a/app", content)).raise_for_status()
    return top, leaves[0]


async def test_burst_of_costly_pushes_does_not_get_ahead_of_another_project(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    robots = [await robot_of(node, "a", name) for name in ("one", "two", "three")]
    other = await robot_of(node, "b")
    top, _ = await push_nested_indexes(node, robots[0])

    release = asyncio.Event()
    append = node.admin.node.log.append
    costly_in_log = []
    cheap_attempts = []

    async def hold_costly_commands(payload: bytes) -> int:
        actor = decode(payload).actor
        if actor.cheap_only:
            cheap_attempts.append(actor)
        else:
            costly_in_log.append(actor.share)
            await release.wait()
        return await append(payload)

    monkeypatch.setattr(node.admin.node.log, "append", hold_costly_commands)
    pushes = [put(node, robots[number % 3], "a/app", index_of(top, number=number)) for number in range(30)]
    burst = asyncio.gather(*pushes)
    await until(lambda: len(cheap_attempts) == 30)
    assert (await put(node, other, "b/app", index_of())).status_code == 201
    assert costly_in_log == ["project:a"]

    release.set()
    assert {response.status_code for response in await burst} == {201}


async def test_long_search_for_ancestors_is_repeated_as_a_costly_command(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reachability, "CHEAP_REFERENCES", 5)
    robot = await robot_of(node, "a")
    top, leaf = await push_nested_indexes(node, robot)
    path = f"/v2/a/app/manifests/{digest_of(leaf)}"

    await put(node, robot, "a/app", top, tag="v1")
    assert (await node.client.delete(path, auth=robot)).status_code == 405
    await node.client.delete("/v2/a/app/manifests/v1", auth=robot)
    before = node.admin.node.replica.applied
    assert (await node.client.delete(path, auth=robot)).status_code == 202
    assert node.admin.node.replica.applied == before + 2


async def test_only_an_administrator_can_roll_back_very_many_references(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollback, "MAX_DELEGATED_REFERENCES", 100)
    robot = await robot_of(node, "a")
    for content in await push_nested_indexes(node, robot):
        await put(node, robot, "a/app", content, tag="v1")

    for sender, status in ((robot, 413), (await node.robot("root", "admin"), 200)):
        assert (await node.call(sender, "POST", "/rollbacks", repositories="a/app", tags="v1")).status_code == status


async def test_share_that_has_to_wait_gets_429_before_the_log_but_can_revoke(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    robot, other = await robot_of(node, "a"), await robot_of(node, "b")
    leaked = document("RoleBinding", "leaked", {"subjects": ["robot:b-ci"], "role": "reader"}, project="a")
    await node.admin.apply(document("Project", "a"), leaked)
    monkeypatch.setattr(proposer, "remaining_hold", lambda: 0.0)
    monkeypatch.setattr(queue, "MAX_WAIT_SECONDS", 0.1)
    with monkeypatch.context() as costly:
        costly.setattr(queue, "FREE_SECONDS", -1000)
        costly.setattr(queue, "MAX_DELAY_SECONDS", 1000)
        (await put(node, robot, "a/app", index_of(), tag="v1")).raise_for_status()

    applied = node.admin.node.replica.applied
    promotion = {"source": "a/app:v1", "target": "a/copy"}
    for response in (
        await put(node, robot, "a/other", index_of()),
        await node.call(robot, "POST", "/promotions", images=[promotion]),
    ):
        assert (response.status_code, response.headers["retry-after"]) == (429, "2")
    assert node.admin.node.replica.applied == applied
    assert (await put(node, other, "b/app", index_of())).status_code == 201
    assert (await node.call(robot, "DELETE", "/resources/RoleBinding/leaked", project="a")).status_code == 200


@pytest.mark.parametrize("globs", ["a/**", "**"])
async def test_flood_of_events_is_slowed_down_and_erases_no_history(node: SecuredNode, globs: str) -> None:
    await node.admin.change_settings(history={"max_events": 1500})
    flooder, other = await node.robot("flooder", "writer", globs), await robot_of(node, "b")
    for number in range(2):
        await put(node, other, "b/app", index_of(number=number), tag="v1")

    for number in range(20):
        repository = f"a{number}/app" if globs == "**" else f"a/app{number}"
        response = await put(node, flooder, repository, index_of(), **TAGS)
    assert (response.status_code, response.headers["retry-after"]) == (429, "60")
    assert "max_events" in response.text
    assert 1200 <= node.admin.node.replica.history_usage.events < 1500

    for number in range(2):
        (await put(node, other, "b/more", index_of(number=number), **TAGS)).raise_for_status()
    assert await node.services.read(lambda txn: plan_trim(txn, (), clock.cluster_ms())) is None
    assert (await node.call(other, "POST", "/rollbacks", repositories="b/app", tags="v1")).status_code == 200

    await node.admin.change_settings(history={"max_events": 5000})
    assert (await put(node, flooder, "a/app", index_of(), **TAGS)).status_code == 201


async def test_robots_of_a_project_have_one_share_of_the_streams(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "MAX_STREAMS", 4)
    monkeypatch.setattr(slots, "MAX_WAIT_SECONDS", 0.01)
    robots = [await robot_of(node, "a", f"ci{number}") for number in range(4)]
    other = await robot_of(node, "b")

    def follow(sender: Credentials) -> asyncio.Task[httpx.Response]:
        headers = {"accept": "text/event-stream", **headers_of(sender)}
        return asyncio.create_task(node.client.get("/api/v1/events", headers=headers))

    streams = [follow(robot) for robot in robots]
    await until(lambda: sum(stream.done() for stream in streams) == 2)
    node.services.stop_streams()
    streams.append(follow(other))
    assert sorted(response.status_code for response in await asyncio.gather(*streams)) == [200, 200, 200, 429, 429]


async def test_streams_of_one_share_wait_for_each_other_but_not_for_another_share(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "clock", SimpleNamespace(thread_cpu_seconds=itertools.count(step=1000).__next__))
    monkeypatch.setattr(events, "MAX_PAUSE_SECONDS", 1000)
    reads = []

    async def read(share: str) -> None:
        proposer.current_actor.set(Actor("someone", share=share))
        async with events._turn_to_read(node.services):
            reads.append(share)

    streams = [asyncio.create_task(read("project:a")) for _ in range(10)]
    for _ in range(20):
        await asyncio.create_task(read("project:b"))
    assert reads.count("project:a") == 1

    for stream in streams:
        stream.cancel()
    await asyncio.wait(streams)


async def test_robots_of_a_project_have_one_rate_limit(node: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    set_throttle_clock(monkeypatch, 0)
    senders = [await robot_of(node, "a", "one"), await robot_of(node, "a", "two"), await robot_of(node, "b")]
    await node.admin.apply(document("RateLimit", "all", {"requests_per_second": 1, "burst": 1}))
    statuses = [(await node.call(sender, "GET", "/auth/identity")).status_code for sender in senders]
    assert statuses == [200, 429, 200]


async def test_unfinished_bodies_use_only_the_memory_of_their_share(
    node: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "MAX_BODIES_BYTES", 2000)
    first, second, other = await robot_of(node, "a", "one"), await robot_of(node, "a", "two"), await robot_of(node, "b")
    is_held, release = asyncio.Event(), asyncio.Event()

    async def unfinished() -> AsyncIterator[bytes]:
        yield b" " * 1000
        is_held.set()
        await release.wait()

    headers = {"content-type": "application/json", **headers_of(first)}
    held = asyncio.create_task(node.client.post("/api/v1/apply", content=unfinished(), headers=headers))
    await is_held.wait()
    statuses = [(await node.call(sender, "POST", "/apply", resources=[])).status_code for sender in (second, other)]
    release.set()
    await held
    assert statuses == [429, 200]
    assert (await node.call(second, "POST", "/apply", resources=[])).status_code == 200


async def test_only_an_administrator_rolls_back_more_than_1000_tags(node: SecuredNode) -> None:
    robot = await robot_of(node, "a")
    digest = Digest.parse(await node.admin.node.push_image("a/app", "v1"))
    moves = tuple(TagMove(RepositoryName("a/app"), Tag(f"t{number}"), None, digest) for number in range(1000))
    await node.admin.services.proposer.propose(MoveTags(moves, "test"))

    request = {"repositories": "a/app", "at": "2020-01-01T00:00:00Z"}
    for sender, tags, status in ((robot, "*", 413), (robot, "t*", 200), (await node.robot("root", "admin"), "*", 200)):
        response = await node.call(sender, "POST", "/rollbacks", tags=tags, dry_run=True, **request)
        assert response.status_code == status, response.text
