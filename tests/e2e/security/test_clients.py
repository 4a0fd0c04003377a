"""Real clients show why an image is blocked, and can still push into a repository with an enforcing policy."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chaos.harness.access import RBAC, create_robot
from chaos.harness.node import NodeProcess
from tests.clients.containerd import ctr as ctr
from tests.clients.containerd import login_options
from tests.clients.layouts import Layout, layer
from tests.clients.workspace import Workspace
from tests.support.nodes import running_node
from tests.support.security.remote import apply_resource, enforce
from tests.support.security.signing import SigningKey

pytestmark = pytest.mark.slow

REASON = "is blocked by AdmissionPolicy prod: it is not signed"
PULLS = {
    "crane": "crane pull {} back.tar",
    "docker": "docker manifest inspect --insecure {}",
    "oras": "oras pull --plain-http {}",
    "podman": "podman pull --quiet {}",
    "skopeo": "skopeo copy docker://{} oci:back",
}
PUSHES = {
    "crane": ["crane push {layout} {target}"],
    "podman": [
        "podman manifest create --all {name} oci:{layout}:image",
        "podman manifest push --all {name} docker://{target}",
    ],
    "skopeo": ["skopeo copy --all oci:{layout}:image docker://{target}"],
}


@pytest.fixture(scope="module", params=[{}, RBAC], ids=["open", "rbac"])
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("node"), gateways=1, settings=request.param) as running:
        enforce(running, "prod", require_signature={"public_keys": [SigningKey().public_pem]})
        yield running


@pytest.fixture(scope="module")
def robot(node: NodeProcess) -> tuple[str, str]:
    return create_robot(node, "ci", "writer")


@pytest.fixture
def workspace(node: NodeProcess, robot: tuple[str, str], tmp_path: Path) -> Workspace:
    created = Workspace(tmp_path / "home", node.address)
    created.store_credentials(robot)
    return created


def build(directory: Path, *, is_index: bool = False) -> Layout:
    """Return a layout with the tag `image`, whose content depends on the directory."""
    layout = Layout(directory)
    small = [layer({"name": str(directory).encode()})]
    layout.tag("image", layout.add_index(seed=str(directory)) if is_index else layout.add_image(layers=small))
    return layout


def check_pushes(node: NodeProcess, repository: str, directory: Path, push: Callable[[Layout, str], object]) -> None:
    """Push a new image, one onto a blocked tag, a blocked one under another tag, and an index twice."""
    first, second, index = build(directory / "a"), build(directory / "b"), build(directory / "c", is_index=True)
    digests = []
    for layout, tag in ((first, "v1"), (second, "v1"), (second, "v2"), (index, "v3"), (index, "v4")):
        push(layout, f"{node.address}/{repository}:{tag}")
        status = node.api(f"/admissions/{repository}?reference={tag}").raise_for_status().json()
        assert not status["admitted"]
        digests.append(status["digest"])
    assert [digests.index(each) for each in digests] == [0, 1, 1, 3, 3]


@pytest.mark.parametrize("program", PULLS)
def test_client_shows_the_reason(node: NodeProcess, workspace: Workspace, tmp_path: Path, program: str) -> None:
    target = f"{node.address}/prod/pulled:{program}"
    workspace.run("skopeo", "copy", f"oci:{build(tmp_path / 'image').directory}:image", f"docker://{target}")
    result = workspace.run_unchecked(*PULLS[program].format(target).split())
    assert (result.returncode != 0, REASON in result.stderr) == (True, True), result.stderr


@pytest.mark.parametrize("program", PUSHES)
def test_client_pushes(node: NodeProcess, workspace: Workspace, tmp_path: Path, program: str) -> None:
    def push(layout: Layout, target: str) -> None:
        name = f"{layout.directory.name}-{target.rpartition(':')[2]}"
        for command in PUSHES[program]:
            workspace.run(*command.format(layout=layout.directory, target=target, name=name).split())

    check_pushes(node, f"prod/{program}", tmp_path, push)


def test_oras_pushes(node: NodeProcess, workspace: Workspace) -> None:
    created = "--annotation=org.opencontainers.image.created=2026-01-01T00:00:00Z"
    for content, tag in (("a", "v1"), ("b", "v1"), ("b", "v2")):
        (workspace.directory / "file").write_text(content)
        workspace.run("oras", "push", "--plain-http", created, f"{node.address}/prod/file:{tag}", "file")
    assert REASON in workspace.run_unchecked("oras", "pull", "--plain-http", f"{node.address}/prod/file:v2").stderr


@pytest.mark.parametrize("node", [RBAC], indirect=True, ids=["rbac"])
def test_helm_pushes_and_cannot_pull(node: NodeProcess, workspace: Workspace) -> None:
    workspace.run("helm", "create", "chart")
    workspace.run("helm", "package", "chart")
    workspace.run("helm", "push", "--plain-http", "chart-0.1.0.tgz", f"oci://{node.address}/prod")

    digest = node.api("/admissions/prod/chart?reference=0.1.0").raise_for_status().json()["digest"]
    for reference in ("chart:0.1.0", f"chart@{digest}"):
        with pytest.raises(AssertionError, match=REASON):
            workspace.run("helm", "pull", "--plain-http", f"oci://{node.address}/prod/{reference}")


@pytest.mark.parametrize("node", [RBAC], indirect=True, ids=["rbac"])
def test_oras_cp_needs_pull_unverified(node: NodeProcess, workspace: Workspace, tmp_path: Path) -> None:
    """`oras cp` pulls the manifest that it has just pushed."""

    def copy(layout: Layout, target: str) -> None:
        workspace.run("oras", "cp", "--to-plain-http", "--from-oci-layout", f"{layout.directory}:image", target)

    with pytest.raises(AssertionError, match=REASON):
        copy(build(tmp_path / "refused"), f"{node.address}/prod/copied:v0")
    apply_resource(node, "Role", "signer", actions=["pull", "push", "pull-unverified"])
    workspace.store_credentials(create_robot(node, "signer", "signer"))
    check_pushes(node, "prod/copied", tmp_path, copy)


def test_containerd_pushes_and_cannot_pull(
    node: NodeProcess, workspace: Workspace, ctr: Callable[..., str], tmp_path: Path
) -> None:
    options = ("--plain-http", *login_options(workspace))

    def push(layout: Layout, target: str) -> None:
        archive = tmp_path / "image.tar"
        subprocess.run(["tar", "--create", f"--file={archive}", f"--directory={layout.directory}", "."], check=True)
        ctr("images", "import", "--all-platforms", "--no-unpack", "--base-name=local/app", archive)
        ctr("images", "push", *options, target, "local/app:image")

    check_pushes(node, "prod/ctr", tmp_path, push)
    with pytest.raises(AssertionError, match=REASON):
        ctr("images", "pull", *options, f"{node.address}/prod/ctr:v1")
