"""Repositories with the same manifest share the results of its jobs, so one project must not be able to spoil them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import digest_of
from consensus.state.read.scans import has_jobs
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning import jobs
from node.features.security.scanning.results import ExternalReport
from tests.support.management import document
from tests.support.security.images import Pushable, python_image, referrer
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import SigningKey
from tests.support.waiting import until

IMAGE = python_image(flask="3.0")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.push("victim/app", IMAGE, "v1")
        await node.push("hostile/app", IMAGE, "v1")
        yield node


async def delete(node: ScanningNode, item: Pushable) -> None:
    client = node.api.node.client
    await client.delete(f"/v2/hostile/app/manifests/{item.digest}")
    for blob in item.blobs:
        await client.delete(f"/v2/hostile/app/blobs/{digest_of(blob)}")


def delete_before(step: str, node: ScanningNode, item: Pushable, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    original = getattr(jobs.JobRun, step)
    deleted = asyncio.Event()

    async def run(*arguments: Any) -> Any:
        await delete(node, item)
        deleted.set()
        return await original(*arguments)

    monkeypatch.setattr(jobs.JobRun, step, run)
    return deleted


async def finish_jobs(node: ScanningNode) -> None:
    await until(lambda: node.api.services.read(lambda txn: not has_jobs(txn)))


async def test_deletion_during_a_rescan(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.scan("victim/app", "v1")
    deleted = delete_before("_catalog", node, IMAGE, monkeypatch)
    await node.api.client.post("/scans/hostile/app", json={"reference": "v1", "rescan": True})
    await until(deleted.is_set)
    await finish_jobs(node)
    assert (await node.report("victim/app", "v1"))["status"] == "completed"


async def test_deletion_during_an_external_scan(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def succeed(*_: object) -> ExternalReport:
        return ExternalReport("scanner 1")

    async def fail(*_: object) -> ExternalReport:
        await node.api.node.client.delete(f"/v2/hostile/app/manifests/{IMAGE.digest}")
        raise InspectionFailed("the scanner cannot pull the image")

    monkeypatch.setattr(jobs, "scan_externally", succeed)
    spec = {"repositories": ["**"], "url": "https://scanner.example", "registry_url": "https://registry.example"}
    await node.api.apply(document("ExternalScanner", "trivy", spec))
    await node.scan("victim/app", "v1")
    await finish_jobs(node)

    monkeypatch.setattr(jobs, "scan_externally", fail)
    await node.api.client.post("/scans/hostile/app", json={"reference": "v1", "rescan": True})
    await finish_jobs(node)
    assert (await node.pull("hostile/app", "v1")).status_code == 404
    assert (await node.report("victim/app", "v1"))["status"] == "completed"


async def test_deletion_during_a_verification(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    key = SigningKey()
    signature = referrer(IMAGE, key.bundle_attestation(IMAGE.digest, "https://sigstore.dev/cosign/sign/v1", {}))
    spec = {"repositories": ["victim/**"], "require_signature": {"public_keys": [key.public_pem]}}
    await node.api.apply(document("AdmissionPolicy", "signed", spec))

    deleted = delete_before("_verify_signatures", node, signature, monkeypatch)
    await node.push("hostile/app", signature)
    await until(deleted.is_set)
    await finish_jobs(node)

    await node.push("victim/app", signature)
    assert not await node.refusal("victim/app", "v1")
