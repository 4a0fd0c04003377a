"""The backlog of the region's replication rules, as an undrain reports it."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.cluster.client import UnreachableMember
from node.features.operations.regions.backlog import rule_backlog
from node.schemas.replication import MemberStatus
from replication.reports import BacklogReport

POLICY_VERSION = 7
SILENT = UnreachableMember("sa-2", "sa", "timeout")


def status(remaining_bytes: int | None, policy: int = POLICY_VERSION, **fields: Any) -> MemberStatus:
    backlog = BacklogReport(
        policy=policy, blobs=1, size_bytes=1024, complete=False, remaining_bytes=remaining_bytes, **fields
    )
    return MemberStatus("sa-1", "sa", "ok", replication=Mock(backlog=backlog))


@pytest.mark.parametrize(
    ("replies", "phrase"),
    [
        ([], "has everything"),
        ([status(0)], "has everything"),
        ([status(0), status(2048, eta_seconds=30)], "lacks 2.0 KiB that its replication rules require, which takes"),
        ([status(None)], "lacks at least 1.0 KiB"),
        ([status(0), SILENT], "has not reported"),
        ([status(0, policy=POLICY_VERSION - 1)], "has not reported"),
    ],
)
async def test_backlog_is_met_only_if_every_member_reports_that(replies: list[Any], phrase: str) -> None:
    cluster = Mock(call_each=AsyncMock(return_value=replies))
    cluster.this_member.read_local = AsyncMock(return_value=(POLICY_VERSION, []))
    assert phrase in (await rule_backlog(cluster, "sa")).describe("sa")
