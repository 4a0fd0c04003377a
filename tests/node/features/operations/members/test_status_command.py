"""Tests for the commands `status` and `node list`."""

from unittest.mock import AsyncMock

import pytest

from node.features.operations.members import status as api
from node.features.operations.members.cli.status import format_status
from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.placement.copies.api import AffectedImage, BlobSafety
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal  # noqa: PLC0414


async def test_status_shows_what_the_caller_may_see(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    # The in-process node has no metadata server that could confirm a quorum.
    monkeypatch.setattr(api, "confirm_quorum", AsyncMock(return_value=api.QuorumCheck(is_confirmed=True)))
    await terminal.log_in(await terminal.node.user("root", "admin"))
    assert "default_copies: 2" in await terminal.run("status")
    await terminal.node.admin.apply({"kind": "ClusterSettings", "name": "default", "spec": {"default_copies": 1}})
    assert "default_copies: 1" in await terminal.run("status")
    assert {"members", "blobs", "regions"} <= set(await terminal.json("status"))

    assert "standalone" in await terminal.run("node list")
    (member,) = (await terminal.json("node list"))["members"]
    assert {"role", "leases", "max_cluster_version"} <= set(member)

    await terminal.log_in(await terminal.node.user("bob", "reader"))
    assert await terminal.json("status") == {
        "has_quorum": True,
        "regions": [{"region": "eu", "reachable": True, "drained": False}],
    }
    assert "\neu " in await terminal.run("status")


@pytest.mark.parametrize("count", [3, 30])
@pytest.mark.parametrize("prefix", ["eu", "meridian-production-australia-southeast"])
def test_status_with_many_problems_fits_one_screen(count: int, prefix: str) -> None:
    names = [f"{prefix}-{number}" for number in range(count)]
    members = tuple(MemberRow(name, name, "voter", voter=True, up=False, reason="no route " * 60) for name in names)
    status = ClusterStatus("0" * 32, 1, names[0], False, 0, {}, members)
    image = AffectedImage("payments/checkout-service", (), f"sha256:{'0' * 64}", "lost", (names[0],))
    blobs = BlobSafety(50, 10**9, 60, 50, 0, (), (image,) * 50, truncated=False, default_copies=2)

    lines = format_status(status, blobs, ())

    assert len(lines) < 24
    assert max(map(len, lines)) <= 100
    for expected in ("others may have a quorum", "cannot be pulled: 50", "no route"):
        assert expected in "\n".join(lines)


@pytest.mark.parametrize(("state", "advice"), [("lost", "Push them again"), ("unreachable", "Start the members")])
def test_status_advises_a_new_push_only_for_lost_images(state, advice: str) -> None:
    status = ClusterStatus("0" * 32, 1, "eu-1", True, 0, {}, ())
    image = AffectedImage("team/app", ("v1",), f"sha256:{'0' * 64}", state, ("us-1",))
    blobs = BlobSafety(1, 1, 1, 0, 0, (), (image,), truncated=False, default_copies=2)
    assert f"cannot be pulled: 1. {advice}" in "\n".join(format_status(status, blobs, ()))
