"""The way from a new node with TLS to a push by a client that uses the credential helper, and to a second member."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess, Settings
from chaos.harness.ports import free_addresses
from tests.clients.layouts import Layout
from tests.clients.security import TLS_HOST, Certificate, Security
from tests.clients.workspace import TOOLS, Workspace
from tests.support.certificates import make_certificate
from tests.support.cli import fails, succeeds

PASSWORD = "the password of alice"


def member_settings(region: str) -> Settings:
    raft, peer_api = free_addresses(2)
    listeners = {"listen.raft": raft, "listen.peer_api": peer_api}
    return {"node.name": f"{region}-1", "node.region": region, "cluster.address": "127.0.0.1", **listeners}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """The first member of a cluster with TLS and authentication."""
    directory = tmp_path_factory.mktemp("eu")
    certificate = Certificate(directory / "tls.crt", directory / "tls.key")
    make_certificate(certificate.path, certificate.key, also=[TLS_HOST])
    first = NodeProcess(directory, {"node.gateways": 1, **certificate.node_settings, **member_settings("eu")})
    first.configure({"supervisor.create_wait_seconds": 0})
    assert "meridian user create" in succeeds(directory, "cluster", "create", "--no-start")
    try:
        first.start_and_wait()
        yield first
    finally:
        first.kill()


def test_real_clients_use_the_login_of_the_first_administrator(node: NodeProcess, tmp_path: Path) -> None:
    certificate = Certificate(node.directory / "tls.crt", node.directory / "tls.key")
    host = node.address.replace("127.0.0.1", TLS_HOST)
    path = os.pathsep.join((str(Path(sys.executable).parent), str(TOOLS), os.environ["PATH"]))
    security = Security(certificate, ("", ""), ("", ""))
    home = Workspace(tmp_path / "home", host, {"PATH": path, "REGISTRY_AUTH_FILE": ""}, security)
    home.store_credentials(None)
    images = Layout(tmp_path / "images")
    digest = images.tag("v1", images.add_image(seed="login"))

    warning, config = "no account is an administrator", f"--config={node.config_file}"
    assert warning in home.run("meridian", "status", config)
    home.run("meridian", "user", "create", "alice", "--role=admin", "--password-stdin", config, stdin=PASSWORD)
    login = ("login", host, "--username=alice", "--password-stdin", "--docker", f"--ca={certificate.path}")
    home.run("meridian", *login, stdin=PASSWORD)
    # Without SSL_CERT_FILE, the command has only the CA that the login has saved.
    assert warning not in succeeds(tmp_path, "status", XDG_CONFIG_HOME=home.environment["XDG_CONFIG_HOME"])

    home.run("skopeo", "copy", f"oci:{tmp_path / 'images'}:v1", f"docker://{host}/team/app:v1")
    assert home.run("crane", "digest", f"{host}/team/app:v1") == digest
    home.run("crane", "auth", "logout", host)
    assert "UNAUTHORIZED" in home.run_unchecked("crane", "ls", f"{host}/team/app").stderr
    home.run(*home.login_command("crane", "alice"), stdin=PASSWORD)
    assert home.run("crane", "ls", f"{host}/team/app") == "v1"
    assert not [file for file in home.directory.rglob("*.json") if PASSWORD in file.read_text()]


@pytest.mark.slow
def test_node_without_the_authentication_of_the_cluster_cannot_join(node: NodeProcess, tmp_path: Path) -> None:
    NodeProcess(tmp_path, member_settings("us"))
    join = ("cluster", "join", succeeds(node.directory, "cluster", "token").strip(), "--no-start")
    assert 'the cluster has auth.mode = "rbac"' in fails(tmp_path, 1, *join)
    succeeds(tmp_path, *join, MERIDIAN_AUTH_MODE="rbac")
