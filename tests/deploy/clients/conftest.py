"""For each file, a network namespace without an exit, in which Meridian and dockerd run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.access import create_robot
from chaos.harness.node import NodeProcess
from tests.support.deploy.docker import Daemon, DockerUser, running_dockerd, running_meridian
from tests.support.deploy.docker_hub import cached_docker_hub
from tests.support.deploy.kubernetes import new_network
from tests.support.deploy.tools import require_root
from tests.support.distribution.origin import Origin


@pytest.fixture(scope="module")
def network() -> Iterator[None]:
    require_root()
    with new_network():
        yield


@pytest.fixture(scope="module")
def node(network: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_meridian(tmp_path_factory.mktemp("meridian")) as node:
        yield node


@pytest.fixture(scope="module")
def dockerd(node: NodeProcess) -> Iterator[Daemon]:
    with running_dockerd(node) as dockerd:
        yield dockerd


@pytest.fixture(scope="module")
def hub(node: NodeProcess, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Origin]:
    with cached_docker_hub(node, tmp_path_factory.mktemp("hub")) as hub:
        yield hub


@pytest.fixture(scope="module")
def robot(node: NodeProcess) -> tuple[str, str]:
    return create_robot(node, "ci", "writer", ["team/**", "dockerhub/**"])


@pytest.fixture
def anonymous(node: NodeProcess, dockerd: Daemon, tmp_path_factory: pytest.TempPathFactory) -> DockerUser:
    return DockerUser(tmp_path_factory.mktemp("anonymous"), node, dockerd)


@pytest.fixture
def ci(node: NodeProcess, dockerd: Daemon, robot: tuple[str, str], tmp_path: Path) -> DockerUser:
    """A user who has run `docker login` as the robot."""
    user = DockerUser(tmp_path, node, dockerd)
    user.log_in(*robot)
    return user
