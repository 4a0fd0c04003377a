"""One real distribution registry for each file, and a new upstream in front of it for each test."""

from __future__ import annotations

from collections.abc import Iterator

import httpx
import pytest

from bench.harness import servers
from chaos.harness.node import NodeProcess
from tests.support.distribution.origin import ALLOW_LOOPBACK, Origin, origin_at
from tests.support.distribution.servers import running_registry
from tests.support.nodes import running_node


@pytest.fixture(scope="module")
def distribution(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_registry(servers.DOCKER_REGISTRY, tmp_path_factory.mktemp("distribution")) as address:
        yield address


@pytest.fixture
def origin(distribution: str) -> Iterator[Origin]:
    with origin_at(distribution) as created:
        yield created


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("node"), settings=ALLOW_LOOPBACK) as running:
        yield running
        assert not running.errors_logged(), running.log_tail()


@pytest.fixture
def client(node: NodeProcess) -> Iterator[httpx.Client]:
    with node.client() as created:
        created.headers["connection"] = "close"  # Successive requests then reach both gateways.
        yield created
