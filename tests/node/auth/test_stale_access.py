"""The content that a member serves to people and to programs after 15 minutes without a quorum."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from node.cluster.membership import MemberView
from node.metadata.consistency import StandaloneConsistency
from node.metadata.lease_reads import ReadMode, ReadTrace, read_options
from tests.support.access import SecuredNode, headers_of, secured_node
from tests.support.console.client import Browser
from tests.support.management import document

CutOff = Callable[[float], None]


@pytest.fixture
async def node(tmp_path: Path, cheap_passwords: None) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path) as running:
        await running.admin.apply(document("Project", "open", {"public": True}))
        for repository in ("team/app", "open/app"):
            await running.admin.node.push_image(repository, "v1")
        yield running


@pytest.fixture
def cut_off(monkeypatch: pytest.MonkeyPatch) -> CutOff:
    """The function that makes every later read a stale one, with an age in seconds."""
    read = StandaloneConsistency.read

    def make_stale(age_seconds: float) -> None:
        async def read_stale(consistency: StandaloneConsistency, query: Any) -> Any:
            if options := read_options.get():
                options.traces.append(ReadTrace(ReadMode.STALE, age_seconds=age_seconds))
            return await read(consistency, query)

        monkeypatch.setattr(StandaloneConsistency, "read", read_stale)
        monkeypatch.setattr(StandaloneConsistency, "try_fast_read", lambda *_: None)

    return make_stale


async def test_people_lose_private_content_after_15_minutes_and_robots_keep_it(
    node: SecuredNode, cut_off: CutOff
) -> None:
    password = await node.user("ann", "admin")
    session, _ = await node.log_in(password)
    token = (await node.call(password, "POST", "/tokens", name="laptop")).json()
    people = [password, session, (token["username"], token["secret"])]
    robot = await node.robot("ci", "admin")
    blob = await node.admin.node.push_blob("team/app", b"private")
    paths = [
        *(f"/v2/team/app/{path}" for path in ("manifests/v1", f"blobs/{blob}", "tags/list")),
        "/v2/_catalog",
        *(
            f"/api/v1/{path}"
            for path in ("repositories", "repositories/team/app/tags", "search/tags?text=v1", "events")
        ),
    ]

    async def statuses(*senders: Any) -> set[int]:
        return {(await node.client.get(path, headers=headers_of(who))).status_code for path in paths for who in senders}

    cut_off(899)
    assert await statuses(*people, robot) == {200}
    cut_off(901)
    assert await statuses(*people) == {503}
    assert await statuses(robot) == {200}
    assert [await node.pull("open/app", person) for person in people] == [200, 200, 200]
    assert (await node.call(session, "GET", "/leases")).status_code == 200
    check = await node.call(robot, "GET", "/pull-checks/team/app", reference="v1", subject="user:ann")
    assert "only to robots and workloads" in check.text


@pytest.mark.parametrize(("role", "status"), [("edge", 200), ("learner", 503)])
async def test_only_an_edge_keeps_serving_people(
    node: SecuredNode, cut_off: CutOff, monkeypatch: pytest.MonkeyPatch, role: str, status: int
) -> None:
    person = await node.user("ann", "reader")
    monkeypatch.setattr(MemberView, "membership", {"eu-1": Mock(role=role)})
    cut_off(901)
    assert await node.pull("team/app", person) == status


async def test_the_console_refuses_private_pages_and_still_shows_the_cluster(
    node: SecuredNode, cut_off: CutOff
) -> None:
    browser = await Browser(node).log_in(await node.user("ann", "admin"))
    cut_off(901)
    page = await browser.get("/ui/repositories/team/app")
    assert (page.status_code, "only to robots and workloads" in page.text) == (503, True)
    assert (await browser.get("/ui/operations")).status_code == 200
