"""A site without any upstream stands in for Docker Hub, with real containerd."""

import pytest

from tests.clients.containerd import ctr as ctr
from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support.security.remote import apply_resource, enforce

# `server` keeps containerd away from the real Docker Hub.
HOSTS_TOML = """
server = "http://{site}"
[host."http://{site}"]
capabilities = ["pull", "resolve"]
"""


@pytest.fixture
def workspace(node, tmp_path):
    return Workspace(tmp_path / "home", node.address)


def test_containerd_pulls_a_pushed_image_by_its_name_on_docker_hub(node, workspace, ctr, tmp_path):
    layout = Layout(tmp_path / "layout")
    digest = layout.tag("v1", layout.add_index(seed="nginx"))
    workspace.run("crane", "push", layout.directory, f"{node.address}/library/nginx:v1")
    hosts = tmp_path / "hosts" / "docker.io"
    hosts.mkdir(parents=True)
    (hosts / "hosts.toml").write_text(HOSTS_TOML.format(site=node.address))
    pull = ("images", "pull", f"--hosts-dir={hosts.parent}", "docker.io/library/nginx:v1")

    with pytest.raises(AssertionError, match="not found"):
        ctr(*pull)
    apply_resource(node, "Upstream", "air-gap", hosts=["docker.io"], prefix="", repositories=["library/**"])
    assert digest in ctr(*pull)

    enforce(node, "library", blocked_digests=[digest])
    with pytest.raises(AssertionError, match="403"):
        ctr(*pull)
