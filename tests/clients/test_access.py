"""Runs clients without credentials or with too few rights, and cosign, against the three regions."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from chaos.harness.access import apply, binding, create_robot, create_user
from tests.clients.bouncing import ProxyStats
from tests.clients.containerd import Ctr
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout
from tests.clients.security import Security
from tests.clients.workspace import Workspace
from tests.support.regions import IsolatedRegions

pytestmark = pytest.mark.slow

PULLS = {
    "skopeo": "skopeo copy docker://{}/app:v1 oci:back",
    "podman": "podman pull --quiet {}/app:v1",
    "buildah": "buildah pull --quiet {}/app:v1",
    "crane": "crane pull {}/app:v1 back.tar",
    "oras": "oras cp --to-oci-layout {}/app:v1 back",
    "docker": "docker manifest inspect {}/app:v1",
    "helm": "helm pull oci://{}/chart",
}
NOT_LOGGED_IN = "(?i)unauthorized|authorization failed|authentication required"


@pytest.fixture(scope="module")
def security(regions_security: Security) -> Security:
    return regions_security


@pytest.fixture(scope="module")
def registry(
    proxy: ProxyStats,
    regions: IsolatedRegions,
    security: Security,
    images: Layout,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[str]:
    """The proxy's address. The namespaces `public` and `private` each have the image `app:v1` and the chart `chart`."""
    apply(regions.nodes[0], binding("public", "anonymous", "reader", "public/**"))
    robot = Workspace(tmp_path_factory.mktemp("robot"), proxy.address, security=security)
    robot.run("helm", "create", "chart")
    robot.run("helm", "package", "chart")
    for namespace in (f"{proxy.address}/public", f"{proxy.address}/private"):
        robot.run("skopeo", "copy", f"oci:{images.directory}:single", f"docker://{namespace}/app:v1")
        robot.run("helm", "push", "chart-0.1.0.tgz", f"oci://{namespace}")
    yield proxy.address
    assert not proxy.failures


@pytest.mark.parametrize("program", PULLS)
def test_anonymous_client_pulls_only_public_repositories(workspace: Workspace, program: str) -> None:
    workspace.store_credentials(None)
    workspace.run(*PULLS[program].format(f"{workspace.registry}/public").split())
    with pytest.raises(AssertionError, match="no such manifest" if program == "docker" else NOT_LOGGED_IN):
        workspace.run(*PULLS[program].format(f"{workspace.registry}/private").split())


def test_anonymous_containerd_pulls_only_public_repositories(ctr: Ctr, workspace: Workspace, registry: str) -> None:
    workspace.store_credentials(None)
    ctr("images", "pull", "--plain-http", f"{registry}/public/app:v1")
    with pytest.raises(AssertionError, match=NOT_LOGGED_IN):
        ctr("images", "pull", "--plain-http", f"{registry}/private/app:v1")
    with pytest.raises(AssertionError, match=f"{NOT_LOGGED_IN}|failed to copy after 5 retries"):
        ctr("images", "push", "--plain-http", f"{registry}/public/app:v2", f"{registry}/public/app:v1")


@pytest.mark.parametrize("program", ["skopeo", "oras", "helm"])
def test_login_with_a_wrong_password_fails(workspace: Workspace, regions: IsolatedRegions, program: str) -> None:
    username, _ = create_user(regions.nodes[0], f"forgetful-{program}", "reader")  # The failure counts against it.
    with pytest.raises(AssertionError, match=r"password is wrong|invalid username/password"):
        workspace.run(*workspace.login_command(program, username), stdin="wrong")


def test_writer_mounts_from_a_public_repository_and_has_no_other_rights(
    workspace: Workspace, regions: IsolatedRegions, inspector: RegistryInspector, registry: str
) -> None:
    workspace.store_credentials(create_robot(regions.nodes[1], "team", "writer", ["team/**"]))
    public, own = f"{registry}/public/app", f"{registry}/team/app"
    log = workspace.run_unchecked("crane", "--verbose", "cp", f"{public}:v1", f"{own}:v1").stderr
    assert ("mounted blob:" in log, "PATCH /v2/" in log) == (True, False), log
    assert inspector.tree("team/app", "v1") == inspector.tree("public/app", "v1")
    for command in (f"cp {own}:v1 {public}:v2", f"cp {registry}/private/app:v1 {own}:v2", f"delete {own}:v1"):
        with pytest.raises(AssertionError, match="access denied"):
            workspace.run("crane", *command.split())
    assert workspace.run("crane", "catalog", registry).split() == ["public/app", "public/chart", "team/app"]


def test_cosign_logs_in_signs_and_verifies(workspace: Workspace, inspector: RegistryInspector, registry: str) -> None:
    digest = inspector.digest("private/app", "v1")
    image = f"{registry}/private/app@{digest}"
    workspace.log_in("cosign")
    workspace.run("cosign", "generate-key-pair")
    workspace.run("cosign", "signing-config", "create", "--out=config.json")
    workspace.run("cosign", "trusted-root", "create", "--out=root.json")
    sign = ("cosign", "sign", "--yes", "--key=cosign.key", "--trusted-root=root.json")
    verify = ("cosign", "verify", "--key=cosign.pub", "--trusted-root=root.json", "--insecure-ignore-tlog", image)

    workspace.run(*sign, "--signing-config=config.json", image)
    (referrer,) = inspector.request("GET", f"private/app/referrers/{digest}").json()["manifests"]
    assert referrer["artifactType"].startswith("application/vnd.dev.sigstore.bundle")
    (verified,) = json.loads(workspace.run(*verify))
    assert verified["critical"]["image"]["docker-manifest-digest"] == digest

    workspace.store_credentials(None)
    with pytest.raises(AssertionError, match=NOT_LOGGED_IN):
        workspace.run(*verify)
