"""The operation that promotes images, and its form in the console."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.images import PromoteImages
from node.features.security.admission.gate import AdmissionGate
from replication.placement import scan, tag_events
from tests.support.access import secured_node
from tests.support.console.client import Browser, Document
from tests.support.gateway.node import descriptor_for_digest, index
from tests.support.management import Json, ManagedNode, document, managed_node, problems


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as running:
        yield running


def pairs(*texts: str) -> list[Json]:
    return [dict(zip(("source", "target"), text.split(), strict=True)) for text in texts]


async def promote(api: ManagedNode, *texts: str, **options: Any) -> httpx.Response:
    return await api.client.post("/promotions", json={"images": pairs(*texts), **options})


async def digest_at(api: ManagedNode, repository: str, reference: str) -> str | None:
    response = await api.node.client.get(f"/v2/{repository}/manifests/{reference}")
    return digest_of(response.content) if response.is_success else None


async def test_index_is_copied_with_children_and_attachments(api: ManagedNode) -> None:
    child = await api.node.push_image("stage/app", "*", "child")
    await api.node.push_manifest("stage/app", "v1", index(child), media_type=IMAGE_INDEX)
    digest, old = digest_of(index(child)), await api.node.push_image("prod/app", "stable", "old")
    sbom = await api.node.push_image("stage/app", "*", "sbom", subject=descriptor_for_digest(child, IMAGE_MANIFEST))
    signature = await api.node.push_image("stage/app", tag := f"{digest.replace(':', '-')}.sig", "signature")
    request = ("stage/app:v1 prod/app", f"stage/app:v1@{digest} prod/app:stable")
    preview = (await promote(api, *request, dry_run=True)).json()
    assert await digest_at(api, "prod/app", "v1") is None
    assert (await promote(api, *request)).json() == preview | {"dry_run": False}
    tags = [{"name": "v1", "previous": None}, {"name": "stable", "previous": old}]
    counts = {"manifests": 4, "attachments": 2, "warnings": []}
    assert preview["images"] == [{"source": "stage/app", "target": "prod/app", "digest": digest, "tags": tags} | counts]
    found = [await digest_at(api, "prod/app", each) for each in ("v1", "stable", child, sbom, tag)]
    assert found == [digest, digest, child, sbom, signature]


async def test_different_signature_tag_in_the_target_is_kept_with_a_warning(api: ManagedNode) -> None:
    tag = f"{(await api.node.push_image('stage/app', 'v1')).replace(':', '-')}.sig"
    unused = await api.node.push_image("stage/app", tag, "stage")
    kept = await api.node.push_image("prod/app", tag, "prod")
    (warning,) = (await promote(api, "stage/app:v1 prod/app")).json()["images"][0]["warnings"]
    assert f"prod/app:{tag} already has other content" in warning
    assert await digest_at(api, "prod/app", tag) == kept
    assert (await api.node.client.head(f"/v2/prod/app/manifests/{unused}")).status_code == 404


PROD = {"repositories": ["prod/**"]}


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("second", "resource", "status", "message"),
    [
        ("stage/b:v1 prod/a", None, 400, "stage/a:v1 and stage/b:v1 would both set prod/a:v1"),
        ("stage/b prod/b", None, 400, "needs a tag or a digest"),
        ("stage/b:v1 prod/", None, 400, "repository"),
        ("stage/b:v2 prod/b", None, 404, "v2 not found"),
        (f"stage/b:v1@sha256:{'0' * 64} prod/b", None, 409, "stage/b:v1 points to"),
        ("stage/b:v1 prod/b:old", ("TagRule", PROD | {"immutable": ["*"]}), 409, "prod/b:old is immutable"),
        ("stage/b:v1 prod/b:x", ("TagRule", PROD | {"allow": ["v*"]}), 409, 'allows only "v*"'),
        ("stage/b:v1 prod/b", ("Quota", {"max_tags": 2}), 409, "needs at least 2 tags more"),
        (
            "stage/b:v1 prod/b",
            ("ResidencyRule", {"repositories": ["stage/b"], "denied_regions": ["us"]}),
            409,
            "out of us",
        ),
    ],
)
async def test_one_problem_refuses_everything_also_in_a_dry_run(
    api: ManagedNode, second: str, resource: tuple[str, Json] | None, status: int, message: str
) -> None:
    for repository, tag in (("stage/a", "v1"), ("stage/b", "v1"), ("prod/b", "old")):
        await api.node.push_image(repository, tag, repository)
    if resource:
        await api.apply(document(resource[0], "prod", resource[1]))
    for dry_run in (True, False):
        (text,) = problems(await promote(api, "stage/a:v1 prod/a", second, dry_run=dry_run), status).values()
        assert message in text
    assert await digest_at(api, "prod/a", "v1") is None


async def test_dry_run_predicts_the_usage_exactly(api: ManagedNode) -> None:
    for name in "ab":
        await api.node.push_image(f"stage/{name}", "v1", name)
    await api.node.push_image("prod/old", "v1", "a")
    await api.apply(document("Quota", "stage", {"max_tags": 9}))
    size_bytes = (await api.items("/quotas"))[0]["size_bytes"]
    request = ("stage/a:v1 prod/a", "stage/b:v1 prod/b", "stage/b:v1 prod/c")
    for limit, status in ((size_bytes - 1, 409), (size_bytes, 200)):
        await api.apply(document("Quota", "prod", {"max_bytes": limit}))
        assert [(await promote(api, *request, dry_run=each)).status_code for each in (True, False)] == [status] * 2


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("kind", "spec", "status"),
    [
        ("ResidencyRule", {"repositories": ["other"], "denied_regions": ["us"]}, 200),
        ("ResidencyRule", {"repositories": ["stage/**"], "denied_regions": ["us"]}, 409),
        ("DurabilityRule", PROD | {"copies": 2, "wait_on_push": True}, 503),
        ("Quota", {"max_tags": 0}, 409),
        ("AdmissionPolicy", {"repositories": ["other"], "expression": "false"}, 200),
        ("AdmissionPolicy", {"repositories": ["stage/**"], "expression": "false"}, 403),
        ("AdmissionPolicy", PROD | {"expression": "false"}, 403),
    ],
)
async def test_rule_that_is_added_after_the_preview_applies(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, kind: str, spec: Json, status: int
) -> None:
    digest, propose = await api.node.push_image("stage/app", "v1"), api.services.proposer.propose

    async def apply_first(command: Command) -> CommandResult:
        if isinstance(command, PromoteImages):
            await api.apply(document(kind, "prod", spec))
        return await propose(command)

    monkeypatch.setattr(api.services.proposer, "propose", apply_first)
    assert (await promote(api, "stage/app:v1 prod/app")).status_code == status
    assert await digest_at(api, "prod/app", "v1") == (digest if status == 200 else None)


async def test_permissions_are_checked_without_revealing_repositories(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        for repository in ("team/app", "secret/app"):
            await node.admin.node.push_image(repository, "v1")
        robot = await node.robot("ci", "writer", "team/**")
        texts = ("secret/app:v1 team/x", "secret/none:v1 team/x", "team/app:v1 secret/app", "team/app:v1 team/x")
        responses = [await node.call(robot, "POST", "/promotions", images=pairs(each)) for each in texts]
        assert [each.status_code for each in responses] == [403, 403, 403, 200]
        assert responses[0].text.replace("secret/app", "secret/none") == responses[1].text


@pytest.mark.e2e
@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("limit", [1, 1000])
async def test_replication_sees_all_images_of_one_promotion(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, is_new: bool, limit: int
) -> None:
    monkeypatch.setattr(scan, "BATCH_SIZE", 2)
    monkeypatch.setattr(tag_events, "BATCH_SIZE", 2)
    for number in range(9):
        await api.node.push_image("stage/app", f"v{number}", str(number))
    before = (read := api.node.state_reader.read_blocking)(lambda txn: txn.applied)
    await api.post("/promotions", images=pairs(*(f"stage/app:v{number} prod/app" for number in range(9))))
    after = read(lambda txn: txn.applied)
    policy = ReplicationPolicy(rules=(ReplicationRule(name="prod", repositories=("prod/**",), regions=("us",)),))
    cursor, blobs = scan.ScanCursor(1, before) if is_new else scan.ScanCursor(1, after, after), set[object]()
    for _ in range(20):
        with api.node.state_reader.snapshot() as txn:
            step = scan.PolicyScan(policy, "us", lambda _: False).advance
            cursor, fetches = step(txn, cursor, new_limit=limit, old_limit=limit)
        assert len(fetches) <= (2 if limit == 1 else 8)
        blobs |= {each.digest for each in fetches}
    assert (len(blobs), cursor) == (10, scan.ScanCursor(1, after))  # The images share their config.
    assert read(lambda txn: tag_events.read_tag_events(txn, after - 1, 0))[0] == after


async def test_only_a_refused_attachment_gets_a_check_of_its_own(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = await api.node.push_image("stage/app", "v1")
    subject = descriptor_for_digest(digest, IMAGE_MANIFEST)
    blocked, *others = [await api.node.push_image("stage/app", "*", seed, subject=subject) for seed in "abcd"]
    await api.apply(document("AdmissionPolicy", "prod", PROD | {"blocked_digests": [blocked]}))
    check = Mock(wraps=AdmissionGate.check)
    monkeypatch.setattr(AdmissionGate, "check", lambda *arguments, **options: check(*arguments, **options))

    (image,) = (await promote(api, "stage/app:v1 prod/app")).json()["images"]
    assert (image["attachments"], len(image["warnings"])) == (len(others), 1)
    assert {str(call.args[2]) for call in check.call_args_list} == {digest, blocked}


async def test_console_asks_only_before_it_moves_a_tag(api: ManagedNode) -> None:
    browser = Browser(api, "http://localhost")
    first = await api.node.push_image("stage/app", "v1", "first")
    response = await browser.submit("/ui/images/stage/app:v1?tab=manage", "Promote", target="prod/app")
    assert response.headers["location"] == "/ui/images/prod/app:v1"
    second = await api.node.push_image("stage/app", "*", "second")
    question = await browser.submit(f"/ui/images/stage/app@{second}?tab=manage", "Promote", target="prod/app:v1")
    assert f"The tag prod/app:v1 moves from {first[:19]} to {second[:19]}." in Document(question).text
    assert await digest_at(api, "prod/app", "v1") == first
    await browser.submit(question, "Promote")
    assert await digest_at(api, "prod/app", "v1") == second
