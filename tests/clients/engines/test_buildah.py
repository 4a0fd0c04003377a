"""Runs buildah against a single node and against three regions."""

from pathlib import Path

import pytest

from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import DOCKER_MANIFEST, children_of
from tests.clients.workspace import Workspace
from tests.support.content import noise


@pytest.fixture
def target(workspace: Workspace, repository: str) -> str:
    return f"{workspace.registry}/{repository}"


def build(workspace: Workspace, name: str, architecture: str) -> None:
    """Build an image with two layers by committing a base image and then another image on top of it."""
    (workspace.directory / "payload").write_bytes(noise(500_000, architecture))
    (workspace.directory / "conf").write_text(architecture)
    base = workspace.run("buildah", "from", f"--arch={architecture}", "scratch")
    workspace.run("buildah", "add", base, "payload", "/srv/payload")
    workspace.run("buildah", "commit", "--quiet", "--rm", base, f"{name}-base")
    top = workspace.run("buildah", "from", "--pull-never", f"--arch={architecture}", f"localhost/{name}-base")
    workspace.run("buildah", "config", f"--arch={architecture}", "--os=linux", "--entrypoint=/srv/payload", top)
    workspace.run("buildah", "add", top, "conf", "/etc/conf")
    workspace.run("buildah", "commit", "--quiet", "--rm", top, name)


def test_build_push_and_create_container_from_image(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str
) -> None:
    build(workspace, "built", "amd64")
    workspace.log_in("buildah")
    workspace.run("buildah", "push", "--tls-verify=false", "--digestfile=pushed", "built", f"docker://{target}:v1")
    assert inspector.digest(repository, "v1") == (workspace.directory / "pushed").read_text()

    workspace.run("buildah", "rmi", "--all", "--force")
    container = workspace.run("buildah", "from", "--tls-verify=false", f"{target}:v1")
    directory = Path(workspace.run("buildah", "mount", container))
    assert (directory / "srv/payload").read_bytes() == noise(500_000, "amd64")
    assert (directory / "etc/conf").read_text() == "amd64"
    workspace.run("buildah", "umount", container)
    workspace.run("buildah", "rm", container)


@pytest.mark.slow
def test_push_in_docker_format(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str
) -> None:
    build(workspace, "built", "amd64")
    workspace.run("buildah", "push", "--tls-verify=false", "--format=v2s2", "built", f"docker://{target}:v1")
    response = inspector.request("GET", f"{repository}/manifests/v1")
    assert response.headers["Content-Type"] == DOCKER_MANIFEST
    inspector.tree(repository, "v1")


@pytest.mark.slow
def test_push_manifest_list_with_two_platforms(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str
) -> None:
    workspace.run("buildah", "manifest", "create", "both")
    for architecture in ("amd64", "arm64"):
        build(workspace, architecture, architecture)
        workspace.run("buildah", "manifest", "add", f"--arch={architecture}", "both", architecture)
    workspace.run("buildah", "manifest", "push", "--all", "--tls-verify=false", "both", f"docker://{target}:both")
    index = inspector.request("GET", f"{repository}/manifests/both")
    assert {child["platform"]["architecture"] for child in index.json()["manifests"]} == {"amd64", "arm64"}
    assert len(children_of(index.content)) == 2
    inspector.tree(repository, "both")
