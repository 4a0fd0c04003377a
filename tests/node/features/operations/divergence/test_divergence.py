"""The decisions that members and `cluster check` derive from the members' hashes."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from consensus.db.check import StateCheck
from node.cluster.client import UnreachableMember
from node.features.operations.divergence.check import summarize
from node.features.operations.divergence.compare import MemberHashes, find_mismatch, indexes_to_compare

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
