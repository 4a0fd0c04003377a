"""A report of unusual activity reveals no hidden repository."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.state.commands.scans import Notice, RecordNotices
from tests.support.access import SecuredNode
from tests.support.management import document


async def test_a_moved_release_is_named_only_to_those_who_see_its_repository(secured: SecuredNode) -> None:
    reason = "robot:ci moved the release tag secret/app:1.2.3, which had pointed to a for 2 days"
    notice = Notice(
        "activity.unusual", reason, resource="release-moved/robot:ci", other_repository=RepositoryName("secret/app")
    )
    await secured.services.proposer.propose(RecordNotices((notice,)))
    await secured.admin.apply(document("Role", "monitor", {"actions": ["inspect"]}))

    for role in ("monitor", "auditor"):
        robot = await secured.robot(role, role)
        report = await secured.call(robot, "GET", "/anomalies")
        assert "robot:ci moved" in report.text
        for response in (report, await secured.call(robot, "GET", "/events")):
            assert ("secret/app" in response.text) == (role == "auditor")
