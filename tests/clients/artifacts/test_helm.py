"""Runs helm against a single node and against three regions."""

from collections.abc import Iterator

import httpx
import pytest

from tests.clients.inspection import RegistryInspector
from tests.clients.workspace import Workspace
from tests.support.management import document
from tests.support.security.signing import SigningKey


def test_push_and_pull_of_a_chart(workspace: Workspace, inspector: RegistryInspector, repository: str) -> None:
    target = f"oci://{workspace.registry}/{repository}"
    workspace.log_in("helm")
    workspace.run("helm", "create", "app")
    for version in ("1.9.0", "1.10.0+build.7"):
        workspace.run("helm", "package", f"--version={version}", "app")
        workspace.run("helm", "push", "--plain-http", f"app-{version}.tgz", target)
    assert inspector.tags(f"{repository}/app") == ["1.10.0_build.7", "1.9.0"]

    # Without a version, helm lists the tags and pulls the newest chart.
    (workspace.directory / "back").mkdir()
    workspace.run("helm", "pull", "--plain-http", "--destination=back", f"{target}/app")
    (pulled,) = (workspace.directory / "back").iterdir()
    assert pulled.read_bytes() == (workspace.directory / "app-1.10.0+build.7.tgz").read_bytes()


@pytest.fixture
def signature_policy(request: pytest.FixtureRequest, workspace: Workspace, repository: str) -> Iterator[None]:
    """An admission policy that blocks everything under this test's repository."""
    if workspace.security:
        api = request.getfixturevalue("regions").nodes[0].api_client()
    else:
        api = httpx.Client(base_url=f"http://{workspace.registry}/api/v1", trust_env=False, timeout=60)

    spec = {"repositories": [f"{repository}/**"], "require_signature": {"public_keys": [SigningKey().public_pem]}}
    with api:
        api.post("/apply", json={"resources": [document("AdmissionPolicy", "charts", spec)]}).raise_for_status()
        yield
        api.delete("/resources/AdmissionPolicy/charts").raise_for_status()


@pytest.mark.usefixtures("signature_policy")
def test_push_under_an_admission_policy(workspace: Workspace, inspector: RegistryInspector, repository: str) -> None:
    target = f"oci://{workspace.registry}/{repository}"
    workspace.run("helm", "create", "app")
    workspace.run("helm", "package", "app")
    for _ in range(2):
        pushed = workspace.run_unchecked("helm", "push", "--plain-http", "app-0.1.0.tgz", target)
        assert pushed.returncode == 0, pushed.stderr
    assert inspector.tags(f"{repository}/app") == ["0.1.0"]

    digest = (pushed.stdout + pushed.stderr).partition("Digest: ")[2].split()[0]
    for chart in ("app", "app:0.1.0", f"app@{digest}"):
        with pytest.raises(AssertionError, match=r"403.*(Forbidden|AdmissionPolicy charts)"):
            workspace.run("helm", "pull", "--plain-http", f"{target}/{chart}")
