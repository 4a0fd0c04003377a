"""A merge is made only if all of its conditions hold, and no spec can make apply fail."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from consensus.model.merges import ResourceMerge
from consensus.state.commands import ResourceWrite, ResultStatus, WriteResources
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import Timeline

MERGE = ResourceMerge(0, "", b'{"origin":null}', fields=("disabled",))


@pytest.mark.parametrize(
    ("current", "merge", "status"),
    [
        (b"{}", MERGE, ResultStatus.DONE),
        (None, MERGE, ResultStatus.CONFLICT),
        (b'{"origin":"other"}', MERGE, ResultStatus.CONFLICT),
        (b'{"_credentials":[1]}', MERGE, ResultStatus.CONFLICT),
        (b"\xff", MERGE, ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, position=-1), ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, expected_owner="ci"), ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, expected_fields=b"[]"), ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, expected_credential="1"), ResultStatus.CONFLICT),
    ],
)
def test_conditions(node: StateNode, current: bytes | None, merge: ResourceMerge, status: ResultStatus) -> None:
    timeline = Timeline(node)
    version = timeline.put_resource("User", current, "alice")
    write = ResourceWrite("User", "alice", b'{"disabled":true}', version - 1)
    assert timeline.attempt(WriteResources((write,), merges=(merge,))).status is status
