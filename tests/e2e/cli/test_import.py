"""Imports and exports with real registries, real clients and SIGKILL."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from bench.harness import servers
from chaos.harness.images import ANY_MANIFEST, digest_of
from chaos.harness.node import NodeProcess
from tests.clients.workspace import Workspace
from tests.support.cli import MERIDIAN, clean_environment, meridian
from tests.support.content import MIB, noise
from tests.support.distribution.memory import MemorySource
from tests.support.distribution.servers import running_registry
from tests.support.nodes import blobs_at, running_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SIGNATURE_FORMATS = {
    "bundle": ("--signing-config=config.json", "--trusted-root=root.json"),
    "tag": ("--use-signing-config=false", "--tlog-upload=false", "--new-bundle-format=false"),
}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with running_node(tmp_path / "node", gateways=1) as running:
        yield running


@pytest.fixture
def workspace(tmp_path: Path, node: NodeProcess) -> Workspace:
    return Workspace(tmp_path / "home", node.address, {"COSIGN_PASSWORD": ""})


def report_of(node: NodeProcess, *arguments: str) -> Any:
    """Run a command that finds the node by the configuration file in its working directory."""
    result = meridian(*arguments, "--json", cwd=node.directory)
    assert result.returncode == 0, result
    return json.loads(result.stdout)


def kill_when(node: NodeProcess, condition: Callable[[], bool], *arguments: str) -> None:
    with subprocess.Popen([*MERIDIAN, *arguments], cwd=node.directory, env=clean_environment({})) as process:
        try:
            eventually(lambda: condition() or process.poll() is not None)
        finally:
            process.kill()
    assert process.returncode == -signal.SIGKILL


def tag_digests(address: str) -> dict[str, str]:
    """Return the digest of the content of every tag in a registry."""
    with httpx.Client(base_url=f"http://{address}/v2/", headers={"accept": ANY_MANIFEST}, trust_env=False) as client:
        return {
            f"{name}:{tag}": digest_of(client.get(f"{name}/manifests/{tag}").raise_for_status().content)
            for name in client.get("_catalog?n=1000").json()["repositories"]
            for tag in client.get(f"{name}/tags/list").json()["tags"]
        }


def populate(address: str, workspace: Workspace, count: int) -> MemorySource:
    """Push `count` images, of which a tenth are multi-platform and four are signed, and two Helm charts."""
    source = MemorySource()
    for number in range(count):
        repository, version = divmod(number, 23)  # Distribution 2 cannot confirm a list of a round length.
        name, base = f"team/app{repository}:v{version}", noise(2 * MIB, number % 3)
        if number % 10:
            source.image(name, base, noise(20_000, name))
        else:
            source.index(name, *(source.image("", base, noise(20_000, f"{name}{each}")) for each in range(2)))
    asyncio.run(source.push_to(address))
    workspace.run("cosign", "generate-key-pair")
    workspace.run("cosign", "signing-config", "create", "--out=config.json")
    workspace.run("cosign", "trusted-root", "create", "--out=root.json")
    for number, options in enumerate(SIGNATURE_FORMATS.values()):
        for tag in (f"v{10 * number}", f"v{10 * number + 1}"):
            workspace.run("cosign", "sign", "--yes", "--key=cosign.key", *options, f"{address}/team/app0:{tag}")
    for chart in ("shop", "blog"):
        workspace.run("helm", "create", chart)
        workspace.run("helm", "package", chart)
        workspace.run("helm", "push", "--plain-http", f"{chart}-0.1.0.tgz", f"oci://{address}/charts")
    return source


def verify_signatures(workspace: Workspace, repository: str) -> None:
    for number, form in enumerate(SIGNATURE_FORMATS):
        options = ["--trusted-root=root.json"] if form == "bundle" else ["--new-bundle-format=false"]
        command = ("cosign", "verify", "--key=cosign.pub", "--insecure-ignore-tlog", *options)
        for tag in (f"v{10 * number}", f"v{10 * number + 1}"):
            workspace.run(*command, f"{repository}:{tag}")
        assert workspace.run_unchecked(*command, f"{repository}:v2").returncode


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("product", "count"), [(servers.DOCKER_REGISTRY, 1000), (servers.ZOT, 100)], ids=["distribution", "zot"]
)
def test_an_import_is_killed_twice_and_resumed(
    node: NodeProcess, workspace: Workspace, tmp_path: Path, product: servers.ServerSpec, count: int
) -> None:
    with running_registry(product, tmp_path / "source") as address:
        source = populate(address, workspace, count)
        kill_when(node, lambda: len(blobs_at(node)) > len(source.blobs) // 4, "image", "import", address)
        kill_when(node, lambda: len(blobs_at(node)) > len(source.blobs) // 2, "image", "import", address)
        report, expected = report_of(node, "image", "import", address), tag_digests(address)
    assert len(expected) >= count + 4
    assert tag_digests(node.address) == expected
    assert report["verified_tags"] == len(expected)
    assert report["tags"]["unchanged"] > count // 4
    assert 0 < report["copied_blobs"] < 0.6 * len(source.blobs)
    with node.client() as client:
        for name, tags in source.tagged.items():
            pending = [*tags.values()]
            for digest in pending:
                assert client.get(f"/v2/{name}/manifests/{digest}").content == source.manifests[digest].content
                pending += (facts := source.manifests[digest].parsed.facts).manifests
                assert all(client.get(f"/v2/{name}/blobs/{each}").content == source.blobs[each] for each in facts.blobs)
    verify_signatures(workspace, f"{node.address}/team/app0")
    chart = workspace.run("helm", "show", "chart", "--plain-http", f"oci://{node.address}/charts/shop")
    assert "name: shop" in chart


def test_an_export_is_killed_and_resumed(node: NodeProcess, workspace: Workspace, tmp_path: Path) -> None:
    source, layout = populate(node.address, workspace, 200), tmp_path / "layout"
    expected = tag_digests(node.address)
    kill_when(node, lambda: len([*layout.glob("blobs/sha256/*")]) > 200, "image", "export", str(layout))
    assert 0 < report_of(node, "image", "export", str(layout))["copied_blobs"] < len(source.blobs) - 100
    with running_node(tmp_path / "closed", gateways=1) as closed:
        report_of(closed, "image", "import", f"oci:{layout}")
        assert tag_digests(closed.address) == expected
        verify_signatures(workspace, f"{closed.address}/team/app0")


def test_layouts_are_exchanged_with_other_tools(node: NodeProcess, workspace: Workspace) -> None:
    source, home, image = MemorySource(), workspace.directory, f"{node.address}/team/app:v1"
    index = source.index("team/app:v1", source.image("", b"amd64"), source.image("", b"arm64"))
    note = source.referrer(index, b"note")
    asyncio.run(source.push_to(node.address))
    report_of(node, "image", "export", str(home / "ours"))
    skopeo = ("skopeo", "copy", "--all", "--preserve-digests")
    workspace.run(*skopeo, "oci:ours:team/app:v1", "oci:skopeo:v1")
    workspace.run("oras", "cp", "-r", "--from-oci-layout-path=ours", "team/app:v1", "--to-oci-layout", "oras:v1")
    workspace.run("crane", "pull", "--format=oci", "--annotate-ref", image, "crane")
    assert meridian("image", "import", f"oci:{home / 'skopeo'}", cwd=node.directory).returncode == 2
    for tool in ("skopeo", "oras", "crane"):
        report_of(node, "image", "import", f"oci:{home / tool}", "--prefix", tool)
    names = ("team/app:v1", "skopeo:v1", "oras:v1", "crane/team/app:v1")
    assert tag_digests(node.address) == dict.fromkeys(names, str(index.digest))
    with node.client() as client:
        assert client.get(f"/v2/oras/referrers/{index.digest}").json()["manifests"][0]["digest"] == str(note.digest)
