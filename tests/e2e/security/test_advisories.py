"""Advisories that were imported in one region outlive it, and the next leader matches packages against them."""

from __future__ import annotations

import io
import json
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.model.manifest import OCI_MANIFEST
from consensus.state.read.view import StateReader
from node.features.security.inspection.model import PackageMatches
from tests.support.cli import fails, meridian, succeeds
from tests.support.regions import isolated_regions
from tests.support.security.advisories import osv_record, osv_zip
from tests.support.waiting import eventually


def query(node: NodeProcess, text: str) -> list[Any]:
    with closing(StateReader(node.data_dir / "state")) as reader:
        return reader.read_blocking(lambda txn: txn.query(text))


def advisory_ids(node: NodeProcess) -> list[str]:
    rows = query(node, "SELECT matches FROM packages WHERE matches NOT NULL")
    return [each.id for (body,) in rows for each in msgspec.msgpack.decode(body, type=PackageMatches).advisories]


def push_python_image(node: NodeProcess, package: str) -> None:
    metadata, layer = f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n".encode(), io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        entry = tarfile.TarInfo(f"usr/lib/python3/site-packages/{package}-1.0.dist-info/METADATA")
        entry.size = len(metadata)
        archive.addfile(entry, io.BytesIO(metadata))
    blobs = {"config.v1+json": b'{"os": "linux", "architecture": "amd64"}', "layer.v1.tar": layer.getvalue()}
    config, *layers = (
        {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest_of(content), "size": len(content)}
        for kind, content in blobs.items()
    )
    manifest = json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers})
    with node.client() as client:
        for content in blobs.values():
            client.post(f"/v2/app/blobs/uploads/?digest={digest_of(content)}", content=content).raise_for_status()
        client.put("/v2/app/manifests/v1", content=manifest, headers={"content-type": OCI_MANIFEST}).raise_for_status()


@pytest.mark.slow
def test_a_new_leader_matches_against_the_imported_feeds(tmp_path: Path) -> None:
    first, second = (osv_zip(tmp_path / f"{n}.zip", osv_record(f"CVE-2024-{n}", "PyPI", "flask")) for n in (1, 2))
    (bad := tmp_path / "bad.zip").write_text("<html>")
    with isolated_regions(tmp_path / "regions") as regions:
        leader = regions.nodes[regions.leader()]
        importer, other = (each for each in regions.nodes if each is not leader)
        refused = meridian("advisories", "import", str(first), str(bad), cwd=importer.directory)
        assert (refused.returncode, "Nothing was imported" in refused.stderr) == (1, True), refused
        assert not query(importer, "SELECT 1 FROM repositories")

        imported = meridian("advisories", "import", str(first), "--json", cwd=importer.directory)
        assert json.loads(imported.stdout)["matching"] == "done", imported
        push_python_image(other, "flask")
        eventually(lambda: advisory_ids(other) == ["CVE-2024-1"])

        assert meridian("advisories", "import", str(second), "--no-wait", cwd=importer.directory).returncode == 0
        leader.kill()
        eventually(lambda: advisory_ids(other) == ["CVE-2024-1", "CVE-2024-2"])
        eventually(lambda: query(other, "SELECT 1 FROM events WHERE type = 'vulnerability.found'"))

        name = json.loads(imported.stdout)["feeds"][0]["name"]
        eventually(lambda: other.api("/advisories").json().get("matching") == "done")
        assert name in succeeds(other.directory, "advisories", "status")
        succeeds(other.directory, "advisories", "delete", name)
        eventually(lambda: advisory_ids(importer) == ["CVE-2024-2"])
        assert "there is no feed" in fails(other.directory, 1, "advisories", "delete", name)
