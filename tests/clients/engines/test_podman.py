"""Runs podman against a single node and against three regions."""

from pathlib import Path

import pytest

from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout, children_of, layer
from tests.clients.partial_pulls import blob_bytes_served, pull_old_and_new, version_files
from tests.clients.workspace import Workspace
from tests.support.waiting import eventually


@pytest.fixture
def target(workspace: Workspace, repository: str) -> str:
    return f"{workspace.registry}/{repository}"


def test_login_push_pull_push_again_and_logout(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str
) -> None:
    assert "Login Succeeded" in workspace.log_in("podman")
    workspace.run("podman", "pull", "--quiet", f"oci:{images.directory}:single")
    image = workspace.run("podman", "images", "--quiet", "--no-trunc")
    workspace.run("podman", "push", "--tls-verify=false", "--digestfile=pushed", image, f"docker://{target}:v1")
    pushed = (workspace.directory / "pushed").read_text()
    assert inspector.digest(repository, "v1") == pushed

    workspace.run("podman", "rmi", "--all", "--force")
    workspace.run("podman", "pull", "--quiet", "--tls-verify=false", f"{target}:v1")
    assert workspace.run("podman", "images", "--quiet", "--no-trunc") == image
    pulled_digest = workspace.run("podman", "image", "inspect", "--format={{.Digest}}", f"{target}:v1")
    assert pulled_digest == pushed

    workspace.run("podman", "tag", f"{target}:v1", f"{target}:v2")
    workspace.run("podman", "push", "--tls-verify=false", f"{target}:v2")
    assert set(inspector.tags(repository)) == {"v1", "v2"}
    workspace.run("podman", "logout", workspace.registry)


@pytest.mark.slow
def test_pulled_image_has_the_files_of_its_platform(
    workspace: Workspace, images: Layout, target: str, tmp_path: Path
) -> None:
    workspace.run("podman", "manifest", "create", "packed", f"oci:{images.directory}:single")
    source = f"oci:{images.directory}:multi"
    workspace.run("skopeo", "copy", "--all", "--dest-tls-verify=false", source, f"docker://{target}:multi")
    for architecture in ("amd64", "arm64"):
        pull = ("podman", "pull", "--quiet", "--tls-verify=false", f"--arch={architecture}", f"{target}:multi")
        image = workspace.run(*pull)
        directory = Path(workspace.run("podman", "image", "mount", image))
        assert (directory / "etc/app.conf").read_text() == f"architecture = {architecture}\n"
        assert not (directory / "etc/passwd").exists()
        assert len(list((directory / "usr/share/app").iterdir())) == 200
        workspace.run("podman", "image", "umount", image)


@pytest.mark.slow
def test_manifest_list_is_pushed_with_its_images(
    workspace: Workspace, images: Layout, inspector: RegistryInspector, repository: str, target: str
) -> None:
    workspace.run("podman", "manifest", "create", "both")
    workspace.run("podman", "manifest", "add", "--all", "both", f"oci:{images.directory}:multi")
    workspace.run("podman", "manifest", "push", "--all", "--tls-verify=false", "both", f"docker://{target}:both")
    index = inspector.request("GET", f"{repository}/manifests/both").content
    assert set(children_of(index)) == set(children_of(images.content(images.tags["multi"]["digest"])))
    output = workspace.run("podman", "search", "--list-tags", "--tls-verify=false", target)
    assert "both" in output


@pytest.fixture(scope="module")
def chunked_images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An OCI layout with the images `old` and `new`. Each has its `version_files` in one zstd:chunked layer."""
    directory = tmp_path_factory.mktemp("chunked")
    layout, skopeo = Layout(directory / "gzip"), Workspace(directory / "home", "127.0.0.1:1")
    for version in ("old", "new"):
        layout.tag(version, layout.add_image(layers=[layer(version_files(version))]))
        source, destination = f"oci:{layout.directory}:{version}", f"oci:{directory}/zstd:{version}"
        skopeo.run("skopeo", "copy", "--dest-compress-format=zstd:chunked", source, destination)
    return directory / "zstd"


@pytest.mark.slow
def test_partial_pull_downloads_only_the_changed_files(
    workspace: Workspace, chunked_images: Path, access_logs: list[Path], repository: str
) -> None:
    for attempt in range(5):
        name = f"{repository}/{attempt}"
        target = f"{workspace.registry}/{name}"
        for version in ("old", "new"):
            options = ("--dest-tls-verify=false", "--preserve-digests")
            workspace.run("skopeo", "copy", *options, f"oci:{chunked_images}:{version}", f"docker://{target}/{version}")
        if pull_old_and_new(workspace, target):
            break
    else:
        pytest.fail("Podman's race ended a partial pull in every attempt")

    inspect = ("podman", "image", "inspect", "--format={{.GraphDriver.Data.UpperDir}}", f"{target}/new")
    directory = Path(workspace.run(*inspect))
    assert all((directory / path).read_bytes() == content for path, content in version_files("new").items())

    eventually(lambda: blob_bytes_served(access_logs, f"{name}/new") >= 2_000_000)
    assert blob_bytes_served(access_logs, f"{name}/new") < 3_000_000
