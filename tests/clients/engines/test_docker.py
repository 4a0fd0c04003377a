"""Runs the Docker CLI against a single node and against three regions."""

import base64
import json
from pathlib import Path

import httpx
import pytest

from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import DOCKER_LIST, Layout
from tests.clients.workspace import Workspace


@pytest.fixture
def target(workspace: Workspace, repository: str) -> str:
    return f"{workspace.registry}/{repository}"


@pytest.fixture
def platform_images(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, tmp_path: Path
) -> list[str]:
    """References by digest to one Docker image for each architecture, each in its own repository."""
    layout = Layout(tmp_path / "docker")
    references = []
    for architecture in ("amd64", "arm64"):
        layout.tag(architecture, layout.add_image(architecture, seed="docker"))
        source = f"oci:{tmp_path}/docker:{architecture}"
        destination = f"docker://{target}-{architecture}:v1"
        workspace.run("skopeo", "copy", "--format=v2s2", "--dest-tls-verify=false", source, destination)
        references.append(f"{target}-{architecture}@{inspector.digest(f'{repository}-{architecture}', 'v1')}")
    return references


def test_login_and_logout(workspace: Workspace) -> None:
    if workspace.security:
        refusal = workspace.run_unchecked(*workspace.login_command("docker", workspace.security.user[0]), stdin="wrong")
        assert (refusal.returncode, "the user name or password is wrong" in refusal.stderr) == (1, True), refusal
    assert "Login Succeeded" in workspace.log_in("docker")
    config = json.loads((workspace.directory / ".docker/config.json").read_text())
    assert workspace.registry in config["auths"]
    workspace.run("docker", "logout", workspace.registry)


@pytest.mark.slow
def test_login_file_works_with_skopeo_and_podman(workspace: Workspace, images: Layout, target: str) -> None:
    workspace.run("skopeo", "copy", f"oci:{images.directory}:single", f"docker://{target}:v1")
    logins = [("someone", "secret")]
    if security := workspace.security:
        with httpx.Client(verify=security.certificate.client_context(), auth=security.user, trust_env=False) as client:
            created = client.post(f"https://{workspace.registry}/api/v1/tokens", json={"name": "file"}, timeout=60)
        logins = [security.robot, security.user, (security.user[0], created.raise_for_status().json()["secret"])]

    path = workspace.directory / ".docker/config.json"
    for username, secret in logins:
        workspace.store_credentials(None)
        workspace.run(*workspace.login_command("docker", username), stdin=secret)
        saved = json.loads(path.read_text())["auths"][workspace.registry]
        assert saved == {"auth": base64.b64encode(f"{username}:{secret}".encode()).decode()}  # As the kubelet needs.
        workspace.run("skopeo", "inspect", "--raw", f"--authfile={path}", f"docker://{target}:v1")
        workspace.run("podman", "pull", "--quiet", f"--authfile={path}", f"{target}:v1")


def test_create_and_push_manifest_list(
    workspace: Workspace, inspector: RegistryInspector, repository: str, target: str, platform_images: list[str]
) -> None:
    name = f"{target}:both"
    workspace.log_in("docker")
    workspace.run("docker", "manifest", "create", "--insecure", name, *platform_images)
    workspace.run("docker", "manifest", "annotate", "--variant=v8", name, platform_images[1])
    pushed = workspace.run("docker", "manifest", "push", "--insecure", "--purge", name)
    assert inspector.digest(repository, "both") == pushed.splitlines()[-1]

    response = inspector.request("GET", f"{repository}/manifests/both")
    assert response.headers["Content-Type"] == DOCKER_LIST
    platforms = [entry["platform"] for entry in response.json()["manifests"]]
    assert [(entry["architecture"], entry.get("variant")) for entry in platforms] == [("amd64", None), ("arm64", "v8")]
    inspector.tree(repository, "both")

    inspected = json.loads(workspace.run("docker", "manifest", "inspect", "--insecure", name))
    assert inspected == response.json()
    verbose = json.loads(workspace.run("docker", "manifest", "inspect", "--insecure", "--verbose", name))
    assert len(verbose) == 2
