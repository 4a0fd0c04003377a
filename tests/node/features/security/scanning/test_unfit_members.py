"""The members from which the planner takes jobs away."""

from unittest.mock import AsyncMock, Mock

from node.cluster.client import UnreachableMember
from node.features.security.scanning.members import find_unfit_members
from node.management.member_health import MemberHealth
from node.schemas.status import CheckResult


async def test_jobs_leave_members_that_cannot_read_or_write_blobs() -> None:
    checks = {
        "full": CheckResult("disk", "degraded"),
        "read-only": CheckResult("store", "degraded"),
        "hung": CheckResult("maintenance", "failed"),
        "nearly-full": CheckResult("disk", "warning"),
        "skewed": CheckResult("clock", "failed"),
    }
    reports = [MemberHealth(name, name, checks=(check,)) for name, check in checks.items()]
    cluster = Mock(call_others=AsyncMock(return_value=[*reports, UnreachableMember("down", "down", "no response")]))
    assert await find_unfit_members(cluster) == {"full", "read-only", "hung", "down"}
