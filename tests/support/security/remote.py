"""Pushes images to real nodes, and reads their verdicts, reports and metrics."""

from __future__ import annotations

import os
import re
from typing import Any

import httpx

from chaos.harness import oci
from chaos.harness.node import NodeProcess
from node.features.placement.gc.unknown import COUNT_FILE
from node.runtime.launch import SCRATCH_DIRECTORY
from tests.support.cli import meridian
from tests.support.management import document
from tests.support.oci_client import push_blob, retry_on_503, send_with_retries
from tests.support.security.advisories import osv_zip
from tests.support.security.images import Pushable
from tests.support.waiting import eventually


def push(client: httpx.Client, repository: str, item: Pushable, tag: str = "") -> str:
    """Push an image, index or attachment, and return its digest."""
    for child in item.children:
        push(client, repository, child)
    for blob in item.blobs:
        push_blob(client, blob, repository)
    reference = tag or item.tag or item.digest
    send_with_retries(client, oci.put_manifest(repository, reference, item.manifest, item.media_type))
    return item.digest


def refusal(client: httpx.Client, repository: str, reference: str) -> str:
    """Pull a manifest, and return the message of the 403, or "" if it is served."""
    response = retry_on_503(lambda: client.get(f"/v2/{repository}/manifests/{reference}"))
    assert response.status_code in (200, 403), response.text
    return "" if response.status_code == 200 else str(response.json()["errors"][0]["message"])


def final_refusal(client: httpx.Client, repository: str, reference: str) -> str:
    """Like `refusal`, but repeat the pull while the verdict waits for a scan or a verification."""
    (message,) = eventually(lambda: "Retry shortly" not in (text := refusal(client, repository, reference)) and [text])
    return str(message)


def apply_resource(node: NodeProcess, kind: str, name: str, **spec: Any) -> None:
    """Create or replace a resource."""
    response = retry_on_503(lambda: node.api("/apply", {"resources": [document(kind, name, spec)]}))
    assert response.status_code == 200, response.text


def enforce(node: NodeProcess, namespace: str, **rules: Any) -> None:
    """Apply an admission policy that is named after the namespace which it selects."""
    apply_resource(node, "AdmissionPolicy", namespace, repositories=[f"{namespace}/**"], **rules)


def import_advisories(node: NodeProcess, *records: dict[str, Any]) -> None:
    """Run `meridian advisories import`, which returns when all packages have been matched."""
    path = osv_zip(node.directory / "advisories.zip", *records)
    result = meridian("advisories", "import", str(path), cwd=node.directory)
    assert result.returncode == 0, result


def final_report(node: NodeProcess, repository: str, reference: str) -> dict[str, Any]:
    """Wait until an image's scans have ended, without requesting any, and return its report."""

    def read() -> object:
        report = retry_on_503(lambda: node.api(f"/scans/{repository}?reference={reference}")).raise_for_status().json()
        return report["status"] != "pending" and not report["in_progress"] and report

    return dict(eventually(read))


def finished_scans(node: NodeProcess) -> int:
    """Return the number of scans that the node has completed since it started."""
    pattern = r'^meridian_scan_jobs_total\{kind="scan",outcome="ok"\} (\S+)$'
    match = re.search(pattern, node.admin("/metrics").text, re.MULTILINE)
    return int(float(match[1])) if match else 0


def scratch_files(node: NodeProcess) -> list[str]:
    """Return the names of the files that jobs have left in the node's scratch directory."""
    files = [name for _, _, names in os.walk(node.data_dir / SCRATCH_DIRECTORY) for name in names]
    return [name for name in files if name != os.path.basename(COUNT_FILE)]
