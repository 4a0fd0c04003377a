"""Scans on an in-process node: the queue, stored layers, SBOMs, reports and searches."""

import json
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.harness.images import build_index, digest_of
from consensus.model.names import Digest
from consensus.state.read.rules import quotas
from consensus.system import sqlite
from node.features.security.inspection.model import Evidence
from node.features.security.inspection.packages import syft
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning import jobs, planner, worker
from node.features.security.scanning.results import ExternalFinding, ExternalReport
from tests.support.management import document, problems
from tests.support.security.advisories import osv_record
from tests.support.security.catalog import set_syft_path
from tests.support.security.images import (
    INDEX,
    Pushable,
    image_of,
    index_of,
    python_image,
    referrer,
    tag_attachment,
    with_foreign_layer,
)
from tests.support.security.layers import Files, debian_system, layer, python_package
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import SigningKey, in_toto_statement
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

IMAGE = python_image(flask="1.0", jinja2="2.10")
RECORDS = (
    osv_record("PYSEC-1", "PyPI", "flask", fixed="2.0", severity="medium", aliases=["CVE-2030-0001"]),
    osv_record("PYSEC-2", "PyPI", "jinja2", severity="high"),
    osv_record("PYSEC-3", "PyPI", "jinja2", fixed="3.0", severity="high"),
    osv_record("PYSEC-4", "PyPI", "hidden", severity="low"),
)
HIDDEN = {"bomFormat": "CycloneDX", "components": [{"purl": "pkg:pypi/hidden@1"}]}
CYCLONEDX = "https://cyclonedx.org/bom"
SCANNER = {"repositories": ["**"], "url": "http://scanner.example.com", "registry_url": "http://registry.example.com"}


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        yield node


def ids(report: dict[str, Any], field: str = "findings") -> list[str]:
    return [each["id"] for each in report[field]]


async def referrers(node: ScanningNode, repository: str, digest: str) -> list[str]:
    response = await node.api.node.client.get(f"/v2/{repository}/referrers/{digest}")
    return [each["digest"] for each in response.json()["manifests"]]


async def count_rows(node: ScanningNode, table: str) -> int:
    return int((await node.api.services.read(lambda txn: txn.query(f"SELECT count(*) FROM {table}")))[0][0])


async def test_push_is_scanned_and_gets_an_sbom(node: ScanningNode) -> None:
    await node.advise(*RECORDS)
    await node.push("team/app", IMAGE, "v1")
    report = await node.report("team/app", "v1")
    assert (report["status"], report["packages"], report["not_covered"]) == ("completed", 2, [])
    assert ids(report) == ["PYSEC-3", "PYSEC-2", "CVE-2030-0001"]  # By severity, and then by available fix.
    assert report["advisories"].startswith("sha256:")
    assert await referrers(node, "team/app", IMAGE.digest) == report["sboms"]
    (blob,) = (await node.pull("team/app", report["sboms"][0])).json()["layers"]
    sbom = (await node.api.node.client.get(f"/v2/team/app/blobs/{blob['digest']}")).json()
    assert "pkg:pypi/flask@1.0" in [each.get("purl") for each in sbom["components"]]


async def test_without_advisories_nothing_is_clean_and_older_images_are_scanned_later(node: ScanningNode) -> None:
    await node.push("team/app", IMAGE, "v1")
    await node.push("team/app", python_image(hidden="1"), "v2")
    report = await node.scan("team/app", "v1")
    assert (ids(report), len(report["not_covered"])) == ([], 1)
    assert await count_rows(node, "job_results") + await count_rows(node, "jobs") == 1
    await node.advise(*RECORDS)
    assert ids(await node.report("team/app", "v2")) == ["PYSEC-4"]


async def test_each_repository_gets_one_sbom(node: ScanningNode) -> None:
    await node.advise(*RECORDS)
    for repository in ("a", "b"):
        await node.push(repository, IMAGE, "v1")
        await until(partial(referrers, node, repository, IMAGE.digest))

    report = await node.scan("a", "v1", rescan=True)
    assert await referrers(node, "a", IMAGE.digest) == await referrers(node, "b", IMAGE.digest) == report["sboms"]


async def test_images_count_as_unscanned_until_syft_arrives(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(planner, "CHECK_SECONDS", 0.01)
    set_syft_path(monkeypatch, None)
    await node.advise(RECORDS[0])
    await node.api.apply(document("AdmissionPolicy", "all", {"repositories": ["**"], "vulnerabilities": {}}))
    await node.push("team/app", IMAGE, "v1")
    await node.report("team/app", "v1")
    assert "syft is not installed" in await node.refusal("team/app", "v1")
    lenient = {"repositories": ["**"], "vulnerabilities": {"unscanned": "allow"}}
    await node.api.apply(document("AdmissionPolicy", "all", lenient))
    assert await node.refusal("team/app", "v1") == ""

    set_syft_path(monkeypatch, "recorded")
    await until(partial(referrers, node, "team/app", IMAGE.digest))
    assert (await node.report("team/app", "v1"))["status"] == "completed"


@pytest.mark.parametrize("is_external", [False, True])
async def test_pull_repeats_a_scan_that_failed_for_a_temporary_reason(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, is_external: bool
) -> None:
    monkeypatch.setattr("node.features.security.scanning.report.RETRY_MS", 200)
    set_syft_path(monkeypatch, None)
    monkeypatch.setattr(jobs, "scan_externally", AsyncMock(side_effect=InspectionFailed("the adapter is down")))
    await node.api.change_settings(scan={"repositories": []})
    await node.advise(osv_record("OTHER-1", "PyPI", "other"))
    if is_external:
        await node.api.apply(document("ExternalScanner", "other", SCANNER))
    policy = {"repositories": ["**"], "vulnerabilities": {"not_covered": "allow"}}
    await node.api.apply(document("AdmissionPolicy", "all", policy))
    await node.push("team/app", IMAGE, "v1")
    assert "its scan failed" in await node.refusal("team/app", "v1")

    async def is_admitted() -> bool:
        return not await node.refusal("team/app", "v1")

    set_syft_path(monkeypatch, "recorded")
    monkeypatch.setattr(jobs, "scan_externally", AsyncMock(return_value=ExternalReport("Scanner 1.0")))
    await until(is_admitted)


async def test_failed_rescan_keeps_the_result(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.advise(*RECORDS)
    await node.push("team/app", IMAGE, "v1")
    first = await node.report("team/app", "v1")

    set_syft_path(monkeypatch, None)
    second = await node.scan("team/app", "v1", rescan=True)
    assert (second["status"], second["findings"]) == ("completed", first["findings"])
    assert "scan_failed" in [gap["reason"] for gap in second["gaps"]]


async def test_rebuild_with_unchanged_packages_adds_at_most_6_kb(node: ScanningNode) -> None:
    dependencies: Files = {}
    for number in range(243):
        dependencies |= python_package(f"dependency-{number}", "1.0")

    async def build(number: int) -> tuple[int, int]:
        """Push and scan a build. Return the bytes that the state uses, and those that the project is charged."""
        image = image_of(layer(dependencies), config=json.dumps({"os": "linux", "build": number}).encode())
        await node.push("team/app", image, f"build-{number}")
        assert (await node.report("team/app", image.digest))["packages"] == 243
        return await node.api.services.read(lambda txn: txn.inspect(state_and_charge))

    def state_and_charge(connection: sqlite.Connection) -> tuple[int, int]:
        (state_bytes,) = connection.execute("SELECT sum(pgsize - unused) FROM dbstat").fetchone()
        return state_bytes, quotas.usage(connection, "team").metadata_bytes

    await node.advise(RECORDS[0])
    state_bytes, charged_bytes = await build(1)
    new_state_bytes, new_charged_bytes = await build(2)
    assert new_state_bytes - state_bytes <= 6000
    assert new_charged_bytes - charged_bytes <= 6000


async def test_findings_of_an_attached_sbom_are_listed_apart(node: ScanningNode) -> None:
    await node.advise(*RECORDS)
    await node.push("team/app", IMAGE, "v1")
    components = [{"purl": "pkg:pypi/hidden@1"}, {"purl": "pkg:pypi/flask@9"}, {"purl": "pkg:cran/unknown@1"}]
    for content in (json.dumps({"bomFormat": "CycloneDX", "components": components}).encode(), b"garbage"):
        await node.push("team/app", referrer(IMAGE, Evidence("application/vnd.cyclonedx+json", {}, content)))
    report = await node.scan("team/app", "v1")
    assert (report["status"], report["not_covered"], len(report["warnings"])) == ("completed", [], 1)
    assert (ids(report), ids(report, "sbom_findings")) == (["PYSEC-3", "PYSEC-2", "CVE-2030-0001"], ["PYSEC-4"])
    (found,) = (await node.api.get("/search/contents", vulnerability="PYSEC-4"))["items"]
    assert (found["digest"], found["tags"]) == (IMAGE.digest, ["v1"])


async def test_package_that_debian_owns_is_left_to_its_advisories(node: ScanningNode) -> None:
    files = python_package("urllib3", "1.26.12")
    files |= {"var/lib/dpkg/info/python3-urllib3.md5sums": "".join(f"{'0' * 32}  {path}\n" for path in files)}
    image = image_of(layer(files | debian_system(12, {"python3-urllib3": "1.26.12-1+deb12u1"})))
    await node.advise(osv_record("CVE-2023-43804", "PyPI", "urllib3"))
    await node.push("team/app", image, "v1")
    (finding,) = (await node.report("team/app", "v1"))["findings"]
    assert finding["package_url"] == "pkg:pypi/urllib3@1.26.12"

    await node.advise(osv_record("CVE-2023-43804", "PyPI", "urllib3"), osv_record("DSA-1", "Debian:12", "other"))
    sbom = sbom_of({"bomFormat": "CycloneDX", "components": [{"purl": finding["package_url"]}]})
    await node.push("team/app", referrer(image, sbom))
    assert ids(await node.scan("team/app", "v1"), "sbom_findings") == []


async def test_search(node: ScanningNode, subtests: pytest.Subtests) -> None:
    cases = [
        ({"vulnerability": "cve-2030-0001"}, ["old"]),
        ({"vulnerability": "PYSEC-1"}, ["old"]),
        ({"vulnerability": "CVE-2030-000"}, []),
        ({"package": "Flask"}, ["new", "old"]),
        ({"package": "flask@3.0"}, ["new"]),
        ({"package": "flask==3.0"}, ["new"]),
        ({"package": "Zope.Interface"}, ["new"]),
        ({"package": "flas"}, []),
        ({"severity": "high"}, ["old"]),
        ({"severity": "high", "package": "flask"}, []),
    ]
    await node.advise(*RECORDS)
    for tag, image in (("old", index_of(IMAGE)), ("new", python_image(flask="3.0", zope_interface="1"))):
        await node.push("team/app", image, tag)
        await node.report("team/app", tag)

    for query, tags in cases:
        with subtests.test(repr(query)):
            images = await node.api.items("/search/contents", limit=1, **query)
            assert sorted(tag for image in images for tag in image["tags"]) == tags


def sbom_of(content: object) -> Evidence:
    return Evidence(jobs.CYCLONEDX_TYPE, {}, json.dumps(content).encode())


@pytest.mark.parametrize("form", ["tag", "bundle", "buildkit", "second layer"])
async def test_sbom_is_read_in_every_form_and_on_request(node: ScanningNode, form: str) -> None:
    await node.api.change_settings(scan={"repositories": []})
    await node.advise(*RECORDS)
    await node.push("team/app", IMAGE, "v1")
    assert not (await node.scan("team/app", "v1"))["needs_request"]
    key, statement = SigningKey(), in_toto_statement(IMAGE.digest, CYCLONEDX, HIDDEN)
    in_toto = Evidence("application/vnd.in-toto+json", {"in-toto.io/predicate-type": CYCLONEDX}, statement)
    buildkit = tag_attachment(IMAGE, in_toto)._replace(tag="")
    entry = buildkit.descriptor | {"annotations": {"vnd.docker.reference.digest": IMAGE.digest}}
    annotations = {"dev.sigstore.bundle.predicateType": CYCLONEDX}
    forms = {
        "tag": tag_attachment(IMAGE, key.tag_attestation(IMAGE.digest, CYCLONEDX, HIDDEN), suffix="att"),
        "bundle": referrer(IMAGE, key.bundle_attestation(IMAGE.digest, CYCLONEDX, HIDDEN), annotations=annotations),
        "buildkit": Pushable(build_index([IMAGE.descriptor, entry]), INDEX, children=(buildkit,), tag="v1"),
        "second layer": referrer(IMAGE, sbom_of({"bomFormat": "CycloneDX"}), sbom_of(HIDDEN)),
    }
    await node.push("team/app", forms[form])
    before = await node.api.get("/scans/team/app", reference="v1")
    assert before["needs_request"]
    assert before["status"] == ("pending" if form == "buildkit" else "completed")  # An entry could be an image.
    report = await node.scan("team/app", "v1")
    assert ("PYSEC-4" in ids(report, "sbom_findings"), len(report["warnings"])) == (True, form == "second layer")
    assert [each["tags"] for each in await node.api.items("/search/contents", package="hidden")] == [["v1"]]


async def test_foreign_layers_are_never_read(node: ScanningNode) -> None:
    await node.advise(*RECORDS)
    secret, foreign = referrer(IMAGE, sbom_of(HIDDEN)), with_foreign_layer(IMAGE)
    for each in (IMAGE, secret, foreign):
        await node.push("secret/app", each)
    for each in (IMAGE, with_foreign_layer(secret), foreign):
        await node.push("evil/app", each)
    assert "PYSEC-4" not in ids(await node.scan("evil/app", IMAGE.digest), "sbom_findings")
    for repository in ("secret/app", "evil/app"):  # They share the result, so it must not depend on their blobs.
        report = await node.scan(repository, foreign.digest, rescan=True)
        assert (report["packages"], "is a foreign layer" in report["not_covered"][0]) == (1, True)


async def test_deleted_image_leaves_nothing_behind(node: ScanningNode) -> None:
    await node.advise(*RECORDS)
    await node.push("team/app", IMAGE, "v1")
    await node.report("team/app", "v1")
    await node.api.node.client.delete(f"/v2/team/app/manifests/{IMAGE.digest}")

    async def is_unlisted() -> bool:
        return "team/app" not in (await node.api.node.client.get("/v2/_catalog")).json()["repositories"]

    await until(is_unlisted)
    assert not await node.api.items("/search/contents", package="flask")


async def test_failed_scan_is_repeated_when_the_limits_change(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(syft, "run_syft", Mock(side_effect=InspectionFailed("it is too large")))
        await node.api.change_settings(scan={"repositories": ["team/**"], "max_unpacked_bytes": 1024})
        await node.push("team/app", IMAGE, "v1")
        report = await node.report("team/app", "v1")
    assert (report["status"], report["reason"]) == ("failed", "it is too large")
    assert "scan.failed" in [each["type"] for each in (await node.api.get("/events"))["items"]]
    await node.api.change_settings(scan={"repositories": ["team/**"]})

    async def is_completed() -> bool:
        return bool((await node.report("team/app", "v1"))["status"] == "completed")

    await until(is_completed)


async def test_full_quota_only_omits_the_sbom(node: ScanningNode) -> None:
    await node.push("team/app", IMAGE, "v1")
    await node.api.apply(document("Quota", "team", {"max_bytes": 1}))
    report = await node.scan("team/app", "v1")
    assert (report["status"], report["sboms"]) == ("completed", [])
    await node.advise(*RECORDS)
    await node.push("other/app", IMAGE, "v1")
    await until(lambda: referrers(node, "other/app", IMAGE.digest))
    assert (await node.report("other/app", "v1"))["sboms"]
    assert not (await node.scan("team/app", "v1", rescan=True))["sboms"]
    assert (await node.report("other/app", "v1"))["sboms"]


async def test_lost_layer_does_not_hold_up_other_scans_and_finally_fails(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.push("team/app", IMAGE, "lost")
    await node.api.node.blobs.delete(Digest.parse(digest_of(IMAGE.blobs[1])))
    await node.api.post("/scans/team/app", reference="lost")
    await node.push("team/app", python_image(other="1"), "v1")
    assert (await node.scan("team/app", "v1"))["status"] == "completed"
    assert (await node.api.get("/scans/team/app", reference="lost"))["status"] == "pending"
    monkeypatch.setattr(worker, "GIVE_UP_SECONDS", 0)
    assert "could not be fetched" in (await node.report("team/app", "lost"))["reason"]


async def test_scan_waits_for_free_space_instead_of_failing(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    missing_bytes = Mock(return_value=1)
    monkeypatch.setattr(worker, "missing_bytes", missing_bytes)
    monkeypatch.setattr(worker, "GIVE_UP_SECONDS", 0)
    monkeypatch.setattr(worker, "FULL_DISK_RETRY_SECONDS", 0.01)
    await node.push("team/app", IMAGE, "v1")
    await node.api.post("/scans/team/app", reference="v1")
    await until(lambda: missing_bytes.call_count > 3)
    assert (await node.api.get("/scans/team/app", reference="v1"))["status"] == "pending"

    missing_bytes.return_value = 0
    assert (await node.report("team/app", "v1"))["status"] == "completed"


async def test_external_scanner_keeps_its_findings_through_an_outage(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    findings: list[ExternalFinding] = []

    async def scan_externally(*_: object) -> ExternalReport:
        if not findings:
            raise InspectionFailed("the adapter is down")
        return ExternalReport("Scanner 1.0", tuple(findings))

    monkeypatch.setattr(jobs, "scan_externally", scan_externally)
    await node.advise(RECORDS[0])
    await node.api.apply(document("ExternalScanner", "other", SCANNER))
    await node.push("team/app", IMAGE, "v1")
    report = await node.report("team/app", "v1")
    assert (report["status"], report["reason"]) == ("failed", "ExternalScanner other: the adapter is down")
    findings += [ExternalFinding("PYSEC-1", "Flask", "1.0", "critical"), ExternalFinding("X-1", "zlib", "1", "low")]
    await node.scan("team/app", "v1", rescan=True)
    findings.clear()
    report = await node.scan("team/app", "v1", rescan=True)
    assert ids(report) == ["PYSEC-1", "X-1"]
    assert (report["status"], "the adapter is down" in report["warnings"][0]) == ("completed", True)
    assert len(await node.api.items("/search/contents", vulnerability="x-1")) == 1


async def test_promotion_asks_the_scanners_of_its_target(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scan_externally(*_: object) -> ExternalReport:
        return ExternalReport("Scanner 1.0", (ExternalFinding("X-1", "zlib", "1", "critical"),))

    monkeypatch.setattr(jobs, "scan_externally", scan_externally)
    await node.advise(RECORDS[0])
    scope = {"repositories": ["prod/**"]}
    policy = document("AdmissionPolicy", "safe", scope | {"vulnerabilities": {}})
    await node.api.apply(policy, document("ExternalScanner", "other", SCANNER | scope))
    await node.push("dev/app", IMAGE, "v1")
    request = {"images": [{"source": "dev/app:v1", "target": "prod/app"}]}
    assert "X-1 in zlib" in problems(await node.api.client.post("/promotions", json=request), 403)[""]
