"""Runs helm against a single node and against three regions."""

from tests.clients.inspection import RegistryInspector
from tests.clients.workspace import Workspace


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
