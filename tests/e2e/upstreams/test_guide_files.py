"""With the files that the guide prints, real containerd and Podman log in, and do not go around a block."""

import base64
import json
import re
from pathlib import Path

import httpx
import pytest

from chaos.harness import access
from tests.clients.containerd import ctr as ctr
from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support.distribution.origin import ALLOW_LOOPBACK
from tests.support.nodes import running_node

GUIDE = Path(__file__).parents[3] / "docs/how-to/cache-another-registry.md"


def printed(heading):
    return re.search(rf"### {heading}\n.*?```ini\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]


@pytest.fixture
def workspace(node, tmp_path):
    return Workspace(tmp_path / "home", node.address)


@pytest.fixture
def cache(tmp_path):
    with running_node(tmp_path / "cache", settings={**access.RBAC, **ALLOW_LOOPBACK}) as running:
        yield running


def test_blocked_image_does_not_come_from_the_upstream_instead(node, cache, workspace, ctr, tmp_path):
    layout = Layout(tmp_path / "layout")
    digest = layout.tag("v1", layout.add_index(seed="nginx"))
    image = f"{node.address}/library/nginx:v1"
    workspace.run("crane", "push", layout.directory, image)
    access.apply(
        cache,
        {"kind": "Upstream", "name": "dockerhub", "spec": {"url": f"http://{node.address}", "prefix": "dockerhub"}},
        {"kind": "Robot", "name": "nodes", "spec": {}},
        access.binding("nodes", "robot:nodes", "reader", "dockerhub/**"),
    )
    key = access.call(cache, "POST", "/robots/nodes/keys")

    hosts = tmp_path / "hosts" / node.address
    hosts.mkdir(parents=True)
    login = base64.b64encode(f"{key['username']}:{key['secret']}".encode()).decode()
    hosts_toml = printed("containerd").replace("https://registry.example.com", f"http://{cache.address}")
    (hosts / "hosts.toml").write_text(hosts_toml.replace("BASE64", login))
    conf = printed("Podman, Buildah and CRI-O").replace("docker.io", node.address)
    conf = conf.replace("registry.example.com", cache.address) + "insecure = true\n"
    (workspace.directory / ".config/containers/registries.conf").write_text(conf)
    workspace.run("podman", "login", "--tls-verify=false", "-u", key["username"], "-p", key["secret"], cache.address)

    pulls = [
        lambda: ctr("images", "pull", f"--hosts-dir={hosts.parent}", image),
        lambda: workspace.run("podman", "pull", image),
    ]
    for pull in pulls:
        pull()
    access.call(cache, "POST", "/image-blocks", reference=digest, reason="leaks a key")
    for pull in pulls:
        with pytest.raises(AssertionError, match=r"403|denied"):
            pull()


def test_the_path_of_dockers_mirror_selects_the_upstream(node, cache, workspace, ctr, tmp_path):
    """Docker's containerd store gives the mirror's URL to containerd's resolver. Debian's dockerd refuses a path."""
    layout = Layout(tmp_path / "layout")
    digest = layout.tag("v1", layout.add_index(seed="redis"))
    workspace.run("crane", "push", layout.directory, f"{node.address}/library/redis:v1")
    upstream = {"url": f"http://{node.address}", "prefix": "dockerhub", "hosts": ["docker.io"]}
    public = access.binding("public", "anonymous", "reader", "dockerhub/**")
    access.apply(cache, {"kind": "Upstream", "name": "dockerhub", "spec": upstream}, public)
    (mirror,) = json.loads(re.search(r'\{"registry-mirrors".*', GUIDE.read_text())[0])["registry-mirrors"]
    mirror = mirror.replace("https://registry.example.com", f"http://{cache.address}")

    hosts = tmp_path / "hosts" / "docker.io"
    hosts.mkdir(parents=True)
    (hosts / "hosts.toml").write_text(f'server = "{mirror}"\n[host]\n')
    assert digest in ctr("images", "pull", f"--hosts-dir={hosts.parent}", "docker.io/library/redis:v1")

    with httpx.Client(follow_redirects=True, trust_env=False) as classic_store:  # It names no registry.
        assert "Bearer" in classic_store.get(f"{mirror}/v2/").headers["www-authenticate"]
        assert classic_store.get(f"{mirror}/v2/library/redis/manifests/v1").headers["docker-content-digest"] == digest
