"""Docker and containerd push 200 MB to a member whose second copy must cross a link of 10 Mbit/s."""

from __future__ import annotations

import os
import subprocess

import pytest

from tests.support.deploy.tools import tool
from tests.support.nodes import blobs_at, running_cluster, use_default_copies

pytestmark = pytest.mark.timeout(600)

LAYER_BYTES = 200_000_000
LINK_BYTES_PER_SECOND = 10_000_000 / 8


def connect_over_slow_link(cluster):
    """The relay hides the distance from the kernel, so a member that was once near would count as near for minutes."""
    use_default_copies(cluster)
    cluster.throttle(LINK_BYTES_PER_SECOND, delay_seconds=0.04)


@pytest.mark.parametrize("client", ["docker", "containerd"])
def test_push_is_paced_and_has_its_second_copy_when_it_returns(anonymous, dockerd, tmp_path, client):
    with running_cluster(tmp_path, "eu-1", "us-1", gateways=2, prepare=connect_over_slow_link) as cluster:
        eu, us = cluster["eu-1"], cluster["us-1"]
        image = f"{eu.address}/team/model:v1"
        (anonymous.home / "weights").write_bytes(os.urandom(LAYER_BYTES))
        anonymous.run("tar", "--create", "--file=layer.tar", "weights")
        anonymous.run("docker", "import", "layer.tar", image)

        push = [tool("docker"), "push", image]
        if client == "containerd":
            socket = dockerd.address.removeprefix("unix://").replace("dockerd.sock", "containerd.sock")
            ctr = [tool("ctr"), f"--address={socket}", "images"]
            anonymous.run("docker", "save", "--output=image.tar", image)
            anonymous.run(*ctr, "import", "--no-unpack", "image.tar")
            push = [*ctr, "push", "--plain-http", image]
        result = subprocess.run(push, env=anonymous.variables, capture_output=True, text=True, timeout=400, check=False)

        assert result.returncode == 0, result.stderr
        assert "Retrying" not in result.stdout
        assert eu.events("push_has_one_copy") == []
        assert len(blobs_at(us)) == 2
        assert blobs_at(us) == blobs_at(eu)
