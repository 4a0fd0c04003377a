"""Admission by vulnerabilities, blocked digests and expressions, with exceptions, VEX, warnings and previews."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import build_index
from node.features.security.admission import gate, verdict
from node.features.security.inspection.model import Evidence
from node.registry.images import graph
from tests.support.access import advance_wall_clock
from tests.support.management import document, managed_node, problems
from tests.support.security.advisories import osv_record
from tests.support.security.images import INDEX, Pushable, image_of, index_of, python_image, referrer
from tests.support.security.layers import layer, npm_package
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import SigningKey
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

CLEAN, VULNERABLE = python_image(flask="3.0"), python_image(flask="1.0")
CVE = "CVE-2030-0001"
RECORD = osv_record("PYSEC-1", "PyPI", "flask", fixed="2.0", severity="high", aliases=[CVE])
OPENVEX = "https://openvex.dev/ns/v0.2.0"


def policy(**spec: Any) -> dict[str, Any]:
    return document("AdmissionPolicy", "production", {"repositories": ["prod/**"], **spec})


def limit(**rule: Any) -> dict[str, Any]:
    return policy(vulnerabilities={"deny_severity": "high", **rule})


def vex(*statements: tuple[str, str]) -> dict[str, Any]:
    """Return a document with a statement for each product and status, each later than the one before."""
    listed = [
        {"vulnerability": {"name": CVE}, "products": [{"@id": product}], "status": status}
        | {"timestamp": f"2030-01-0{day}T00:00:00Z"}
        for day, (product, status) in enumerate(statements, 1)
    ]
    return {"@context": OPENVEX, "timestamp": "2030-01-01T00:00:00Z", "statements": listed}


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.advise(RECORD)
        await node.api.apply(limit())
        await node.push("prod/app", VULNERABLE, "bad")
        yield node


async def test_vulnerable_image_is_refused_alone_and_within_an_index(node: ScanningNode) -> None:
    await node.push("prod/app", index_of(CLEAN, VULNERABLE), "both")
    await node.push("dev/app", VULNERABLE, "bad")
    for reference in ("bad", VULNERABLE.digest, "both"):
        assert f"{CVE} in flask 1.0 (high, fixed in 2.0)" in await node.refusal("prod/app", reference)
    assert not await node.refusal("prod/app", CLEAN.digest)
    assert not await node.refusal("dev/app", "bad")
    assert not await node.refusal("prod/app", (await node.report("prod/app", "bad"))["sboms"][0])
    await node.api.apply(limit(deny_severity="critical"))
    assert not await node.refusal("prod/app", "bad")


@pytest.mark.parametrize(
    ("record", "rule"),
    [({"fixed": "4"}, {}), ({"severity": "critical"}, {"only_fixable": True})],
)
async def test_new_advisory_blocks_an_admitted_image_unless_the_rule_ignores_it(
    node: ScanningNode, record: dict[str, Any], rule: dict[str, Any]
) -> None:
    await node.api.apply(limit(unknown_severity="deny"))
    await node.push("prod/app", CLEAN, "good")
    assert not await node.refusal("prod/app", "good")
    await node.advise(osv_record("PYSEC-2", "PyPI", "flask", **record))
    assert "PYSEC-2" in await node.refusal("prod/app", "good")
    await node.api.apply(limit(**rule))
    assert not await node.refusal("prod/app", "good")


async def test_grace_period_covers_only_images_that_were_pushed_before_the_finding(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.api.apply(limit(grace_period="1h"))
    await node.push("prod/app", CLEAN, "old")
    await node.report("prod/app", "old")
    await node.advise(osv_record("PYSEC-2", "PyPI", "flask", severity="critical"))
    await node.push("prod/app", python_image(flask="3.0", other="1"), "new")
    assert not await node.refusal("prod/app", "old")
    assert "PYSEC-2" in await node.refusal("prod/app", "new")
    promotion = {"images": [{"source": "prod/app:old", "target": "prod/web"}]}
    assert (await node.api.client.post("/promotions", json=promotion)).status_code == 403
    advance_wall_clock(monkeypatch, 3601)
    assert "PYSEC-2" in await node.refusal("prod/app", "old")


async def test_higher_severity_starts_a_grace_period_only_if_the_lower_one_was_allowed(node: ScanningNode) -> None:
    await node.advise(osv_record("PYSEC-2", "PyPI", "flask", severity="high"))
    await node.push("prod/app", CLEAN, "v1")
    await node.report("prod/app", "v1")
    await node.advise(osv_record("PYSEC-2", "PyPI", "flask", severity="critical"))

    await node.api.apply(limit(deny_severity="critical", grace_period="1h"))
    assert not await node.refusal("prod/app", "v1")
    await node.api.apply(limit(deny_severity="high", grace_period="1h"))
    assert "(critical" in await node.refusal("prod/app", "v1")


async def test_what_cannot_be_judged_is_refused_by_default_and_a_failed_scan_always(node: ScanningNode) -> None:
    await node.push("prod/app", image_of(layer(npm_package("left-pad", "1.0.0"))), "npm")
    await node.push("prod/app", image_of(b"not a tar archive" * 100), "broken")
    await node.api.node.push_manifest("prod/app", "opaque", b"anything", media_type="application/x-custom")
    assert "left-pad" in await node.refusal("prod/app", "npm")
    assert "not a container image" in await node.refusal("prod/app", "opaque")
    await node.report("prod/app", "broken")
    await node.api.apply(limit(not_covered="allow", unscanned="allow"))
    assert not await node.refusal("prod/app", "npm")
    assert "its scan failed" in await node.refusal("prod/app", "broken")


async def test_unscanned_image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "WAIT_SECONDS", 0.05)
    async with managed_node(tmp_path) as managed:
        node = ScanningNode(managed)
        await node.push("prod/app", CLEAN, "v1")
        await managed.apply(limit())
        assert "it has not been scanned yet. Retry shortly." in await node.refusal("prod/app", "v1")
        assert (await managed.get("/scans/prod/app", reference="v1"))["in_progress"]  # The pull has queued the scan.
        await managed.apply(limit(unscanned="allow"))
        assert not await node.refusal("prod/app", "v1")
        await managed.apply(policy(expression="size(scan.findings) == 0"))
        assert "not been scanned" in await node.refusal("prod/app", "v1")


@pytest.mark.parametrize(
    ("fields", "applies"),
    [
        ({}, True),
        ({"vulnerabilities": ["pysec-1"], "packages": ["Flask"], "digests": [VULNERABLE.digest]}, True),
        ({"vulnerabilities": ["CVE-2030-0002"]}, False),
        ({"packages": ["django"]}, False),
        ({"vulnerabilities": [], "packages": ["Fla*"]}, True),
        ({"vulnerabilities": [], "packages": ["fla", "flask-*"]}, False),
        ({"digests": [CLEAN.digest]}, False),
        ({"repositories": ["prod/web"]}, False),
    ],
)
async def test_exception_applies_within_its_scope_until_it_expires(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], applies: bool
) -> None:
    expires = (datetime.now(UTC) + timedelta(hours=1)).isoformat()
    spec = {"repositories": ["prod/**"], "vulnerabilities": [CVE], "owner": "alice", "reason": "unused"}
    await node.api.apply(document("VulnerabilityException", "flask", spec | {"expires": expires} | fields))
    assert bool(await node.refusal("prod/app", "bad")) != applies
    suppressed = (await node.report("prod/app", "bad"))["suppressed"]
    assert ["alice" in each["suppressed_by"] for each in suppressed] == [True] * applies
    advance_wall_clock(monkeypatch, 3601)
    assert CVE in await node.refusal("prod/app", "bad")


@pytest.mark.parametrize(
    ("statements", "applies"),
    [
        ([("pkg:pypi/flask@1.0", "not_affected")], True),
        ([("pkg:pypi/flask@1.1", "not_affected")], False),
        ([(f"pkg:oci/app@{VULNERABLE.digest.replace(':', '%3A')}", "fixed")], True),
        ([(f"pkg:oci/app@{CLEAN.digest}", "fixed")], False),
        ([("pkg:oci/app", "not_affected")], True),
        ([("pkg:oci/web", "not_affected")], False),
        ([("pkg:pypi/flask", "under_investigation")], False),
        ([("pkg:pypi/flask", "not_affected"), ("pkg:oci/app", "affected")], False),
    ],
)
async def test_vex_document(node: ScanningNode, statements: list[tuple[str, str]], applies: bool) -> None:
    spec = {"repositories": ["prod/**"], "document": json.dumps(vex(*statements))}
    await node.api.apply(document("VexSource", "vendor", spec))
    assert bool(await node.refusal("prod/app", "bad")) != applies


async def test_attached_vex_counts_only_if_a_trusted_signer_has_signed_it(node: ScanningNode) -> None:
    trusted, statement = SigningKey(), vex(("pkg:pypi/flask", "not_affected"))
    spec = {"repositories": ["prod/**"], "signers": {"public_keys": [trusted.public_pem]}}
    await node.api.apply(document("VexSource", "vendor", spec))
    unsigned = Evidence("application/vnd.openvex+json", {}, json.dumps(statement).encode())
    for each in (unsigned, SigningKey().bundle_attestation(VULNERABLE.digest, OPENVEX, statement)):
        await node.push("prod/app", referrer(VULNERABLE, each))
    assert CVE in await node.refusal("prod/app", "bad")
    await node.push("prod/app", referrer(VULNERABLE, trusted.bundle_attestation(VULNERABLE.digest, OPENVEX, statement)))
    assert not await node.refusal("prod/app", "bad")


async def test_a_document_withdraws_an_attestation_in_every_copy_of_the_image(node: ScanningNode) -> None:
    key = SigningKey()
    spec = {"repositories": ["prod/**"], "signers": {"public_keys": [key.public_pem]}}
    await node.api.apply(document("VexSource", "vendor", spec))
    cleared = ("pkg:pypi/flask", "not_affected")
    older = referrer(VULNERABLE, key.bundle_attestation(VULNERABLE.digest, OPENVEX, vex(cleared)))
    await node.push("prod/app", older)
    assert not await node.refusal("prod/app", "bad")

    withdrawal = vex(cleared, ("pkg:pypi/flask", "affected"))
    del withdrawal["statements"][0]
    await node.api.apply(document("VexSource", "vendor", spec | {"document": json.dumps(withdrawal)}))
    await node.push("prod/copy", VULNERABLE, "bad")
    await node.push("prod/copy", older)
    for repository in ("prod/app", "prod/copy"):
        assert CVE in await node.refusal(repository, "bad")


async def test_blocked_digest_covers_its_children_and_the_indexes_that_contain_it(node: ScanningNode) -> None:
    inner = index_of(VULNERABLE)
    await node.push("prod/app", index_of(inner, CLEAN), "all")
    await node.api.apply(policy(blocked_digests=[inner.digest], message="Ask the security team."))
    for reference in ("all", inner.digest, "bad"):
        assert f"{inner.digest} is blocked (Ask the security team.)" in await node.refusal("prod/app", reference)
    assert not await node.refusal("prod/app", CLEAN.digest)


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        ("image.repository == 'prod/app' && size(signatures) == 0", ""),
        (f"scan.findings.exists(f, f.id == '{CVE}' && f.score > 7 && f.epss == 0.0 && 'PYSEC-1' in f.aliases)", ""),
        ("!scan.packages.exists(p, p.name == 'flask')", "expression is false"),
        ("image.annotations['team'] != 'evil'", "cannot be evaluated"),
        ("image.digest", "cannot be evaluated"),
    ],
)
async def test_expression_must_be_true(node: ScanningNode, expression: str, reason: str) -> None:
    await node.api.apply(policy(expression=expression))
    refusal = await node.refusal("prod/app", "bad")
    assert reason in refusal
    assert bool(reason) == bool(refusal)


async def test_warn_mode_serves_the_image_with_a_warning(node: ScanningNode) -> None:
    await node.api.apply(policy(mode="warn", blocked_digests=[VULNERABLE.digest], message='Say "no"\r\nto €'))
    response = await node.pull("prod/app", "bad")
    assert (response.status_code, response.content) == (200, VULNERABLE.manifest)
    assert response.headers["warning"].startswith('299 - "prod/app:bad does not meet AdmissionPolicy production: ')
    assert response.headers["warning"].endswith("(Say 'no'??to ?)\"")
    result = await node.api.post("/promotions", images=[{"source": "prod/app:bad", "target": "prod/web"}])
    assert "does not meet" in result["images"][0]["warnings"][0]


async def test_preview_lists_the_tags_that_break_a_stored_or_draft_policy(node: ScanningNode) -> None:
    for name, image in (("prod/app:good", CLEAN), ("prod/app:worse", VULNERABLE), ("prod/web:1", VULNERABLE)):
        await node.push(name.partition(":")[0], image, name.partition(":")[2])
        await node.report(*name.split(":"))

    async def preview(**request: Any) -> list[str]:
        send = node.api.post if "spec" in request else node.api.get
        pages = [await send("/admission-preview", limit=2, **request)]
        while pages[-1]["next"]:
            pages.append(await send("/admission-preview", after=pages[-1]["next"], limit=2, **request))
        assert sum(each["checked"] for each in pages) == 4
        return [f"{item['repository']}:{item['tag']}" for each in pages for item in each["items"]]

    assert await preview() == await preview(name="production") == ["prod/app:bad", "prod/app:worse", "prod/web:1"]
    assert await preview(spec=policy(blocked_digests=[CLEAN.digest])["spec"]) == ["prod/app:good"]
    assert not await node.refusal("prod/app", "good")
    assert "spec" in problems(await node.api.client.post("/admission-preview", json={"spec": {}}))


async def promote(node: ScanningNode, source: str) -> int:
    response = await node.api.client.post("/promotions", json={"images": [{"source": source, "target": "prod/web:1"}]})
    return response.status_code


@pytest.mark.parametrize(
    "spec",
    [
        {"vulnerabilities": {}},
        {"blocked_digests": [VULNERABLE.digest]},
        {"require_signature": {"public_keys": [SigningKey().public_pem]}},
    ],
    ids=lambda spec: next(iter(spec)),
)
async def test_index_cannot_hide_an_image_among_its_blobs(node: ScanningNode, spec: dict[str, Any]) -> None:
    attachment = referrer(CLEAN, Evidence("application/vnd.in-toto+json", {}, b"{}"))
    hidden = VULNERABLE.descriptor | {"mediaType": "application/vnd.oci.image.layer.v1.tar"}
    index = Pushable(build_index([hidden, attachment.descriptor]), INDEX, (VULNERABLE.manifest,), (attachment,))
    await node.push("prod/web", index, "v1")
    await node.api.apply(policy(**spec))
    assert await node.refusal("prod/web", "v1")


async def test_promotion_uses_the_exceptions_of_its_target(node: ScanningNode) -> None:
    await node.push("dev/app", VULNERABLE, "bad")
    spec = {"vulnerabilities": [CVE], "owner": "alice", "reason": "unused", "expires": "2099-01-01T00:00:00Z"}
    for scope, status in (("dev/**", 403), ("prod/web", 200)):
        await node.api.apply(document("VulnerabilityException", "flask", spec | {"repositories": [scope]}))
        assert await promote(node, "dev/app:bad") == status


async def test_platform_of_a_blocked_index_is_blocked_in_other_indexes_and_promotions(node: ScanningNode) -> None:
    blocked = await node.push("prod/app", index_of(CLEAN, VULNERABLE))
    await node.push("prod/app", index_of(CLEAN), "other")
    await node.api.apply(policy(blocked_digests=[blocked]))
    assert blocked in await node.refusal("prod/app", "other")
    assert await promote(node, f"prod/app@{CLEAN.digest}") == 403


async def test_nul_does_not_hide_the_rest_of_an_annotation(node: ScanningNode) -> None:
    await node.api.apply(policy(expression="image.annotations['team'] == 'ok'"))
    for annotations in ({"team": "ok\0evil"}, {"team\0evil": "ok"}, {"team": "ok"}):
        await node.push("prod/app", image_of(annotations=annotations), "v1")
        assert bool(await node.refusal("prod/app", "v1")) == (annotations != {"team": "ok"})


async def test_mistakes_are_pointed_out_when_applied(node: ScanningNode) -> None:
    expression = "scan.findings.all(f, f.sevrity != 'a.b' && f.epss < 0.5) && image.annotations.team.endsWith('c')"
    exception = {"repositories": ["**"], "vulnerabilities": [CVE], "owner": "a", "reason": "b"}
    expired = document("VulnerabilityException", "old", exception | {"expires": "2020-01-01T00:00:00Z"})
    first, second = sorted((await node.api.apply(policy(expression=expression), expired))["warnings"])
    assert ("has already expired" in first, second.rpartition(": ")[2]) == (True, "sevrity")


async def test_work_for_a_verdict_is_limited(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph, "MAX_STEPS", 500)
    chain = [index_of(CLEAN)]
    await node.push("prod/app", chain[0], "v1")
    assert not await node.refusal("prod/app", "v1")
    for _ in range(30):  # These few manifests have hundreds of references to each other.
        chain.append(index_of(*chain)._replace(children=()))
        await node.push("prod/app", chain[-1])
    assert "too many platforms, indexes and attachments" in await node.refusal("prod/app", chain[-1].digest)
    assert not await node.refusal("prod/app", "v1")


async def test_slow_verdicts_do_not_delay_other_repositories(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, release = threading.Event(), threading.Event()

    def decide(criteria: verdict.Criteria, repository: Any, *arguments: Any) -> verdict.Verdict:
        if repository.value == "prod/slow":
            started.set()
            release.wait()
        return verdict.decide(criteria, repository, *arguments)

    await node.api.apply(policy(blocked_digests=[VULNERABLE.digest]))
    digests = [await node.push("prod/slow", python_image(flask=version)) for version in "345"]
    monkeypatch.setattr(gate, "decide", decide)
    async with asyncio.TaskGroup() as group:
        try:
            for digest in digests:
                group.create_task(node.pull("prod/slow", digest))
            await until(started.is_set)
            assert await asyncio.wait_for(node.refusal("prod/app", "bad"), 20)
        finally:
            release.set()


async def test_verdict_from_a_fast_clock_ends_with_its_correction(node: ScanningNode) -> None:
    expires = (datetime.now(UTC) + timedelta(hours=1)).isoformat()
    spec = {"repositories": ["prod/**"], "vulnerabilities": [CVE], "owner": "alice", "reason": "unused"}
    await node.api.apply(document("VulnerabilityException", "flask", spec | {"expires": expires}))
    assert not await node.refusal("prod/app", "bad")
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, 86400)
        assert CVE in await node.refusal("prod/app", "bad")
    assert not await node.refusal("prod/app", "bad")


async def test_fast_clock_does_not_extend_a_grace_period(node: ScanningNode) -> None:
    await node.api.apply(limit(grace_period="1h"))
    await node.push("prod/app", CLEAN, "old")
    await node.report("prod/app", "old")
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, 100 * 86400)
        await node.advise(osv_record("PYSEC-2", "PyPI", "flask", severity="critical"))
        assert not await node.refusal("prod/app", "old")
    assert "PYSEC-2" in await node.refusal("prod/app", "old")
