"""Admission by signature and provenance, on an in-process node with real verification."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.features.security.admission import gate
from node.features.security.inspection.sandbox import InspectionFailed, IsolatedCall
from node.features.security.inspection.signatures import cosign
from tests.support.management import document, managed_node, problems
from tests.support.security.images import Pushable, image_of, index_of, python_image, referrer, tag_attachment
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import Ed25519phKey, SigningKey
from tests.support.waiting import until

KEY, OTHER_KEY = SigningKey(), SigningKey()
IMAGE, OTHER_IMAGE = python_image(flask="1.0"), python_image(flask="2.0")
SLSA = "https://slsa.dev/provenance/v1"


def policy(*keys: SigningKey, name: str = "production", **spec: Any) -> dict[str, Any]:
    signers = {"require_signature": {"public_keys": [each.public_pem for each in keys]}} if keys else {}
    return document("AdmissionPolicy", name, {"repositories": ["prod/**"], **signers, **spec})


def bundle(image: Pushable, key: SigningKey = KEY) -> Pushable:
    return referrer(image, key.bundle_signature(image.digest))


def tagged(image: Pushable, key: SigningKey = KEY) -> Pushable:
    return tag_attachment(image, key.tag_signature(image.digest))


def provenance(image: Pushable, builder: str, source: str, key: SigningKey = KEY) -> Pushable:
    dependencies = [{"uri": f"git+{source}@refs/heads/main", "digest": {"gitCommit": "a" * 40}}]
    predicate = {"buildDefinition": {"resolvedDependencies": dependencies}, "runDetails": {"builder": {"id": builder}}}
    return referrer(image, key.bundle_attestation(image.digest, SLSA, predicate))


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(policy(KEY))
        await node.push("prod/app", IMAGE, "v1")
        yield node


@pytest.mark.parametrize("sign", [bundle, tagged])
async def test_image_is_admitted_exactly_while_it_has_its_signature(
    node: ScanningNode, sign: Callable[[Pushable], Pushable]
) -> None:
    assert "prod/app:v1 is blocked by AdmissionPolicy production: it is not signed" in await node.refusal(
        "prod/app", "v1"
    )
    assert (await node.pull("prod/app", IMAGE.digest, "HEAD")).status_code == 403
    signature = await node.push("prod/app", sign(IMAGE))
    assert not await node.refusal("prod/app", "v1")  # The pull waits for the verification.
    assert not await node.refusal("prod/app", signature)
    await node.api.node.client.delete(f"/v2/prod/app/manifests/{signature}")
    assert "it is not signed" in await node.refusal("prod/app", IMAGE.digest)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("attachment", "reason"),
    [
        (bundle(IMAGE, OTHER_KEY), "no valid signature from a trusted signer"),
        (tagged(IMAGE, OTHER_KEY), "no valid signature from a trusted signer"),
        (referrer(IMAGE, KEY.bundle_signature(OTHER_IMAGE.digest)), "made for another image"),
        (tag_attachment(IMAGE, KEY.tag_signature(OTHER_IMAGE.digest)), "made for another image"),
        (referrer(IMAGE, KEY.bundle_attestation(IMAGE.digest, "https://cyclonedx.org/bom", {})), "but no signature"),
        (tag_attachment(IMAGE, KEY.tag_attestation(IMAGE.digest, "https://cyclonedx.org/bom", {})), "but no signature"),
        (referrer(IMAGE, replace(KEY.bundle_signature(IMAGE.digest), content=b"{")), "no valid signature"),
    ],
    ids=["key", "key-tag", "transplant", "transplant-tag", "attestation", "attestation-tag", "garbage"],
)
async def test_other_attachments_do_not_admit_it(node: ScanningNode, attachment: Pushable, reason: str) -> None:
    await node.push("prod/app", attachment)
    assert reason in await node.refusal("prod/app", "v1")


async def test_key_of_another_policy_does_not_count_and_changes_of_keys_apply_at_once(node: ScanningNode) -> None:
    await node.api.apply(policy(OTHER_KEY, name="other", repositories=["other/**"]))
    await node.push("prod/app", bundle(IMAGE, OTHER_KEY))
    assert "no valid signature" in await node.refusal("prod/app", "v1")
    await node.api.apply(policy(KEY, OTHER_KEY))
    assert not await node.refusal("prod/app", "v1")
    await node.api.apply(policy(KEY))
    assert await node.refusal("prod/app", "v1")


async def test_signature_is_verified_when_its_key_becomes_trusted_later(node: ScanningNode) -> None:
    await node.push("prod/app", bundle(IMAGE, OTHER_KEY))
    assert await node.refusal("prod/app", "v1")
    await node.api.apply(policy(OTHER_KEY))
    assert not await node.refusal("prod/app", "v1")


async def test_children_inherit_the_signature_of_an_index_but_not_the_reverse(node: ScanningNode) -> None:
    signed, unsigned = index_of(index_of(IMAGE)), index_of(IMAGE, OTHER_IMAGE)
    for each in (signed, unsigned, bundle(signed)):
        await node.push("prod/app", each)
    assert [bool(await node.refusal("prod/app", e.digest)) for e in (signed, IMAGE, unsigned, OTHER_IMAGE)] == [
        0,
        0,
        1,
        1,
    ]
    await node.api.node.client.delete(f"/v2/prod/app/manifests/{signed.digest}")
    assert await node.refusal("prod/app", "v1")


async def test_runnable_image_is_never_treated_as_an_attachment(node: ScanningNode) -> None:
    await node.push("prod/app", bundle(IMAGE))
    honest = tagged(IMAGE)
    disguises = [
        image_of(*OTHER_IMAGE.blobs[1:], subject=IMAGE.descriptor, artifactType="application/vnd.cyclonedx+json"),
        OTHER_IMAGE._replace(tag=honest.tag),
        index_of(honest, OTHER_IMAGE, subject=IMAGE.descriptor),
    ]
    for each in disguises:
        await node.push("prod/app", each)
        assert "it is not signed" in await node.refusal("prod/app", each.tag or each.digest)


async def test_unverified_signature_denies_until_it_has_been_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "WAIT_SECONDS", 0.05)
    async with managed_node(tmp_path) as api:
        await api.apply(policy(KEY))
        for each in (IMAGE, bundle(IMAGE)):
            await ScanningNode(api).push("prod/app", each)
        assert "still being verified. Retry shortly." in await ScanningNode(api).refusal("prod/app", IMAGE.digest)


async def test_error_in_the_verifier_denies(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def crash(*_: object) -> None:
        raise InspectionFailed("the inspecting process ended with status -9")

    monkeypatch.setattr(IsolatedCall, "run", crash)
    await node.push("prod/app", bundle(IMAGE))
    assert "status -9" in await node.refusal("prod/app", "v1")


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("builder", "source", "key", "reason"),
    [
        ("https://ci.example.com/builder", "https://git.example.com/team/app", KEY, ""),
        ("https://evil.example.com/builder", "https://git.example.com/team/app", KEY, "names the builder"),
        ("https://ci.example.com/builder", "https://git.example.com/fork/app", KEY, "names the source"),
        ("https://ci.example.com/builder", "https://git.example.com/team/app", OTHER_KEY, "no SLSA provenance"),
    ],
)
async def test_provenance(node: ScanningNode, builder: str, source: str, key: SigningKey, reason: str) -> None:
    rule = {"builders": ["https://ci.example.com/*"], "sources": ["https://git.example.com/team/*"]}
    await node.api.apply(policy(require_provenance={"public_keys": [KEY.public_pem], **rule}))
    await node.push("prod/app", provenance(IMAGE, builder, source, key))
    refusal = await node.refusal("prod/app", "v1")
    assert reason in refusal
    assert bool(reason) == bool(refusal)
    shown = (await node.api.get("/admissions/prod/app", reference="v1"))["verified"]
    assert [(each["builder"], each["source"]) for each in shown] == [(builder, source)] * (key is KEY)


async def test_promotion_needs_what_a_pull_from_the_target_needs(node: ScanningNode) -> None:
    index = index_of(OTHER_IMAGE)
    await node.push("staging/app", index, "v2")

    async def promote(source: str) -> Any:
        return await node.api.client.post("/promotions", json={"images": [{"source": source, "target": "prod/app:v2"}]})

    assert "it is not signed" in problems(await promote("staging/app:v2"), 403)[""]
    assert (await node.pull("prod/app", "v2")).status_code == 404
    await node.push("staging/app", tagged(index))
    assert (await promote(f"staging/app@{OTHER_IMAGE.digest}")).status_code == 403  # The signed index is not copied.
    assert (await promote("staging/app:v2")).status_code == 200
    assert not await node.refusal("prod/app", "v2")
    assert not await node.refusal("prod/app", OTHER_IMAGE.digest)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({}, "is required"),
        ({"vulnerabilities": {"unscanned": "block"}}, "expected allow or deny"),
        ({"require_signature": {}}, "needs public_keys"),
        ({"require_signature": {"public_keys": ["-----BEGIN PUBLIC KEY-----\n..."]}}, "unusable signer"),
        ({"expression": "image.type =="}, "expression is invalid"),
        ({"expression": "1 + 2"}, "must be true or false"),
        ({"expression": "tag == 'latest'"}, "undeclared reference"),
    ],
)
async def test_invalid_policy_is_rejected(node: ScanningNode, spec: dict[str, Any], message: str) -> None:
    assert message in str(problems(await node.api.try_apply(policy(**spec))))


async def test_signature_under_the_tag_of_a_referrers_list_does_not_admit_a_promotion(node: ScanningNode) -> None:
    await node.api.apply(policy(KEY))
    await node.push("app", IMAGE, "v1")
    await node.push("app", tagged(IMAGE), IMAGE.digest.replace(":", "-"))
    response = await node.api.client.post("/promotions", json={"images": [{"source": "app:v1", "target": "prod/app"}]})
    assert response.status_code == 403


async def test_an_ed25519ph_signature_that_an_earlier_release_rejected_is_verified_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_admitted() -> bool:
        return await node.refusal("prod/app", "v1") == ""

    key = Ed25519phKey()
    async with scanning_node(tmp_path, monkeypatch, is_upgraded=False) as node:
        await node.api.apply(policy(key))
        await node.push("prod/app", IMAGE, "v1")
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(cosign, "_verify_ed25519", lambda public_key, *signed: public_key.verify(*signed))
            await node.push("prod/app", tagged(IMAGE, key))
            assert "not made with a trusted key" in await node.refusal("prod/app", "v1")

        await node.api.node.proposer.propose(RaiseClusterVersion(OUTSIDE_SERVICES_VERSION))
        await until(is_admitted)
