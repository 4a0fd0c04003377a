"""The robots and CI identities of projects: what they read, where they can be used, and their deletion."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from chaos.harness.access import binding
from consensus.proposer import Proposer
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.access import UNRESTRICTED
from tests.support.access import SecuredNode, headers_of, secured_node
from tests.support.identity.projects import in_project, new_key, project_with_lead
from tests.support.management import document


async def subjects_by_binding(node: SecuredNode) -> dict[str, list[str]]:
    bindings = await node.admin.items("/resources/RoleBinding")
    return {item["name"]: item["spec"]["subjects"] for item in bindings if not item["name"].startswith("user-")}


async def test_a_confined_robot_reads_what_is_public(secured: SecuredNode) -> None:
    await secured.admin.apply(
        document("Project", "base", {"public": True}),
        binding("inbox", "anonymous", "writer", "inbox"),
        binding("internal", "authenticated", "reader", "internal"),
    )
    for name in ("base/os", "internal"):
        await secured.admin.node.push_image(name, "v1", name)
    manifest = (await secured.client.get("/v2/base/os/manifests/v1")).json()
    robot = await secured.robot("ci", "writer", "team/**", repositories=["team/**"])

    token = await secured.bearer(
        robot, "repository:base/os:pull", "repository:team/app:pull,push", "registry:catalog:*"
    )
    async with secured.real_server() as server:
        assert (await server.send_on_both_paths("/v2/base/os/manifests/v1", token)).status_code == 200
    mount = {"mount": manifest["layers"][0]["digest"], "from": "base/os"}
    assert (await secured.client.post("/v2/team/app/blobs/uploads/", params=mount, headers=token)).status_code == 201
    catalog = (await secured.client.get("/v2/_catalog", headers=token)).json()["repositories"]
    assert ("base/os" in catalog, "internal" in catalog) == (True, False)
    answer = await secured.admin.get("/auth/permission", principal="robot:ci", action="pull", repositories="base/os")
    assert answer["allowed"]

    assert await secured.pull("internal", robot) == 401
    assert (await secured.client.post("/v2/inbox/blobs/uploads/", headers=headers_of(robot))).status_code == 403
    await secured.admin.apply(binding("deny", "robot:ci", "reader", "base/**", effect="deny"))
    assert [await secured.pull("base/os", sender) for sender in (robot, token, None)] == [401, 401, 200]


async def test_deleting_a_robot_removes_its_grants_everywhere(secured: SecuredNode) -> None:
    lead = await project_with_lead(secured, "team")
    other_lead = await project_with_lead(secured, "other")
    robot = in_project("team", document("Robot", "ci"))
    shared = {"subjects": ["robot:team/ci", "robot:team/ci2"], "role": "reader"}
    await secured.admin.apply(
        robot,
        document("Group", "readers", {"members": ["robot:team/ci", "user:corp/x"]}),
        document("Group", "banned", {"members": ["robot:team/ci"]}),
        binding("readers", "group:readers", "reader", "third"),
        binding("banned", "group:banned", "reader", "fourth", effect="deny"),
        binding("deny", "robot:team/ci", "reader", "fifth", effect="deny"),
        binding("single", "robot:team/ci", "reader", "sixth"),
    )
    grant = in_project("other", document("RoleBinding", "shared", shared))
    (await secured.call(other_lead, "POST", "/apply", resources=[grant])).raise_for_status()
    key = await new_key(secured, lead, "team/ci")
    assert [await secured.pull(name, key) for name in ("other/absent", "third", "sixth")] == [404, 404, 404]

    response = await secured.call(lead, "DELETE", "/resources/Robot/ci", project="team")
    assert [change["name"] for change in response.json()["changes"]] == ["ci"]
    await secured.admin.apply(robot)
    key = await new_key(secured, lead, "team/ci")
    assert [await secured.pull(name, key) for name in ("other/absent", "third", "sixth")] == [401, 401, 401]
    remaining = await subjects_by_binding(secured)
    assert (remaining["shared"], remaining["deny"], "single" in remaining) == (
        ["robot:team/ci2"],
        ["robot:team/ci"],
        False,
    )
    assert (await secured.admin.get("/resources/Group/banned"))["spec"]["members"] == ["robot:team/ci"]


async def test_a_later_project_of_the_same_name_inherits_nothing(secured: SecuredNode) -> None:
    workload = {"issuer": "https://ci.example", "audience": "a", "claims": {"sub": ["job"]}}
    kept = ["robot:team2/ci", "user:team/alice", "group:team/devs", "robot:team"]
    subjects = ["robot:team/ci", "workload:team/ci", "robot:team/never-created", *kept]
    await secured.admin.apply(
        document("Project", "team"),
        document("WorkloadIdentity", "platform", {"issuer": "https://ci.example"}),
        in_project("team", document("Robot", "ci")),
        in_project("team", document("WorkloadIdentity", "ci", workload)),
    )
    spec = msgspec.json.encode({"subjects": subjects, "role": "reader", "repositories": ["base"]})
    await secured.services.proposer.propose(WriteResources((ResourceWrite("RoleBinding", "shared", spec),)))
    await secured.services.resources.delete_project("team", dry_run=False, caller=UNRESTRICTED)
    assert await subjects_by_binding(secured) == {"shared": kept}


def before_each_deletion(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[object]]) -> None:
    """Run an action between the planning and the commit of each command that deletes a robot."""
    propose = Proposer.propose

    async def interfere(self: Proposer, command: Command) -> CommandResult:
        if isinstance(command, WriteResources) and (command.writes[0].kind, command.writes[0].spec) == ("Robot", None):
            await asyncio.ensure_future(action())
        return await propose(self, command)

    monkeypatch.setattr(Proposer, "propose", interfere)


async def test_a_grant_that_races_with_the_deletion_is_removed(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.apply(document("Project", "team"), in_project("team", document("Robot", "ci")))
    before_each_deletion(monkeypatch, lambda: secured.admin.apply(binding("late", "robot:team/ci", "reader", "base")))
    (await secured.admin.client.delete("/resources/Robot/ci?project=team")).raise_for_status()
    assert await subjects_by_binding(secured) == {}


async def test_another_project_cannot_delay_the_deletion(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    descriptions = iter(range(1000))

    async def change_binding() -> None:
        hostile = binding("hostile", "robot:team/ci", "reader", "other/a")
        hostile["spec"]["description"] = str(next(descriptions))
        await secured.admin.apply(in_project("other", hostile))

    await secured.admin.apply(
        document("Project", "team"),
        document("Project", "other"),
        in_project("team", document("Robot", "ci")),
        binding("honest", "robot:team/ci", "reader", "base"),
    )
    await change_binding()
    before_each_deletion(monkeypatch, change_binding)
    result = (await secured.admin.client.delete("/resources/Robot/ci?project=team")).json()
    assert "that should have ended remain" in result["warnings"][0]
    assert await secured.admin.items("/resources/Robot") == []
    assert list(await subjects_by_binding(secured)) == ["hostile"]


async def test_address_ranges_apply_to_every_kind_of_request(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("app", "v1")
    robot = await secured.robot("ci", "reader", allowed_networks=["192.0.2.0/24", "2001:db8::/32"])
    session, refresh_token = await secured.log_in(robot)
    refresh = {"grant_type": "refresh_token", "refresh_token": refresh_token}

    for address, status in (("192.0.2.9", 200), ("192.0.3.9", 401), ("::ffff:192.0.2.9", 200), ("2001:db9::1", 401)):
        async with secured.client_at(address) as client:
            responses = [await client.get("/token", auth=robot), await client.post("/token", data=refresh)]
            for path in ("/v2/app/manifests/v1", "/api/v1/auth/identity"):
                responses += [await client.get(path, headers=headers_of(sender)) for sender in (robot, session)]
        assert {response.status_code for response in responses} == {status}, address

    for networks in (["10.0.0.1/8"], ["example.com"], [""]):
        response = await secured.admin.try_apply(document("Robot", "ci", {"allowed_networks": networks}))
        assert response.status_code == 400


async def test_address_ranges_apply_on_the_fast_path_behind_a_proxy(data_dir: Path) -> None:
    async with secured_node(data_dir, http={"trusted_proxies": ["127.0.0.1"]}) as node, node.real_server() as server:
        await node.admin.node.push_image("app", "v1")
        token = await node.bearer(
            await node.robot("ci", "reader", allowed_networks=["192.0.2.0/24"]), "repository:app:pull"
        )
        for hops, status in (("192.0.2.9", 200), ("203.0.113.1", 401), ("192.0.2.9, 203.0.113.1", 401), ("", 401)):
            response = await server.send_on_both_paths("/v2/app/manifests/v1", {**token, "x-forwarded-for": hops})
            assert response.status_code == status, hops
