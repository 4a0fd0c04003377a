"""The decisions that members and `admin check` derive from the members' hashes."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from consensus.db.check import CHECK_FILE, StateCheck
from consensus.db.damage import Damage, report_damage, withdraw_damage
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from node.cluster.client import UnreachableMember
from node.features.operations.divergence import compare
from node.features.operations.divergence.check import summarize
from node.features.operations.divergence.compare import MemberHashes, find_mismatch, indexes_to_compare
from tests.support.consensus.states import CLUSTER

VOTERS = ("eu", "us", "ap")


def member(name: str, log: str = "a", state: str = "a", **changes: Any) -> MemberHashes:
    hashes = MemberHashes(member=name, region=name, cluster_id="c", applied=9, log={9: log}, state=StateCheck(5, state))
    return replace(hashes, **changes)


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (member("eu"), [member("us"), member("ap")], None),
        (member("eu"), [], None),
        (member("eu"), [member("us"), member("ap", "b", "b")], None),
        (member("eu", log="b"), [member("us"), member("ap")], ("diverged", True)),
        (member("eu", state="b"), [member("us"), member("ap")], ("state_mismatch", True)),
        (member("learner", state="b"), [member("us"), member("ap")], ("state_mismatch", True)),
        # There is no majority of all voters.
        (member("eu", log="b"), [member("us")], ("diverged", False)),
        (member("eu", state="b"), [member("us"), member("ap", state="c")], ("state_mismatch", False)),
        (member("learner"), [member("us"), member("ap", state="b")], ("state_mismatch", False)),
        (member("eu", log="b"), [member("us"), member("ap", alarm="copied")], ("diverged", False)),
        # These hashes cannot be compared, or not yet.
        (member("eu", state="b"), [member("us"), member("ap", state="")], None),
        (member("eu", state=""), [member("us"), member("ap")], None),
        (member("eu", log="b"), [member("us", cluster_id="d"), member("ap", cluster_id="d")], None),
        (replace(member("eu"), log={8: "b"}, state=StateCheck(4, "b")), [member("us"), member("ap")], None),
    ],
)
def test_only_a_majority_of_all_voters_halts_a_member(
    own: MemberHashes, others: list[MemberHashes], expected: tuple[str, bool] | None
) -> None:
    mismatch = find_mismatch(own, others, VOTERS)
    assert (mismatch and (mismatch.kind, mismatch.is_decided)) == expected


async def test_member_whose_damage_is_gone_does_not_halt_for_an_earlier_check(tmp_path: Path) -> None:
    state_dir = tmp_path / "state"
    StateMachine.open(state_dir, CLUSTER).close()
    report_damage(state_dir, Damage("a manifest", is_contained=True))
    (state_dir / CHECK_FILE).write_bytes(msgspec.json.encode(StateCheck(5, "corrupt-1234")))

    with closing(StateReader(state_dir)) as reader:

        async def read(query: Any) -> Any:
            return reader.read_blocking(query)

        context = Mock(this_member=Mock(member="eu", region="eu", state_dir=state_dir, read_local=read))
        assert (await compare.hashes.handler(context, compare.HashesRequest())).alarm == "damaged"
        withdraw_damage(state_dir)
        own = await compare.hashes.handler(context, compare.HashesRequest())

    assert find_mismatch(replace(own, cluster_id="c"), [member("us"), member("ap")], VOTERS) is None


def test_indexes_reach_back_to_voters_that_are_behind() -> None:
    assert indexes_to_compare(1000) == (1000, 960, 896, 768, 512)


def test_report_describes_each_member() -> None:
    replies: list[MemberHashes | UnreachableMember] = [
        member("eu"),
        member("us"),
        UnreachableMember("ap", "ap", "down"),
        member("hashing", state=""),
        replace(member("behind"), applied=4, state=StateCheck()),
        replace(member("restarted"), state=StateCheck()),
    ]
    report = summarize(3, replies, VOTERS)  # A later check has replaced this one.
    assert (report.index, report.result) == (5, "incomplete")
    assert [each.status for each in report.members] == ["ok", "ok", "unreachable", "pending", "pending", "skipped"]
    assert summarize(5, replies[:2], VOTERS).result == "consistent"
    for other, status in ((member("ap", state="b"), "differs"), (member("ap", alarm="diverged"), "halted")):
        report = summarize(5, [*replies[:2], other], VOTERS)
        assert (report.result, report.members[-1].status) == ("mismatch", status)
