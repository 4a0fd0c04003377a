"""Trust comes from verified bytes, and not from media types, names or references that a writer chose."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from consensus.model.manifest import OCI_ARTIFACT
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import NO_PROJECT
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority
from node.features.security.admission import gate
from node.features.security.inspection.model import Claim, Evidence, Verification
from node.features.security.scanning.results import SignatureResult
from node.features.security.scanning.signatures import SignersByProject, claims_by_subject
from tests.support.management import document, managed_node, problems
from tests.support.security.advisories import osv_record
from tests.support.security.disguises import (
    OPAQUE,
    STATEMENT,
    config_of,
    disguises,
    labeled,
    message_signature,
    replayed_attestation,
)
from tests.support.security.images import Pushable, image_of, index_of, python_image, referrer
from tests.support.security.node import ScanningNode, scanning_node, speed_up
from tests.support.security.signing import IN_TOTO, SigningKey, to_json
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

KEY = SigningKey()
SIGNERS = {"public_keys": [KEY.public_pem]}
GOOD = python_image(flask="3.0")
BAD = python_image(flask="1.0")
BAD_LAYER = BAD.blobs[1]
NOTE = Pushable(f"Do not deploy {BAD.digest}".encode(), OPAQUE, children=(BAD,))
CVE = "CVE-2030-0001"
ADVISORY = osv_record(CVE, "PyPI", "flask", fixed="2.0", severity="critical")


def scoped(kind: str = "AdmissionPolicy", **spec: Any) -> dict[str, Any]:
    return document(kind, "production", {"repositories": ["prod/**"], **spec})


async def push(node: ScanningNode, *manifests: Pushable) -> None:
    for manifest in manifests:
        await node.push("prod/app", manifest)


async def refusal(node: ScanningNode, manifest: Pushable) -> str:
    message = await node.refusal("prod/app", manifest.digest)
    assert "Retry shortly" not in message
    return message


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(scoped(require_signature=SIGNERS))
        yield node


async def test_replayed_attestation_does_not_sign_the_image_that_it_mentions(node: ScanningNode) -> None:
    await push(node, *replayed_attestation(KEY, BAD))
    assert "it is not signed" in await refusal(node, BAD)
    assert (await node.api.get("/admissions/prod/app", reference=BAD.digest))["verified"] == []


@pytest.mark.parametrize("media_type", [OPAQUE, OCI_ARTIFACT])
async def test_message_signature_counts_only_for_a_standard_manifest(node: ScanningNode, media_type: str) -> None:
    signed_file = Pushable(b'{"release":"notes"}', media_type)
    await push(node, signed_file, message_signature(KEY, signed_file), GOOD, message_signature(KEY, GOOD))
    assert "not an OCI or Docker manifest" in await refusal(node, signed_file)
    assert not await refusal(node, GOOD)


@pytest.mark.parametrize("holder", [NOTE, index_of(NOTE)], ids=["note", "index"])
async def test_no_trust_passes_through_an_opaque_manifest(node: ScanningNode, holder: Pushable) -> None:
    statement = {"vulnerability": {"name": CVE}, "status": "not_affected"}
    vex = {"@context": "https://openvex.dev/ns", "statements": [statement]}
    evidence = (
        KEY.bundle_signature(holder.digest),
        KEY.bundle_attestation(holder.digest, "https://slsa.dev/provenance/v1", {}),
        KEY.bundle_attestation(holder.digest, "https://openvex.dev/ns", vex),
    )
    terms = {"expires": (datetime.now(UTC) + timedelta(days=1)).isoformat(), "owner": "alice", "reason": "unused"}
    await node.advise(ADVISORY)
    await node.api.apply(
        scoped(require_signature=SIGNERS, require_provenance=SIGNERS, vulnerabilities={}),
        scoped("VexSource", signers=SIGNERS),
        scoped("VulnerabilityException", vulnerabilities=[CVE], digests=[holder.digest], **terms),
    )
    await push(node, holder, referrer(holder, *evidence))
    await node.report("prod/app", BAD.digest)

    message = await refusal(node, BAD)
    assert all(reason in message for reason in ("it is not signed", "no SLSA provenance", CVE)), message


@pytest.mark.parametrize(
    "rule",
    [{"require_signature": SIGNERS}, {"require_provenance": SIGNERS}, {"vulnerabilities": {"not_covered": "allow"}}],
    ids=lambda rule: min(rule),
)
async def test_no_disguise_is_exempt(node: ScanningNode, rule: dict[str, Any]) -> None:
    provenance = KEY.bundle_attestation(GOOD.digest, "https://slsa.dev/provenance/v1", {})
    await node.advise(ADVISORY)
    await node.api.apply(scoped(**rule))
    await push(node, GOOD, referrer(GOOD, KEY.bundle_signature(GOOD.digest), provenance))
    for name, image in disguises(BAD_LAYER, GOOD):
        await push(node, image)
        assert await refusal(node, image), name
    assert not await refusal(node, GOOD)


async def test_relabeled_artifacts_are_not_exempt(node: ScanningNode) -> None:
    for content in (BAD_LAYER, b"\0asm\1\0\0\0", b"#!/bin/sh\nid\n", b'{"replicas":3}', b"kind: Pod\n"):
        artifact = referrer(GOOD, Evidence(IN_TOTO, {}, content))
        await push(node, artifact)
        assert "layer 1 is not a signature, an attestation or an SBOM" in await refusal(node, artifact)


async def test_index_of_attachments_is_exempt_only_as_a_list_of_referrers(node: ScanningNode) -> None:
    referrers = index_of(referrer(GOOD, KEY.bundle_signature(GOOD.digest)))
    other = index_of(labeled(config_of(STATEMENT), [STATEMENT]))
    await push(node, referrers, other)
    assert not await refusal(node, referrers)
    assert "it is not signed" in await refusal(node, other)


async def test_verdict_includes_every_manifest_that_a_copy_takes_along(node: ScanningNode) -> None:
    await node.api.apply(scoped(expression='!("debug" in image.annotations)'))
    debug = image_of(BAD_LAYER, annotations={"debug": "true"})
    holders = (
        index_of(GOOD, debug),
        index_of(index_of(debug)),
        index_of(index_of(GOOD, annotations={"debug": "true"})),
        Pushable(debug.digest.encode(), OPAQUE, children=(debug,)),
    )
    for holder in holders:
        await node.push("staging/app", holder, "v1")
        promotion = {"images": [{"source": "staging/app:v1", "target": "prod/app:v1"}]}
        assert "expression is false" in problems(await node.api.client.post("/promotions", json=promotion), 403)[""]
        await node.push("prod/app", holder, "v1")
        assert "expression is false" in await refusal(node, holder)
        assert len((await node.api.get("/admission-preview"))["items"]) == 1


async def test_attached_sbom_cannot_satisfy_an_expression(node: ScanningNode) -> None:
    await node.advise(ADVISORY)
    await node.api.apply(scoped(expression='scan.packages.exists(p, p.name == "agent")'))
    sbom = {"bomFormat": "CycloneDX", "components": [{"name": "agent", "purl": "pkg:pypi/agent@1"}]}
    await push(node, GOOD, referrer(GOOD, Evidence("application/vnd.cyclonedx+json", {}, to_json(sbom))))
    await node.scan("prod/app", GOOD.digest)
    assert "expression is false" in await refusal(node, GOOD)


async def store_unchecked_result(node: ScanningNode, attachment: Pushable, subject: Pushable) -> None:
    """Store a valid message signature as the result of an attachment, without the check of its content."""
    trust = await node.api.services.read(lambda txn: SignersByProject(txn).of(NO_PROJECT))
    claim = Claim("signature", "sigstore-bundle", (subject.digest,), tuple(trust.ids), "key")
    result = SignatureResult(trust.fingerprint, Verification((claim,)))
    job = Job(JobKind.SIGNATURE, RepositoryName("prod/app"), Digest.parse(attachment.digest))
    await node.api.services.proposer.propose(AssignJobs(((job, ""),), JobPriority.PUSH))
    await node.api.services.proposer.propose(
        FinishJob(job, msgspec.msgpack.encode(result), claims=claims_by_subject(result))
    )


async def test_results_without_a_content_check_admit_only_signed_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    speed_up(monkeypatch)
    monkeypatch.setattr(gate, "WAIT_SECONDS", 0.05)
    note, replayed = replayed_attestation(KEY, BAD)
    attestation = labeled(config_of(STATEMENT), [STATEMENT])
    index = index_of(GOOD, attestation)
    signature = message_signature(KEY, index)
    relabeled = labeled(config_of(BAD_LAYER), [BAD_LAYER], "application/jose+json")
    async with managed_node(tmp_path) as api:
        node = ScanningNode(api)
        await api.apply(scoped(require_signature=SIGNERS))
        for attachment, subject in ((replayed, note), (signature, index), (relabeled, index)):
            await push(node, subject, attachment)
            await store_unchecked_result(node, attachment, subject)

        for manifest in (index, GOOD, attestation):  # No job has run yet.
            assert not await refusal(node, manifest)
        for manifest in (BAD, note, relabeled):
            assert await node.refusal("prod/app", manifest.digest)

        async def are_attachments_checked() -> bool:
            is_served = not await node.refusal("prod/app", signature.digest)
            return is_served and "not exempt" in await node.refusal("prod/app", relabeled.digest)

        async with node.controllers():
            await until(are_attachments_checked)
        assert not await refusal(node, index)
