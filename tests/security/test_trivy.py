"""A scan by the real trivy through the scanner adapter API, of an image in a real node that requires credentials."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from chaos.harness.access import RBAC, create_robot
from chaos.harness.images import IMAGE_MANIFEST, build_manifest, descriptor_of, digest_of
from chaos.harness.node import NodeProcess
from node.config.schema import Config, OutboundConfig
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning.adapter import scan_externally
from node.features.security.scanning.kinds import ExternalScanner
from tests.security.images import reference_image
from tests.security.trivy_adapter import running_trivy_adapter
from tests.support.cli import succeeds
from tests.support.nodes import running_node
from tests.support.oci_client import push_blob, push_manifest

pytestmark = pytest.mark.timeout(900)  # The first run downloads packages and builds a Go program.

LOOPBACK = Config(outbound=OutboundConfig(allowed_networks=("127.0.0.0/8",)))


class Setup(NamedTuple):
    node: NodeProcess
    digest: str
    spec: dict[str, Any]  # Of the ExternalScanner.


def push_reference_image(node: NodeProcess) -> str:
    layers = [each.read_bytes() for each in reference_image()]
    rootfs = {"type": "layers", "diff_ids": [digest_of(gzip.decompress(each)) for each in layers]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).encode()
    descriptors = [descriptor_of(each, "application/vnd.oci.image.layer.v1.tar+gzip") for each in layers]
    manifest = build_manifest(descriptor_of(config, "application/vnd.oci.image.config.v1+json"), descriptors)
    with node.client() as client:
        client.auth = create_robot(node, "builder", "writer")
        for blob in (config, *layers):
            push_blob(client, blob)
        push_manifest(client, "1", manifest)
    return digest_of(manifest)


@pytest.fixture(scope="module")
def setup(tmp_path_factory: pytest.TempPathFactory, test_data: Path, security_tools: Path) -> Iterator[Setup]:
    settings = {**RBAC, "outbound.allowed_networks": ["127.0.0.0/8"]}
    with (
        running_trivy_adapter(security_tools / "trivy", test_data / "osv", "Bearer adapter-token") as url,
        running_node(tmp_path_factory.mktemp("node"), gateways=1, settings=settings) as node,
    ):
        user, password = create_robot(node, "trivy", "reader")
        spec = {"repositories": ["**"], "url": url, "authorization": "Bearer adapter-token"}
        spec |= {"registry_url": f"http://{node.address}", "registry_username": user, "registry_password": password}
        yield Setup(node, push_reference_image(node), spec)


def assert_expected(found: Iterable[tuple[str, str, str]], test_data: Path) -> None:
    expected = json.loads((test_data / "osv/expected.json").read_text())
    wanted = {(package, name) for package, names in expected.items() for name in names}
    assert {(f"{package.lower()} {version}", name) for package, version, name in found} == wanted


async def test_the_client_returns_the_findings_of_trivy(setup: Setup, test_data: Path) -> None:
    report = await scan_externally(LOOPBACK, ExternalScanner(**setup.spec), "team/app", setup.digest, IMAGE_MANIFEST)
    assert report.engine.startswith("Trivy ")
    assert_expected(((each.package, each.version, each.id) for each in report.findings), test_data)


async def test_a_wrong_registry_password_fails_the_scan(setup: Setup) -> None:
    scanner = ExternalScanner(**setup.spec | {"registry_password": "wrong-password"})
    with pytest.raises(InspectionFailed, match=r"status 500 for the report request: .*UNAUTHORIZED"):
        await scan_externally(LOOPBACK, scanner, "team/app", setup.digest, IMAGE_MANIFEST)


def test_meridian_scan_shows_the_findings_of_trivy(setup: Setup, test_data: Path) -> None:
    setup.node.apply({"kind": "ExternalScanner", "name": "trivy", "spec": setup.spec})
    findings = json.loads(succeeds(setup.node.directory, "image", "scan", "team/app:1", "--wait", "--json"))["findings"]
    assert_expected(((each["package"], each["version"], each["id"]) for each in findings), test_data)
