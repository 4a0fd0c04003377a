"""The names for which an upstream may answer, and the mirror requests that this registry may answer."""

from __future__ import annotations

from pathlib import Path

from consensus.model.names import RepositoryName
from tests.support.access import secured_node
from tests.support.management import document, managed_node

HUB = {"url": "https://registry.invalid", "prefix": "hub"}


async def test_upstream_answers_neither_for_a_project_nor_around_a_policy(tmp_path: Path) -> None:
    private = RepositoryName("team/new")
    async with managed_node(tmp_path) as node:
        registry = node.node.registry

        async def answering(name: str) -> str:
            return (await registry.default_repository(RepositoryName(name))).value

        await node.apply(document("Project", "team", {}), document("Upstream", "hub", HUB | {"default": True}))
        assert [await answering(name) for name in ("team/new", "other/new")] == ["team/new", "hub/other/new"]

        await node.apply(document("Upstream", "hub", HUB | {"default": True, "repositories": ["team/**"]}))
        for repositories, expected in ((["team/**"], "team/new"), (["team/**", "hub/team/**"], "hub/team/new")):
            await node.apply(document("AdmissionPolicy", "safe", {"repositories": repositories, "vulnerabilities": {}}))
            assert await answering("team/new") == expected

        for repositories, expected_cached in (([], False), (["**", "team/old"], False), (["team/*"], True)):
            await node.apply(document("Upstream", "hub", HUB | {"prefix": "", "repositories": repositories}))
            assert registry.upstreams.is_cached(private) == expected_cached


async def test_mirror_request_for_another_registry_gets_no_pushed_image(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node, node.real_server() as server:
        reader = await node.robot("reader", "reader")
        await node.admin.apply(document("Upstream", "hub", HUB))
        for repository in ("org/app", "hub/org/app"):
            await node.admin.node.push_image(repository, "v1")

        own_host = server.client.base_url.netloc.decode()
        for host, status in ((own_host, 200), ("other.example", 404), ("registry.invalid", 404)):
            response = await server.send_on_both_paths(f"/v2/org/app/manifests/v1?ns={host}", reader)
            assert response.status_code == status, host
