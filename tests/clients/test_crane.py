"""Runs crane against a single node and against three regions."""

import io
import json
import tarfile
from functools import partial
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, build_index
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout, children_of, only_digest
from tests.clients.workspace import Workspace
from tests.support.oci_client import retry_on_503


@pytest.fixture
def target(workspace: Workspace, repository: str) -> str:
    return f"{workspace.registry}/{repository}"


@pytest.fixture
def login(workspace: Workspace) -> None:
    workspace.log_in("crane")


@pytest.fixture
def index_digest(workspace: Workspace, images: Layout, target: str, tmp_path: Path) -> str:
    """The digest of a multi-platform image that has been pushed as `v1`."""
    layout = Layout(tmp_path / "multi")
    digest = layout.tag("v1", layout.add_index(seed="multi"))
    workspace.run("crane", "push", "--insecure", tmp_path / "multi", f"{target}:v1")
    assert digest == images.tags["multi"]["digest"]
    return digest


@pytest.mark.usefixtures("login")
def test_push_and_pull_of_all_platforms(
    workspace: Workspace, inspector: RegistryInspector, images: Layout, repository: str, target: str, index_digest: str
) -> None:
    assert inspector.tree(repository, "v1") == images.tree(index_digest)
    workspace.run("crane", "pull", "--format=oci", f"{target}:v1", "back")
    assert only_digest(workspace.directory / "back") == index_digest
    assert Layout(workspace.directory / "back").tree(index_digest) == images.tree(index_digest)
    workspace.run("crane", "validate", f"--remote={target}:v1")


@pytest.mark.slow
def test_digest_manifest_config_catalog_and_export(
    workspace: Workspace, images: Layout, repository: str, target: str, index_digest: str
) -> None:
    assert workspace.run("crane", "digest", f"{target}:v1") == index_digest
    assert workspace.run("crane", "manifest", f"{target}:v1").encode() == images.content(index_digest)
    arm = json.loads(workspace.run("crane", "config", "--platform=linux/arm64", f"{target}:v1"))
    assert arm["architecture"] == "arm64"
    assert repository in workspace.run("crane", "catalog", workspace.registry).splitlines()
    workspace.run("crane", "export", "--platform=linux/arm64", f"{target}:v1", "files.tar")
    with tarfile.open(workspace.directory / "files.tar") as files:
        assert "etc/passwd" not in files.getnames()
        configuration = files.extractfile("etc/app.conf")
        assert configuration is not None
        assert configuration.read() == b"architecture = arm64\n"


@pytest.mark.slow
def test_ls_lists_all_tags(workspace: Workspace, target: str, index_digest: str) -> None:
    names = [f"r{n:02}" for n in range(12)]
    for name in names:
        workspace.run("crane", "tag", f"{target}:v1", name)
    assert workspace.run("crane", "ls", target).splitlines() == [*names, "v1"]


@pytest.mark.slow
def test_ls_lists_more_than_a_thousand_tags(
    workspace: Workspace, inspector: RegistryInspector, images: Layout, repository: str, target: str, index_digest: str
) -> None:
    names = [f"r{n:04}" for n in range(1001)]
    with inspector.client() as client:
        client.headers["Content-Type"] = IMAGE_INDEX
        url = f"{repository}/manifests/{index_digest}"
        for first in range(0, len(names), 100):
            tags = {"tag": names[first : first + 100]}
            retry_on_503(partial(client.put, url, params=tags, content=images.content(index_digest))).raise_for_status()
    assert workspace.run("crane", "ls", target).splitlines() == [*names, "v1"]
    assert inspector.tags(repository) == [*names, "v1"], "a client that ignores Link must get the whole list too"


@pytest.mark.slow
def test_copy_to_another_repository_mounts_blobs(
    workspace: Workspace, inspector: RegistryInspector, images: Layout, repository: str, target: str, index_digest: str
) -> None:
    log = workspace.run_unchecked("crane", "--verbose", "cp", f"{target}:v1", f"{target}/deep/er:v1").stderr
    assert log.count("mounted blob:") == 9, "expected mounts of seven distinct layers and two configs"
    assert "PATCH /v2/" not in log
    assert inspector.tree(f"{repository}/deep/er", "v1") == images.tree(index_digest)


@pytest.mark.slow
def test_append_and_mutate(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, index_digest: str
) -> None:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("added"), io.BytesIO())
    (workspace.directory / "added.tar").write_bytes(content.getvalue())
    base = ("--platform=linux/amd64", f"--base={target}:v1")
    workspace.run("crane", "append", *base, "--new_layer=added.tar", f"--new_tag={target}:appended")
    appended = inspector.request("GET", f"{repository}/manifests/appended").json()
    assert len(appended["layers"]) == 5

    workspace.run(
        "crane", "mutate", "--label=checked=yes", "--annotation=a=b", f"--tag={target}:mutated", f"{target}:appended"
    )
    mutated = inspector.request("GET", f"{repository}/manifests/mutated").json()
    assert mutated["annotations"] == {"a": "b"}
    inspector.tree(repository, "mutated")


@pytest.mark.slow
def test_index_append_combines_manifests(
    workspace: Workspace, inspector: RegistryInspector, images: Layout, repository: str, target: str, index_digest: str
) -> None:
    amd64, arm64 = children_of(images.content(index_digest))
    members = (f"--manifest={target}@{amd64}", f"--manifest={target}@{arm64}")
    workspace.run("crane", "index", "append", *members, f"--tag={target}:joined")
    joined = inspector.request("GET", f"{repository}/manifests/joined")
    assert joined.headers["Content-Type"] == IMAGE_INDEX
    assert set(children_of(joined.content)) == {amd64, arm64}


def test_delete_by_tag_and_by_digest(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, index_digest: str
) -> None:
    workspace.run("crane", "tag", f"{target}:v1", "v2")
    workspace.run("crane", "delete", f"{target}:v2")
    assert inspector.tags(repository) == ["v1"]
    workspace.run("crane", "delete", f"{target}@{index_digest}")
    assert inspector.tags(repository) == []
    assert workspace.run_unchecked("crane", "manifest", f"{target}:v1").returncode != 0


def test_manifests_that_a_tag_reaches_cannot_be_deleted(workspace: Workspace, target: str, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "nested")
    inner, direct = layout.add_index(seed="multi"), layout.add_image(seed="single")
    outer = layout.tag("release", layout.add_blob(build_index([inner, direct]), IMAGE_INDEX))
    nested = children_of(layout.content(inner["digest"]))[0]
    workspace.run("crane", "push", "--insecure", layout.directory, f"{target}:release-7")

    for digest in (direct["digest"], inner["digest"], nested):
        refusal = workspace.run_unchecked("crane", "delete", f"{target}@{digest}")
        assert refusal.returncode == 1
        assert "release-7" in refusal.stderr.partition("DENIED")[2], refusal.stderr
    workspace.run("crane", "pull", "--format=oci", f"{target}:release-7", "back")
    assert Layout(workspace.directory / "back").tree(outer) == layout.tree(outer)

    workspace.run("crane", "delete", f"{target}:release-7")
    workspace.run("crane", "delete", f"{target}@{nested}")


@pytest.mark.slow
def test_catalog_omits_an_emptied_repository(
    workspace: Workspace, images: Layout, repository: str, target: str, index_digest: str
) -> None:
    for digest in (index_digest, *children_of(images.content(index_digest))):
        assert repository in workspace.run("crane", "catalog", workspace.registry).splitlines()
        workspace.run("crane", "delete", f"{target}@{digest}")
    assert repository not in workspace.run("crane", "catalog", workspace.registry).splitlines()
