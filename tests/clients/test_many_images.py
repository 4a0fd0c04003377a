"""Pushes and pulls many images in a row with the same client.

MERIDIAN_IMAGES scales the number of images. A soak test uses 100.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.clients.containerd import Ctr
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout, only_digest
from tests.clients.workspace import Workspace

IMAGES = int(os.environ.get("MERIDIAN_IMAGES", "1"))

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120 + 10 * IMAGES)]


def make_image(directory: Path, seed: str) -> tuple[str, str]:
    """Create a new image, and return its skopeo reference and its digest."""
    images = Layout(directory)
    return f"oci:{directory}:it", images.tag("it", images.add_image(seed=seed))


def test_skopeo_pushes_and_pulls_many_images(workspace: Workspace, repository: str, tmp_path: Path) -> None:
    for number in range(2 * IMAGES):
        source, digest = make_image(tmp_path / f"{number}", f"{repository}/{number}")
        target = f"docker://{workspace.registry}/{repository}:v{number}"
        workspace.run("skopeo", "copy", "--dest-tls-verify=false", source, target)
        workspace.run("skopeo", "copy", "--src-tls-verify=false", target, f"oci:{tmp_path}/{number}-back:it")
        assert only_digest(tmp_path / f"{number}-back") == digest


def test_podman_pushes_and_pulls_many_images(
    workspace: Workspace, inspector: RegistryInspector, repository: str, tmp_path: Path
) -> None:
    for number in range(max(1, IMAGES // 2)):
        source, _ = make_image(tmp_path / f"{number}", f"{repository}/{number}")
        target = f"{workspace.registry}/{repository}:v{number}"
        workspace.run("podman", "pull", "--quiet", source)
        image_id = workspace.run("podman", "images", "--quiet", "--no-trunc")
        workspace.run("podman", "push", "--tls-verify=false", image_id, f"docker://{target}")
        workspace.run("podman", "rmi", "--all", "--force")
        workspace.run("podman", "pull", "--quiet", "--tls-verify=false", target)
        assert workspace.run("podman", "images", "--quiet", "--no-trunc") == image_id
        assert inspector.exists(f"{repository}/manifests/v{number}")
        workspace.run("podman", "rmi", "--all", "--force")


def test_containerd_pushes_and_pulls_many_images(
    ctr: Ctr, workspace: Workspace, inspector: RegistryInspector, repository: str, tmp_path: Path
) -> None:
    for number in range(max(1, IMAGES // 2)):
        source, digest = make_image(tmp_path / f"{number}", f"{repository}/{number}")
        name = f"{workspace.registry}/{repository}:v{number}"
        workspace.run("skopeo", "copy", source, f"oci-archive:{tmp_path}/{number}.tar:{name}")
        ctr("images", "import", "--no-unpack", tmp_path / f"{number}.tar")
        ctr("images", "push", "--plain-http", name)
        assert inspector.digest(repository, f"v{number}") == digest
        ctr("images", "rm", "--sync", name)
        ctr("images", "pull", "--plain-http", name)
        ctr("images", "rm", "--sync", name)
