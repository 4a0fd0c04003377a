"""Runs containerd's `ctr` against a single node and against three regions."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.clients.containerd import Ctr
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout, children_of
from tests.clients.workspace import Workspace


def import_image(ctr: Ctr, images: Layout, name: str, directory: Path) -> str:
    """Import the multi-platform image into containerd as `name`, and return its digest."""
    archive = directory / "image.tar"
    layout = Layout(directory / "layout")
    digest = layout.tag(name, layout.add_index(seed="multi"))
    subprocess.run(["tar", "--create", f"--file={archive}", f"--directory={layout.directory}", "."], check=True)
    ctr("images", "import", "--all-platforms", "--no-unpack", archive)
    assert digest == images.tags["multi"]["digest"]
    return digest


def test_push_and_pull_of_all_platforms(
    ctr: Ctr, inspector: RegistryInspector, images: Layout, registry: str, repository: str, tmp_path: Path
) -> None:
    name = f"{registry}/{repository}:v1"
    digest = import_image(ctr, images, name, tmp_path)
    ctr("images", "push", "--plain-http", name)
    assert inspector.tree(repository, "v1") == images.tree(digest)

    ctr("images", "rm", "--sync", name)
    ctr("content", "fetch", "--plain-http", "--all-platforms", name)
    stored_digests = ctr("content", "ls", "--quiet").splitlines()
    assert set(images.tree(digest)) <= set(stored_digests)
    ctr("images", "pull", "--plain-http", "--all-platforms", name)
    assert digest in ctr("images", "ls", f"name=={name}")


@pytest.mark.slow
def test_pull_of_one_platform_by_digest_unpacks_its_files(
    ctr: Ctr, images: Layout, registry: str, repository: str, workspace: Workspace
) -> None:
    digest = images.tags["multi"]["digest"]
    destination = f"docker://{registry}/{repository}:v1"
    workspace.run("skopeo", "copy", "--all", "--dest-tls-verify=false", f"oci:{images.directory}:multi", destination)
    pull = ("images", "pull", "--plain-http", "--platform=linux/arm64", "--print-chainid")
    output = ctr(*pull, f"{registry}/{repository}@{digest}")
    chain = next(line.split()[-1] for line in output.splitlines() if "chain ID" in line)
    (mount,) = json.loads(ctr("snapshots", "view", "--mounts", "inspected", chain))
    root = Path(mount["Source"])
    assert (root / "etc/app.conf").read_text() == "architecture = arm64\n"
    assert not (root / "etc/passwd").exists()


@pytest.mark.slow
def test_push_of_one_platform(
    ctr: Ctr, inspector: RegistryInspector, images: Layout, registry: str, repository: str, tmp_path: Path
) -> None:
    name = f"{registry}/{repository}:v1"
    child = children_of(images.content(import_image(ctr, images, name, tmp_path)))[1]
    ctr("images", "push", "--plain-http", "--platform=linux/arm64", name)
    assert inspector.tree(repository, "v1") == images.tree(child)


@pytest.mark.slow
def test_push_to_another_repository_mounts_blobs(
    ctr: Ctr, inspector: RegistryInspector, images: Layout, registry: str, repository: str, workspace: Workspace
) -> None:
    first, second = f"{registry}/{repository}:v1", f"{registry}/{repository}-second:v1"
    source = f"oci:{images.directory}:multi"
    workspace.run("skopeo", "copy", "--all", "--dest-tls-verify=false", source, f"docker://{first}")
    ctr("images", "pull", "--plain-http", "--all-platforms", first)
    ctr("images", "tag", first, second)
    trace = ctr("images", "push", "--plain-http", "--http-dump", second)
    requests = [line for line in trace.splitlines() if " HTTP/1." in line]
    assert len([line for line in requests if "POST /v2/" in line and "mount=sha256" in line]) == 9
    assert not [line for line in requests if "PUT /v2/" in line and "/blobs/" in line], "a blob was uploaded again"
    digest = images.tags["multi"]["digest"]
    assert inspector.tree(f"{repository}-second", "v1") == images.tree(digest)
