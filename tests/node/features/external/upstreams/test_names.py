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


async def test_name_of_one_part_gets_the_prefix_once(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        await node.apply(
            document("Upstream", "k8s", {"url": "https://k8s.invalid", "prefix": "k8s"}),
            document("Upstream", "hub", HUB | {"prefix": "docker", "hosts": ["docker.io"]}),
        )
        await node.node.push_image("k8s/pause", "v1")
        for name, host, expected in (
            ("k8s/tool", "k8s.invalid", "k8s/k8s/tool"),
            ("k8s/pause", "k8s.invalid", "k8s/pause"),
            ("pause", "k8s.invalid", "k8s/pause"),
            ("k8s/dns/server", "k8s.invalid", "k8s/dns/server"),
            ("docker/dockerfile", "docker.io", "docker/docker/dockerfile"),
        ):
            assert node.node.registry.upstreams.for_host(RepositoryName(name), host, None).value == expected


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


async def test_pushed_repositories_answer_for_a_host_only_as_declared(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node, node.real_server() as server:
        reader, outsider = await node.robot("reader", "reader"), await node.robot("outsider", "reader", "team/**")
        for repository in ("library/nginx", "team/app", "quay/org/app"):
            await node.admin.node.push_image(repository, "v1")

        async def pull(repository, host, robot=reader):
            return await server.send_on_both_paths(f"/v2/{repository}/manifests/v1?ns={host}", robot)

        assert "an Upstream without a url" in (await pull("library/nginx", "docker.io")).text
        await node.admin.apply(
            document("Upstream", "air-gap", {"hosts": ["docker.io"], "prefix": "", "repositories": ["library/**"]}),
            document("Upstream", "quay", {"hosts": ["quay.io"], "prefix": "quay"}),
        )
        expected = {
            ("library/nginx", "docker.io"): 200,
            ("library/absent", "docker.io"): 404,
            ("team/app", "docker.io"): 404,
            ("library/nginx", "quay.io"): 404,
            ("org/app", "quay.io"): 200,
        }
        assert {names: (await pull(*names)).status_code for names in expected} == expected
        assert (await pull("library/nginx", "docker.io", outsider)).status_code == 401
        assert not node.admin.node.registry.upstreams.is_cached(RepositoryName("library/nginx"))
        assert [status["state"] for status in await node.admin.items("/upstreams")] == ["ok", "ok"]

        await node.admin.apply(document("Upstream", "hub", HUB | {"hosts": ["docker.io"]}))
        upstreams = node.admin.node.registry.upstreams
        answering = [
            upstreams.for_host(RepositoryName(f"library/{name}"), "docker.io", None) for name in ("nginx", "a")
        ]
        assert list(map(str, answering)) == ["library/nginx", "hub/library/a"]

        narrowed = document("Upstream", "quay", {"hosts": ["quay.io"], "prefix": "quay", "repositories": ["other/**"]})
        preview = await node.admin.client.post("/apply", json={"resources": [narrowed], "dry_run": True})
        assert "no longer be served as a mirror of quay.io" in preview.text
