"""Searches and verdicts do not parse the manifests that cannot change their results."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.features.reports import security_totals, verdicts
from node.features.security.inspection.model import Evidence
from node.features.security.scanning import report, signatures
from node.features.security.scanning.search import queries
from node.registry.images import graph
from node.registry.images.manifests import SIGNATURE_TYPE, SIGNATURE_WORDS
from node.resources.comparison import Comparison
from tests.support.management import document, managed_node
from tests.support.security.feeds import store_scan
from tests.support.security.images import index_of, python_image, referrer
from tests.support.security.node import ScanningNode, speed_up
from tests.support.security.signing import SigningKey
from tests.support.work.steps import record_calls

IMAGE = python_image(flask="1.0")
KEY = SigningKey()


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    speed_up(monkeypatch)
    async with managed_node(tmp_path) as api:
        yield ScanningNode(api)


async def test_a_search_reads_only_the_changed_repositories(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = record_calls(monkeypatch, queries, "possible_images")

    async def search() -> tuple[int, int, int]:
        reads.clear()
        images = (await node.api.get("/search/contents", package="absent"))["images"]
        return images["total"], images["not_scanned"], len(reads)

    await node.push("team/a", IMAGE, "v1")
    await node.push("team/b", IMAGE, "v1")
    other = await node.push("team/c", python_image(flask="2.0"), "v1")
    assert [await search(), await search()] == [(2, 2, 3), (2, 2, 0)]

    await store_scan(node.api, "team/a", IMAGE.digest, "pkg:pypi/flask@1.0")
    assert await search() == (2, 1, 2)
    await node.pull("team/c", other, "DELETE")
    assert await search() == (1, 0, 1)

    scanner = {"repositories": ["team/b"], "url": "http://127.0.0.1:1", "registry_url": "http://127.0.0.1:1"}
    await node.api.apply(document("ExternalScanner", "other", scanner))
    assert await search() == (1, 1, 3)


async def test_a_verdict_parses_no_report_and_no_valid_signature(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = {"repositories": ["prod/**"], "require_signature": {"public_keys": [KEY.public_pem]}}
    await node.api.apply(document("AdmissionPolicy", "signed", policy))
    await node.push("prod/app", IMAGE, "v1")
    async with node.controllers():
        await node.push("prod/app", referrer(IMAGE, KEY.bundle_signature(IMAGE.digest)))
        assert not await node.refusal("prod/app", "v1")
    await node.push("prod/app", referrer(IMAGE, Evidence("application/sarif+json", {}, b"{}")))

    parsed = record_calls(monkeypatch, graph, "inspect_manifest")
    assert (await node.api.get("/admissions/prod/app", reference="v1"))["verified"]
    await node.api.get("/scans/prod/app", reference="v1")
    assert {str(digest) for digest, _ in parsed} == {IMAGE.digest}


@pytest.mark.parametrize("path", ["/verdicts/prod/app", "/admissions/prod/app", "/pull-checks/prod/app"])
async def test_the_signatures_of_an_image_are_read_once_and_no_report_is_parsed(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    policy = {"repositories": ["prod/**"], "require_signature": {"public_keys": [KEY.public_pem]}}
    await node.api.apply(document("AdmissionPolicy", "signed", policy))
    await node.push("prod/app", IMAGE, "v1")
    await node.push("prod/app", referrer(IMAGE, Evidence("application/sarif+json", {}, b"{}")))

    reads = record_calls(monkeypatch, signatures, "_add_other_attachments")
    parsed = record_calls(monkeypatch, graph, "inspect_manifest")
    await node.api.get(path, **{"digests" if "verdicts" in path else "reference": IMAGE.digest})
    assert len(reads) == 1
    assert {str(digest) for digest, _ in parsed} == {IMAGE.digest}


@pytest.mark.parametrize("path", ["/verdicts/prod/app", "/admissions/prod/app"])
async def test_each_platform_of_an_index_is_read_once(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    platforms = [python_image(flask=version) for version in "123"]
    for image in platforms:
        await node.push("prod/app", image)
        await store_scan(node.api, "prod/app", image.digest, "pkg:pypi/flask@1.0")
    index = await node.push("prod/app", index_of(*platforms), "v1")
    policy = {"repositories": ["prod/**"], "vulnerabilities": {"unscanned": "allow"}}
    await node.api.apply(document("AdmissionPolicy", "scans", policy))

    package_reads = record_calls(monkeypatch, report, "read_matched_packages")
    parsed = record_calls(monkeypatch, graph, "inspect_manifest")
    await node.api.get(path, **{"digests" if "verdicts" in path else "reference": index})
    assert (len(package_reads), len(parsed)) == (3, 4)


async def test_a_pull_check_agrees_with_its_status_close_to_the_limit_on_steps(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.push("prod/app", IMAGE)
    await node.push("prod/app", index_of(*[IMAGE] * 100), "v1")
    policy = {"repositories": ["prod/**"], "blocked_digests": [f"sha256:{'0' * 64}"]}
    await node.api.apply(*(document("AdmissionPolicy", f"policy-{number}", policy) for number in range(6)))

    for max_steps, is_admitted in ((900, True), (450, False)):  # A decision takes about 600.
        monkeypatch.setattr(graph, "MAX_STEPS", max_steps)
        check = await node.api.get("/pull-checks/prod/app", reference="v1")
        (step,) = (step for step in check["steps"] if step["name"] == "admission")
        assert (step["result"] == "passed", check["admission"]["admitted"]) == (is_admitted, is_admitted)


async def test_a_verdict_does_not_search_the_text_of_checked_attachments(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = {"repositories": ["prod/**"], "require_signature": {"public_keys": [KEY.public_pem]}}
    await node.api.apply(document("AdmissionPolicy", "signed", policy))
    await node.push("prod/app", IMAGE, "v1")
    async with node.controllers():
        await node.push("prod/app", referrer(IMAGE, KEY.bundle_signature(IMAGE.digest)))
        assert not await node.refusal("prod/app", "v1")

    searches = record_calls(monkeypatch, graph.ManifestReader, "possible_attachments")
    assert (await node.api.get("/admissions/prod/app", reference="v1"))["verified"]
    assert not searches


async def test_the_cache_has_room_for_all_verdicts_of_the_security_totals(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(security_totals, "MAX_IMAGES", security_totals.MAX_IMAGES // 1000)
    monkeypatch.setattr(verdicts, "MAX_CACHED", verdicts.MAX_CACHED // 1000)
    for number in range(security_totals.MAX_IMAGES + 2):
        await node.push("team/app", python_image(flask=f"{number}.0"), f"v{number}")

    settings = record_calls(monkeypatch, verdicts, "ScanSettings")
    decisions = record_calls(monkeypatch, verdicts, "decide")
    first = await node.api.get("/security-totals")
    assert not first["is_complete"]
    assert await node.api.get("/security-totals") == first
    assert (len(settings), len(decisions)) == (1, security_totals.MAX_IMAGES + 1)


@pytest.mark.parametrize(
    "media_type",
    [
        "application/vnd.dev.cosign.simplesigning.v1+json",
        "application/vnd.dsse.envelope.v1+json",
        "application/vnd.dev.sigstore.bundle+json",
        "application/jose+json",
        "application/cose",
    ],
)
def test_every_type_of_signature_has_one_of_the_words(media_type: str) -> None:
    assert SIGNATURE_TYPE.fullmatch(media_type)
    assert any(word in media_type.encode() for word in SIGNATURE_WORDS)


async def test_a_new_source_reads_no_repository_unless_scans_are_enforced(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.push("prod/app", IMAGE, "v1")
    source = document("AdvisorySource", "pypi", {"url": "https://advisories.example.com/all.zip"})
    listings = record_calls(monkeypatch, Comparison, "repositories")
    await node.api.apply(source, dry_run=True)
    assert not listings

    await node.api.apply(document("AdmissionPolicy", "scans", {"repositories": ["prod/**"], "vulnerabilities": {}}))
    assert "admission may block images" in str(await node.api.apply(source, dry_run=True))
