"""Exports, imports and restores on a node whose certificate, logins and public name would all refuse localhost."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.access import RBAC
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.certificates import make_certificate
from tests.support.cli import meridian
from tests.support.content import MIB, noise
from tests.support.nodes import running_node
from tests.support.oci_client import push_image, push_layers

LAYER = noise(3 * MIB)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    directory = tmp_path_factory.mktemp("node")
    make_certificate(directory / "c.pem", directory / "k.pem", name="registry.example.com")
    tls = {"listen.tls_certificate": "c.pem", "listen.tls_key": "k.pem"}
    settings = {**RBAC, **tls, "http.external_url": "https://registry.example.com"}
    with running_node(directory, gateways=1, settings=settings) as running:
        yield running


@pytest.fixture
def client(node: NodeProcess) -> Iterator[httpx.Client]:
    with node.api_client() as socket_client:
        socket_client.base_url = httpx.URL("http://localhost")
        yield socket_client


def report_of(node: NodeProcess, *arguments: object, code: int = 0) -> Any:
    result = meridian(*map(str, arguments), "--json", cwd=node.directory)
    assert result.returncode == code, result.stderr
    return json.loads(result.stdout)


def test_export_and_import(node: NodeProcess, client: httpx.Client, tmp_path: Path) -> None:
    push_layers(client, "v1", b"{}", LAYER, repository="exported/app")

    report_of(node, "image", "export", tmp_path / "layout", "--repository", "exported/app")
    assert (tmp_path / "layout/blobs" / digest_of(LAYER).replace(":", "/")).read_bytes() == LAYER

    report = report_of(node, "image", "import", f"oci:{tmp_path / 'layout'}", "--prefix", "imported")
    assert report["verified_tags"] == 1
    assert client.get(f"/v2/imported/exported/app/blobs/{digest_of(LAYER)}").content == LAYER


def test_restore_of_one_repository(node: NodeProcess, client: httpx.Client, tmp_path: Path) -> None:
    deleted = digest_of(push_image(client, "deleted"))
    push_image(client, "moved")
    push_layers(client, "", b"{}", b"signature", subject=deleted)
    untagged = digest_of(push_image(client, "untagged"))
    client.delete("/v2/team/app/manifests/untagged").raise_for_status()
    push_image(client, "v1", "team/other")
    report_of(node, "backup", "create", tmp_path / "backups", "--without-secrets")

    for name in (f"app/manifests/{deleted}", f"app/manifests/{untagged}", "other/manifests/v1"):
        client.delete(f"/v2/team/{name}").raise_for_status()
    push_layers(client, "moved", b"{}", b"newer")
    newer = client.get("/v2/team/app/manifests/moved").content

    report = report_of(node, "backup", "restore", tmp_path / "backups", "--repository", "team/app")
    assert (report["tags"]["created"], report["tags"]["kept"]) == (1, 1)
    assert digest_of(client.get("/v2/team/app/manifests/deleted").content) == deleted
    assert client.get(f"/v2/team/app/manifests/{untagged}").is_success
    assert len(client.get(f"/v2/team/app/referrers/{deleted}").json()["manifests"]) == 1
    assert client.get("/v2/team/app/manifests/moved").content == newer
    assert client.get("/v2/team/other/manifests/v1").status_code == 404

    # Another registry has none of the blobs, so it gets them from the backup. A damaged one fails only its image.
    damaged = digest_of(b"moved" * 100).removeprefix("sha256:")
    (tmp_path / "backups/objects" / damaged[:2] / damaged).write_bytes(bytes(500))
    with running_node(tmp_path / "other", gateways=1) as other, other.client() as other_client:
        report = report_of(other, "backup", "restore", tmp_path / "backups", "--repository", "team/a*", code=1)
        assert [failure["name"] for failure in report["failures"]] == ["team/app:moved"]
        assert len(other_client.get(f"/v2/team/app/referrers/{deleted}").json()["manifests"]) == 1
        assert other_client.get(f"/v2/team/app/blobs/{digest_of(b'deleted' * 100)}").content == b"deleted" * 100
