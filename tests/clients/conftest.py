"""Fixtures for the tests that run real registry clients.

Each test gets its own home directory and repository. It runs against two real registries, which must behave the same
for every client: a single node without TLS or authentication, and three regions that require both, behind a proxy that
sends each request to a different region than the previous one. The runs against the single node belong to the slow
tier.

The round trips between the regions are 5% of those in the WAN lab. Set `MERIDIAN_TEST_WAN_SCALE=1` for the full 80, 150
and 220 ms. Set `MERIDIAN_TEST_REGISTRY=host:port` to run the same tests against a registry that is already running.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.harness.servers import RunningServer, meridian
from chaos.harness.access import create_robot, create_user
from consensus.system import entropy
from tests.clients.bouncing import ProxyStats, region_switching_proxy
from tests.clients.containerd import ctr as ctr
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import Layout
from tests.clients.security import TLS_HOST, Certificate, Security
from tests.clients.workspace import Workspace
from tests.support.certificates import make_certificate
from tests.support.plugins.scheduling import group_of
from tests.support.regions import IsolatedRegions, isolated_regions

REGISTRIES = ["given"] if "MERIDIAN_TEST_REGISTRY" in os.environ else ["node", "regions"]
# With 5% of the delays, a write takes at least 15 ms, so a client's next request can reach another region first.
WAN_SCALE = float(os.environ.get("MERIDIAN_TEST_WAN_SCALE", "0.05"))


@pytest.fixture(scope="module")
def single_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningServer]:
    """A standalone node."""
    with meridian(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.fixture(scope="module")
def single_node(single_server: RunningServer) -> str:
    """The host:port of the standalone node."""
    return single_server.address


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Certificate | None:
    """The certificate of the regions. A file overrides this with None for regions without TLS or authentication."""
    directory = tmp_path_factory.mktemp("certificate")
    make_certificate(directory / "tls.crt", directory / "tls.key", also=[TLS_HOST])
    return Certificate(directory / "tls.crt", directory / "tls.key")


class ClientCluster:
    """Three regions and their accounts. They start on first use, and can outlive the file that started them."""

    def __init__(self) -> None:
        self.regions: IsolatedRegions | None = None
        self.security: Security | None = None
        self._stack = ExitStack()

    def start(self, directory: Path, certificate: Certificate | None) -> IsolatedRegions:
        settings = certificate.node_settings if certificate else {}
        self.regions = self._stack.enter_context(isolated_regions(directory, settings, wan_scale=WAN_SCALE))
        return self.regions

    def stop(self) -> None:
        self.regions = None
        self.security = None
        self._stack.close()


CLUSTER = ClientCluster()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Stop the regions after the last test of a group."""
    try:
        yield
    finally:
        if nextitem is None or group_of(nextitem.nodeid) != group_of(item.nodeid):
            CLUSTER.stop()


@pytest.fixture(scope="module")
def regions(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, certificate: Certificate | None
) -> IsolatedRegions:
    """Three regions that the tests of a file, or of SHARED_CLUSTER_PATHS, share. Do not stop or reconfigure them."""
    pytestconfig.add_cleanup(CLUSTER.stop)  # An interrupted run does not reach the last test.
    return CLUSTER.regions or CLUSTER.start(tmp_path_factory.mktemp("regions"), certificate)


@pytest.fixture(scope="module")
def regions_security(regions: IsolatedRegions, certificate: Certificate | None) -> Security | None:
    """The certificate and the accounts of the three regions."""
    if certificate and not CLUSTER.security:
        robot = create_robot(regions.nodes[0], "ci", "maintainer")
        user = create_user(regions.nodes[0], "alice", "maintainer")
        CLUSTER.security = Security(certificate, robot, user)
    return CLUSTER.security


@pytest.fixture(scope="module")
def proxy(regions: IsolatedRegions, certificate: Certificate | None) -> Iterator[ProxyStats]:
    """The region-switching proxy in front of the three regions."""
    with region_switching_proxy([node.address for node in regions.nodes], certificate=certificate) as stats:
        yield stats
    assert len(stats.requests) == 3 or not stats.requests  # There are no requests if every test was skipped.


# The registries are stopped after their use, because idle ones would take CPU time from all later tests. This fixture
# has function scope, because pytest keeps only one instance of a parametrized fixture at a time.
@pytest.fixture(params=[pytest.param(each, marks=pytest.mark.slow if each == "node" else ()) for each in REGISTRIES])
def registry(request: pytest.FixtureRequest) -> Iterator[str]:
    """The host:port of the registry under test. A 5xx response from any of the three regions fails the test."""
    if request.param == "given":
        yield os.environ["MERIDIAN_TEST_REGISTRY"]
    elif request.param == "node":
        yield request.getfixturevalue("single_node")
    else:
        stats: ProxyStats = request.getfixturevalue("proxy")
        earlier_failures = len(stats.failures)
        yield stats.address
        assert not stats.failures[earlier_failures:]


@pytest.fixture
def security(request: pytest.FixtureRequest, registry: str) -> Security | None:
    """The certificate and the accounts of the registry under test, or None if it needs neither."""
    is_regions = request.node.callspec.params["registry"] == "regions"
    return request.getfixturevalue("regions_security") if is_regions else None


@pytest.fixture
def access_logs(request: pytest.FixtureRequest, registry: str) -> list[Path]:
    """The log file of each node of the registry under test."""
    kind = request.node.callspec.params["registry"]
    if kind == "given":
        pytest.skip("the logs of the registry in MERIDIAN_TEST_REGISTRY are not available")
    if kind == "node":
        return [request.getfixturevalue("single_server").directory / "log"]
    return [node.log_file for node in request.getfixturevalue("regions").nodes]


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    """An OCI layout with the images `single` (linux/amd64) and `multi` (linux/amd64 and linux/arm64)."""
    layout = Layout(tmp_path_factory.mktemp("images"))
    layout.tag("single", layout.add_image(seed="single"))
    layout.tag("multi", layout.add_index(seed="multi"))
    return layout


@pytest.fixture
def workspace(tmp_path: Path, registry: str, security: Security | None) -> Workspace:
    """A home directory for the clients that one test runs."""
    return Workspace(tmp_path / "home", registry, security=security)


@pytest.fixture
def inspector(registry: str, security: Security | None) -> RegistryInspector:
    """A helper that reads the registry directly."""
    return RegistryInspector(registry, security)


@pytest.fixture
def repository(request: pytest.FixtureRequest) -> str:
    """A repository name that no other test uses. It has a random suffix if the registry outlives this run."""
    name = re.sub("[^a-z0-9]+", "-", f"{request.path.stem} {request.node.name}".lower()).strip("-")
    suffix = f"-{entropy.token_bytes(4).hex()}" if REGISTRIES == ["given"] else ""
    return f"clients/{name}{suffix}"
