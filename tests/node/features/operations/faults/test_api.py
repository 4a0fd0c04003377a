"""The requests for faults that are refused before any other member is called."""

from __future__ import annotations

from tests.support.access import SecuredNode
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


async def test_only_a_hang_names_a_process(secured: SecuredNode) -> None:
    await secured.admin.apply(document("Role", "drill", {"actions": ["drill"]}))
    robot = await secured.robot("drill", "drill")
    for faults, process in ((["hang"], None), (["hang"], "supervisor"), (["isolate"], "metadata")):
        response = await secured.call(robot, "POST", PATH, faults=faults, seconds=1, process=process)
        assert response.status_code == 400, response.text
