"""The requests for faults that are refused before any other member is called."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.access import SecuredNode, secured_node
from tests.support.management import document

PATH = "/regions/eu/fault"


async def test_faults_need_the_permission_drill_and_a_cluster(secured: SecuredNode) -> None:
    await secured.admin.apply(*(document("Role", name, {"actions": [name]}) for name in ("manage", "drill")))
    for role, statuses in (("manage", [403, 403]), ("drill", [409, 200])):
        robot = await secured.robot(role, role)
        injected = await secured.call(robot, "POST", PATH, faults=["isolate"], seconds=1)
        assert [injected.status_code, (await secured.call(robot, "DELETE", PATH)).status_code] == statuses
    assert "standalone" in injected.text
    for seconds in (0.5, 3601):
        assert (await secured.call(robot, "POST", PATH, faults=["isolate"], seconds=seconds)).status_code == 400


@pytest.mark.usefixtures("cheap_passwords")
async def test_faults_need_cluster_version_6(data_dir: Path) -> None:
    async with secured_node(data_dir, cluster_version=5) as node:
        response = await node.call(await node.user("alice", "admin"), "POST", PATH, faults=["isolate"], seconds=1)
    assert (response.status_code, "need cluster version 6" in response.text) == (409, True)
