"""The decisions about drains, the activity of clients, and the operations on a standalone node."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace as changed

from node.api.activity import ClientActivity
from node.errors import Conflict
from node.features.operations.regions.plan import DrainProgress, next_drain
from node.management.member_health import MemberHealth, read_activity
from node.metadata import drains
from node.metadata.drains import Drain
from replication.placement.planner import ClusterMember, Layout, rank_members
from tests.support.management import managed_node, problems
from tests.support.virtual_time import on_virtual_time

US, AP = (MemberHealth(f"{name}-1", name, address="host:1", caught_up=True) for name in ("us", "ap"))
EU = changed(US, member="eu-1", region="eu", reason="drained", idle_seconds=9)
PERMANENT, SHORT, LONG = Drain("id", 1), Drain("id", 2, 100), Drain("id", 3, 200)
SAFE = DrainProgress(
    region="eu",
    drained={"eu"},
    drained_seconds=9,
    members=(EU, US, AP),
    voters=("eu-1", "us-1", "ap-1"),
    leader="us-1",
    needed_voters=2,
)


def test_drain_needs_another_region_that_is_healthy_and_not_drained() -> None:
    members = [changed(EU, reason=""), US, changed(AP, reason="no quorum")]
    assert next_drain("eu", SHORT, {}, members) == SHORT
    with pytest.raises(Conflict, match="no other region is healthy"):
        next_drain("eu", SHORT, {"us": PERMANENT}, members)  # The report of us is older than its drain.


def test_drain_is_never_shortened() -> None:
    for current, wanted, until_ms in (SHORT, LONG, 200), (LONG, SHORT, 200), (SHORT, PERMANENT, None):
        assert next_drain("eu", wanted, {"eu": current}, [US]) == Drain("id", current.since_ms, until_ms)
    with pytest.raises(Conflict, match="without a time limit"):
        next_drain("eu", LONG, {"eu": PERMANENT}, [US])


def test_drain_ends_at_its_time_and_with_its_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = {"eu": PERMANENT, "us": SHORT, "ap": Drain("id", 1, 2**60), "sa": Drain("before the recovery", 1)}
    monkeypatch.setattr(drains, "get_membership", lambda _: Mock(cluster_id="id"))
    assert [*drains.active_drains(Mock(compiled=lambda *_: stored))] == ["eu", "ap"]


@pytest.mark.parametrize(
    ("changes", "phrase"),
    [
        ({"leader": "eu-1"}, "the leadership to move away from eu-1"),
        ({"leader": None}, "a leader"),
        ({"drained": {"eu", "ap"}}, "a quorum without eu"),
        ({"voters": ("eu-1", "us-1")}, "a quorum without eu"),
        ({"members": (EU, US, changed(AP, caught_up=False))}, "a quorum without eu"),
        ({"blobs": 2}, "2 blobs to be copied"),
        ({"stuck_blob": "team/app@sha256:0"}, "residency"),
        ({"members": (changed(EU, uploads=1), US, AP)}, "1 upload to finish"),
        ({"members": (EU, MemberHealth("eu-2", "eu", reason="unreachable"), US, AP)}, "a response from eu-2"),
        ({"members": (changed(EU, reason=""), US, AP)}, "eu-1 to fail /healthz"),
        ({"members": (changed(EU, idle_seconds=1), US, AP)}, "without a client request"),
        ({"drained_seconds": 1}, "without a client request"),
    ],
)
def test_each_condition_delays_the_stop(changes: dict[str, Any], phrase: str) -> None:
    (waiting_for,) = replace(SAFE, **changes).waiting_for()
    assert phrase in waiting_for
    assert not [*SAFE.waiting_for()]


@pytest.mark.parametrize("drained", ["ap", "us"])
def test_push_uses_a_drained_region_only_if_it_must(drained: str) -> None:
    others = tuple(ClusterMember(name, name, name) for name in ("ap", "us"))
    assert rank_members(Layout(others, drained=frozenset({drained})), others, "app", ())[-1].name == drained


def test_abandoned_and_finished_uploads_are_not_active(tmp_path: Path) -> None:
    for name, file, age in ("active", "data", 20), ("abandoned", "data", 40), ("finished", "state", 10):
        (tmp_path / name).mkdir()
        (tmp_path / name / file).touch()
        for path in tmp_path / name / file, tmp_path / name:
            os.utime(path, (time.time() - age,) * 2)
    uploads, idle_seconds = read_activity(tmp_path, tmp_path / "absent")
    assert uploads == 1
    assert 9 < idle_seconds < 20


@pytest.mark.parametrize(("path", "counts"), [("/v2/app/blobs/x", True), ("/v2/", False), ("/healthz", False)])
@on_virtual_time
async def test_activity_is_recorded_for_as_long_as_a_client_request_lasts(path: str, counts: bool) -> None:
    file = Mock()
    app = ClientActivity(lambda *_: asyncio.sleep(2.25), Mock(), file)
    await app({"path": path}, Mock(), Mock())
    await asyncio.sleep(10)
    assert file.touch.call_count == 5 * counts
    for url in (b"/v2/", b"/v2/?probe", b"/token?scope=repository:app:pull"):
        assert app.try_respond(b"GET", Mock(url=url), Mock(), "", b"")
    assert file.touch.call_count == 5 * counts
    assert app.try_respond(b"GET", Mock(url=b"/v2/app/blobs/x"), Mock(), "", b"")
    assert file.touch.call_count == 5 * counts + 1


async def test_standalone_node_is_listed_but_cannot_be_drained(tmp_path: Path) -> None:
    async with managed_node(tmp_path, listen={"address": "[::1]:5000"}) as api:
        member = {"member": "eu-1", "url": "http://[::1]:5000", "healthy": True, "reason": "", "faults": []}
        assert await api.get("/regions") == {"regions": [{"region": "eu", "drained": False, "members": [member]}]}
        assert "standalone" in problems(await api.client.post("/regions/eu/drain", json={}), 409)[""]
        assert "the regions are eu" in problems(await api.client.delete("/regions/us/drain"), 404)[""]
