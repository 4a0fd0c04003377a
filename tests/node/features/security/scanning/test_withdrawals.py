"""A writer cannot bring back a VEX statement that a verified attestation has withdrawn."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.manifests import PutManifest
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import list_resources
from node.features.security.inspection.model import VexStatement
from node.features.security.scanning.suppression import withdrawals
from node.features.security.scanning.suppression.withdrawals import WITHDRAWALS_KIND, Withdrawals
from node.registry.images import graph
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import Pushable, index_of, python_image, referrer
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import SigningKey, in_toto_statement
from tests.support.waiting import until

pytestmark = pytest.mark.slow

IMAGE = python_image(flask="1.0")
CVE = "CVE-2030-0001"
OPENVEX = "https://openvex.dev/ns/v0.2.0"
KEY = SigningKey()
OTHER_KEY = SigningKey()


def attestation(
    status: str,
    day: int,
    *,
    subject: Pushable = IMAGE,
    product: str = "pkg:pypi/flask",
    vulnerability: str = CVE,
    key: SigningKey = KEY,
    year: int = 2020,
) -> Pushable:
    statement = {"vulnerability": {"name": vulnerability}, "products": [{"@id": product}], "status": status}
    predicate = {"@context": OPENVEX, "timestamp": f"{year}-01-{day:02}T00:00:00Z", "statements": [statement]}
    return referrer(subject, key.bundle_attestation(subject.digest, OPENVEX, predicate))


def source(*keys: SigningKey, name: str = "vendor", repositories: str = "prod/**") -> dict[str, Any]:
    signers = {"public_keys": [key.public_pem for key in keys]}
    return document("VexSource", name, {"repositories": [repositories], "signers": signers})


def untyped_index_of(image: Pushable) -> Pushable:
    """Return an index that does not declare its media type, so that a writer can push it with any."""
    index = index_of(image)
    untyped = json.loads(index.manifest)
    del untyped["mediaType"]
    return index._replace(manifest=json.dumps(untyped).encode())


async def push_cleared_image(node: ScanningNode, repository: str) -> None:
    await node.push(repository, IMAGE, "v1")
    await node.push(repository, attestation("not_affected", 1))


async def push_sparse(node: ScanningNode, index: Pushable) -> None:
    facts = parse_manifest(index.manifest, index.media_type).facts
    digest = Digest.parse(index.digest)
    push = PutManifest(RepositoryName("dev/app"), digest, len(index.manifest), index.manifest, facts, (), sparse=True)
    await node.api.services.proposer.propose(push)


async def wait_for_records(node: ScanningNode, count: int = 1) -> None:
    async def are_stored() -> bool:
        records = await node.api.services.read(lambda txn: list_resources(txn, WITHDRAWALS_KIND))
        return len(records) == count

    await until(are_stored)


async def push_and_delete(node: ScanningNode, withdrawal: Pushable) -> None:
    await node.push("prod/app", withdrawal)
    await wait_for_records(node)
    response = await node.pull("prod/app", withdrawal.digest, "DELETE")
    assert response.status_code == 202


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.advise(osv_record("PYSEC-1", "PyPI", "flask", fixed="2.0", severity="high", aliases=[CVE]))
        policy = {"repositories": ["prod/**"], "vulnerabilities": {"deny_severity": "high"}}
        await node.api.apply(document("AdmissionPolicy", "production", policy), source(KEY))
        await push_cleared_image(node, "prod/app")
        assert not await node.refusal("prod/app", "v1")
        yield node


@pytest.mark.parametrize("status", ["affected", "under_investigation"])
@pytest.mark.parametrize("max_bytes", [0, 1000])
async def test_withdrawal_survives_its_deletion_and_a_copy_without_it(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, status: str, max_bytes: int
) -> None:
    monkeypatch.setattr(withdrawals, "MAX_RECORD_BYTES", max_bytes)
    await push_and_delete(node, attestation(status, 2))
    await push_cleared_image(node, "prod/copy")
    assert CVE in await node.refusal("prod/app", "v1")
    assert CVE in await node.refusal("prod/copy", "v1")

    await node.push("prod/app", attestation("fixed", 3))
    assert not await node.refusal("prod/app", "v1")


async def test_withdrawal_in_another_repository_changes_a_cached_verdict(node: ScanningNode) -> None:
    await node.push("security/statements", attestation("affected", 2))
    await wait_for_records(node)
    assert CVE in await node.refusal("prod/app", "v1")


@pytest.mark.parametrize("is_index_first", [False, True])
async def test_withdrawal_for_an_index_covers_a_platform_that_is_copied_alone(
    node: ScanningNode, is_index_first: bool
) -> None:
    index = index_of(IMAGE)
    withdrawal = attestation("affected", 2, subject=index, product=f"pkg:oci/app@{index.digest}")
    if is_index_first:
        await node.push("dev/app", index, "v1")
        await node.push("security/statements", withdrawal)
    else:
        await node.push("security/statements", withdrawal)
        await wait_for_records(node)
        await node.push("dev/app", index, "v1")

    await wait_for_records(node, 2)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_withdrawal_that_names_the_repository_covers_a_copy_with_another_name(node: ScanningNode) -> None:
    withdrawal = attestation("affected", 2, product="pkg:oci/app")
    await node.push("dev/app", withdrawal)
    await wait_for_records(node)
    await push_cleared_image(node, "prod/copy")
    assert CVE in await node.refusal("prod/copy", "v1")

    await node.push("prod/copy", withdrawal)
    assert CVE in await node.refusal("prod/copy", "v1")


async def test_withdrawal_survives_the_removal_of_its_key_but_not_with_a_future_date(node: ScanningNode) -> None:
    await node.api.apply(source(KEY, OTHER_KEY))
    await push_and_delete(node, attestation("affected", 2, key=OTHER_KEY, year=9999))
    await node.api.apply(source(KEY))
    assert CVE in await node.refusal("prod/app", "v1")

    await node.push("prod/app", attestation("fixed", 1, year=2100))
    assert not await node.refusal("prod/app", "v1")


async def test_withdrawal_applies_under_another_source_with_its_key(node: ScanningNode) -> None:
    await push_and_delete(node, attestation("affected", 2))
    await node.api.apply(source(KEY, repositories="dev/**"), source(KEY, name="renamed"))
    assert CVE in await node.refusal("prod/app", "v1")


async def test_signer_of_another_source_withdraws_nothing_until_it_is_trusted(node: ScanningNode) -> None:
    await node.api.apply(source(OTHER_KEY, name="other", repositories="dev/**"))
    await node.push("dev/app", attestation("affected", 2, key=OTHER_KEY))
    await wait_for_records(node)
    assert not await node.refusal("prod/app", "v1")

    await node.api.apply(source(KEY, OTHER_KEY))
    await wait_for_records(node, 2)
    assert CVE in await node.refusal("prod/app", "v1")


@pytest.mark.parametrize(
    ("vulnerability", "product"),
    [("CVE-2030-0002", "pkg:pypi/flask"), (CVE, "pkg:pypi/django"), (CVE, f"pkg:oci/worker@sha256:{1:064x}")],
)
async def test_statement_about_something_else_withdraws_nothing(
    node: ScanningNode, vulnerability: str, product: str
) -> None:
    await node.push("stranger/worker", attestation("affected", 2, vulnerability=vulnerability, product=product))
    await wait_for_records(node)
    assert not await node.refusal("prod/app", "v1")


@pytest.mark.parametrize("max_bytes", [0, 1_000_000])
async def test_attestation_is_recorded_for_all_its_subjects(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, max_bytes: int
) -> None:
    monkeypatch.setattr(withdrawals, "MAX_CLAIM_BYTES", max_bytes)
    statement = {"vulnerability": CVE, "status": "affected", "timestamp": "2020-01-02T00:00:00Z"}
    payload = json.loads(in_toto_statement(IMAGE.digest, OPENVEX, {"@context": OPENVEX, "statements": [statement]}))
    payload["subject"][:0] = [{"name": "other", "digest": {"sha256": f"{number:064x}"}} for number in range(250)]
    envelope = KEY.envelope(json.dumps(payload).encode())
    await node.push("dev/app", referrer(IMAGE, KEY.bundle(dsseEnvelope=envelope)))

    await wait_for_records(node, 251)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_withdrawal_is_recorded_for_the_digest_of_its_product(node: ScanningNode) -> None:
    inner = index_of(IMAGE)
    outer = index_of(inner)
    await node.push("dev/app", outer, "v1")
    await node.push("dev/app", attestation("affected", 2, subject=outer, product=f"pkg:oci/app@{inner.digest}"))
    await wait_for_records(node, 2)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_withdrawal_for_a_sparse_index_reaches_the_platforms_of_a_later_entry(node: ScanningNode) -> None:
    inner = index_of(IMAGE)
    outer = index_of(inner)
    await push_sparse(node, outer)
    await node.push("dev/app", attestation("affected", 2, subject=outer))
    await wait_for_records(node, 2)

    await node.push("dev/other", inner)
    await wait_for_records(node, 3)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_copies_of_an_index_with_another_media_type_do_not_hide_its_platforms(node: ScanningNode) -> None:
    index = untyped_index_of(IMAGE)
    for number in range(10):
        await node.push(f"stranger/{number}", index._replace(media_type="application/x-other", children=()), "v1")
    await node.push("dev/app", index, "v1")

    await node.push("security/statements", attestation("affected", 2, subject=index))
    await wait_for_records(node, 2)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_copies_with_an_opaque_inner_index_do_not_hide_its_platforms(node: ScanningNode) -> None:
    inner = untyped_index_of(IMAGE)
    outer = index_of(inner)
    opaque = inner._replace(media_type="application/x-other", children=())
    for number in range(10):
        await node.push(f"stranger/{number}", outer._replace(children=(opaque,)))
    await node.push("dev/app", outer, "v1")

    await node.push("security/statements", attestation("affected", 2, subject=outer))
    await wait_for_records(node, 3)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_withdrawal_for_a_deleted_index_covers_its_platforms(node: ScanningNode) -> None:
    index = index_of(IMAGE)
    await node.push("dev/app", index, "v1")
    assert (await node.pull("dev/app", index.digest, "DELETE")).status_code == 202

    await node.push("dev/app", attestation("affected", 2, subject=index))
    await wait_for_records(node, 2)
    assert CVE in await node.refusal("prod/app", "v1")


async def test_nested_indexes_need_one_link_for_each_entry(node: ScanningNode) -> None:
    depth = 6
    index = IMAGE
    for _ in range(depth):
        index = index_of(index)
    await node.push("dev/app", index, "v1")
    await node.push("dev/app", attestation("affected", 2, subject=index))
    await wait_for_records(node, 1 + depth)
    assert CVE in await node.refusal("prod/app", "v1")

    await node.push("dev/copy", index, "v1")  # The planner examines every level again, before the next push.
    await node.push("dev/copy", attestation("affected", 2))
    await wait_for_records(node, 2 + depth)


async def test_opaque_manifest_links_no_image_that_it_mentions(node: ScanningNode) -> None:
    opaque = untyped_index_of(IMAGE)._replace(media_type="application/x-other", children=())
    await node.push("stranger/app", opaque, "v1")
    assert not await node.api.services.read(lambda txn: graph.entries_of(txn, Digest.parse(opaque.digest)))


async def test_sweep_completes_the_links_below_a_deleted_index(node: ScanningNode) -> None:
    inner = index_of(IMAGE)
    outer = index_of(inner)
    await node.push("dev/other", inner)
    assert (await node.pull("dev/other", inner.digest, "DELETE")).status_code == 202
    await push_sparse(node, outer)
    withdrawal = attestation("affected", 2, subject=outer)
    await node.push("dev/app", withdrawal)
    await wait_for_records(node, 3)
    await node.pull("dev/app", withdrawal.digest, "DELETE")

    records = await node.api.services.read(lambda txn: list_resources(txn, WITHDRAWALS_KIND))
    (last_link,) = (record.name for record in records if record.name.startswith(IMAGE.digest))
    await node.api.services.proposer.propose(WriteResources((ResourceWrite(WITHDRAWALS_KIND, last_link, None),)))
    await node.api.apply(source(KEY, repositories="**"))  # This starts a sweep.
    await wait_for_records(node, 3)


async def test_records_of_another_source_do_not_count_toward_the_limits_of_a_verdict(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(graph, "MAX_STEPS", 300)
    await node.api.apply(source(OTHER_KEY, name="other", repositories="dev/**"))
    statements = [{"vulnerability": f"CVE-2031-{number}", "status": "affected"} for number in range(2000)]
    evidence = OTHER_KEY.bundle_attestation(IMAGE.digest, OPENVEX, {"@context": OPENVEX, "statements": statements})
    await node.push("dev/app", referrer(IMAGE, evidence))
    await wait_for_records(node)
    assert not await node.refusal("prod/app", "v1")


def test_record_is_bounded_and_forgets_no_statement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(withdrawals, "MAX_RECORD_BYTES", 1000)
    statements = [VexStatement((f"CVE-{number}",), "affected", time_ms=number % 37) for number in range(100)]
    record = Withdrawals()
    for statement in statements:
        record = record.with_statements([statement])

    assert 0 < len(record.statements) < 20
    assert all(statement in record.statements or statement.time_ms <= record.overflow_ms for statement in statements)
    assert record.with_statements(statements) == record
