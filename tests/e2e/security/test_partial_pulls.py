"""Real syft scans eStargz and zstd:chunked layers, and real Podman pulls parts of them under a vulnerability policy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess
from tests.clients.layouts import Layout, layer
from tests.clients.partial_pulls import blob_bytes_served, pull_old_and_new, version_files
from tests.clients.workspace import Workspace
from tests.support.nodes import running_node
from tests.support.security.advisories import osv_record
from tests.support.security.estargz import estargz_image
from tests.support.security.layers import python_package
from tests.support.security.remote import enforce, final_refusal, import_advisories, push
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

FLASK_VERSIONS = {"vulnerable": "1.0", "old": "2.0", "new": "3.0"}

Push = Callable[[NodeProcess, Workspace, str, dict[str, bytes]], None]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("node"), gateways=1) as running:
        import_advisories(running, osv_record("PYSEC-1", "PyPI", "flask", fixed="2.0", severity="critical"))
        enforce(running, "prod", vulnerabilities={})
        yield running
        assert not running.errors_logged()


def files_of(version: str) -> dict[str, bytes]:
    """The package follows the other files, so a scanner that reads only the first compressed frame misses it."""
    ((path, metadata),) = python_package("flask", FLASK_VERSIONS[version]).items()
    return version_files(version) | {path: str(metadata).encode()}


def push_estargz(node: NodeProcess, workspace: Workspace, repository: str, files: dict[str, bytes]) -> None:
    with node.client() as client:
        push(client, repository, estargz_image(files), "latest")


def push_zstd_chunked(node: NodeProcess, workspace: Workspace, repository: str, files: dict[str, bytes]) -> None:
    layout = Layout(workspace.directory / repository)
    layout.tag("gzip", layout.add_image(layers=[layer(files)]))
    chunked = f"oci:{layout.directory}/chunked:latest"
    workspace.run("skopeo", "copy", "--dest-compress-format=zstd:chunked", f"oci:{layout.directory}:gzip", chunked)
    workspace.run("skopeo", "copy", "--preserve-digests", chunked, f"docker://{node.address}/{repository}")


@pytest.mark.timeout(400)
@pytest.mark.parametrize("push_image", [push_estargz, push_zstd_chunked])
def test_layers_are_scanned_whole_and_pulled_in_part(node: NodeProcess, push_image: Push, tmp_path: Path) -> None:
    workspace = Workspace(tmp_path / "home", node.address)

    def refusal(name: str, version: str) -> str:
        push_image(node, workspace, f"{name}/{version}", files_of(version))
        with node.client() as client:
            return final_refusal(client, f"{name}/{version}", "latest")

    prefix = f"prod/{push_image.__name__}"
    assert "PYSEC-1 in flask 1.0" in refusal(prefix, "vulnerable")
    other = Workspace(tmp_path / "other", node.address)  # Podman keeps the storage driver of its first run.
    assert "PYSEC-1" in other.run_unchecked("podman", "pull", f"{node.address}/{prefix}/vulnerable").stderr

    for attempt in range(5):
        name = f"{prefix}/{attempt}"
        assert (refusal(name, "old"), refusal(name, "new")) == ("", "")
        if pull_old_and_new(workspace, f"{node.address}/{name}"):
            break
    else:
        pytest.fail("Podman's race ended a partial pull in every attempt")

    inspect = ("podman", "image", "inspect", "--format={{.GraphDriver.Data.UpperDir}}", f"{node.address}/{name}/new")
    directory = Path(workspace.run(*inspect))
    assert all((directory / path).read_bytes() == content for path, content in files_of("new").items())

    eventually(lambda: blob_bytes_served([node.log_file], f"{name}/new") >= 2_000_000)
    assert blob_bytes_served([node.log_file], f"{name}/new") < 3_000_000
