"""The cluster at the start of the guide "Onboard a team", and the guide's files and build."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import RBAC, call, create_user
from chaos.harness.node import NodeProcess
from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer, running_issuer
from tests.support.lifecycle.receiver import WebhookReceiver, running_receiver
from tests.support.management import document
from tests.support.nodes import running_node
from tests.support.runbooks import RUNBOOKS

GUIDE = "onboard-a-team.md"
HOST = "registry.example.com"
Credentials = tuple[str, str]


@dataclass(frozen=True)
class Company:
    """A node with the public project `base`, the project `platform`, an identity provider and a CI issuer.

    Of the `users`, ada is an administrator, and carol and bob have no role. `deployer` is the robot platform/deploy.
    """

    node: NodeProcess
    users: dict[str, Credentials]
    deployer: Credentials
    issuer: FakeIssuer
    receiver: WebhookReceiver
    workspace: Workspace

    def blocks(self, language: str) -> list[str]:
        """Return the guide's code blocks in a language, with the addresses of this test."""
        text = (RUNBOOKS / GUIDE).read_text("utf-8").replace(f"{HOST}/", f"{self.node.address}/")
        text = text.replace("https://gitlab.com", self.issuer.url)
        text = text.replace("https://deploy.example.com/hook", self.receiver.url)
        return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)

    def build(self, secret: str) -> None:
        """Run the guide's build, which pulls base/debian:12 and pushes payments/app:v1."""
        (self.workspace.directory / "Containerfile").write_text(self.blocks("dockerfile")[0])
        (self.workspace.directory / "app").write_text("the application")
        (script,) = [block for block in self.blocks("sh") if block.startswith("buildah")]
        for line in script.replace(HOST, self.node.address).splitlines():
            command, _, input_file = line.partition(" < ")
            self.workspace.run(*shlex.split(command), stdin=secret if input_file else None)

        with self.node.client() as client:
            built = client.get("/v2/payments/app/manifests/v1", auth=self.users["ada"]).raise_for_status()
        assert len(built.json()["layers"]) > 1

    def can_pull(self, credentials: Credentials | None) -> bool:
        """Return whether a client can pull payments/app:v1."""
        with self.node.client() as client:
            client.auth = credentials or httpx.Auth()
            return client.get("/v2/payments/app/manifests/v1").is_success

    def can_delete_release(self) -> bool:
        """Return whether the lead can delete payments/app:v1."""
        with self.node.client() as client:
            return client.delete("/v2/payments/app/manifests/v1", auth=self.users["carol"]).is_success

    def ci_job(self) -> Credentials:
        """Return the credentials of a job that matches the guide's CI identity."""
        return "workload+payments/gitlab", self.issuer.token(aud=HOST, project_id="7654321")


@pytest.fixture
def company(tmp_path: Path) -> Iterator[Company]:
    loopback = ["127.0.0.1"]
    settings = {**RBAC, "outbound.allowed_networks": loopback, "outbound.allowed_networks_for_projects": loopback}
    with (
        running_node(tmp_path / "node", gateways=1, settings=settings) as node,
        running_issuer() as issuer,
        running_receiver() as receiver,
    ):
        users = {"ada": create_user(node, "ada", "admin")}
        for name in ("carol", "bob"):
            node.apply(document("User", name))
            users[name] = name, f"the password of {name}"
            call(node, "PUT", f"/users/{name}/password", password=users[name][1])

        node.apply(
            document("Project", "base", {"public": True, "description": "Shared base images"}),
            document("Project", "platform"),
            document("Robot", "deploy", project="platform"),
            document("OidcProvider", "corp", {"issuer": issuer.url, "client_id": CLIENT_ID}),
            document("WorkloadIdentity", "gitlab", {"issuer": issuer.url}),
            document("RetentionPolicy", "previews", {"repositories": ["**"], "tags": ["pr-*"], "keep_last": 50}),
        )
        key = call(node, "POST", "/robots/deploy/keys", project="platform")

        layout = Layout(tmp_path / "base")
        layout.tag("base", layout.add_image(seed="base"))
        workspace = Workspace(tmp_path / "home", node.address)
        target = f"docker://{node.address}/base/debian:12"
        workspace.run("skopeo", "copy", "--dest-creds", ":".join(users["ada"]), f"oci:{layout.directory}:base", target)
        yield Company(node, users, (key["username"], key["secret"]), issuer, receiver, workspace)
