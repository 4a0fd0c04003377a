"""A project's policies, signers and exceptions have no effect on cluster-wide policies or on other projects."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.images import PromoteImages
from node.features.security.admission import gate
from node.features.security.admission.expression import compile_expression
from node.features.security.scanning import planner
from tests.support.access import secured_node
from tests.support.identity.project_resources import in_project, maintainer_of, projects
from tests.support.management import Json, document, problems
from tests.support.security.advisories import osv_record
from tests.support.security.images import python_image, referrer
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.security.signing import SigningKey
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

KEY, OTHER_KEY = SigningKey(), SigningKey()
IMAGE = python_image(flask="1.0")
SIGNATURE = referrer(IMAGE, KEY.bundle_signature(IMAGE.digest))


def signed_by(key: SigningKey) -> Json:
    return {"require_signature": {"public_keys": [key.public_pem]}}


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.api.apply(*projects("team", "other"))
        for repository in ("team/app", "other/app"):
            await node.push(repository, IMAGE, "v1")
            await node.push(repository, SIGNATURE)
        yield node


async def test_exception_counts_only_if_the_cluster_wide_policy_allows_it(node: ScanningNode) -> None:
    await node.advise(osv_record("PYSEC-1", "PyPI", "flask", severity="critical"))
    exception: Json = {
        "vulnerabilities": ["PYSEC-1"],
        "owner": "lead",
        "reason": "unused",
        "expires": "2999-01-01T00:00:00Z",
    }
    own_policy = in_project("team", "AdmissionPolicy", vulnerabilities={})
    await node.api.apply(own_policy, in_project("team", "VulnerabilityException", **exception))
    assert not await node.refusal("team/app", "v1")

    rules: list[Json] = [{"vulnerabilities": {}}, {"expression": "size(scan.findings) == 0"}]
    for rule in rules:
        spec = {"repositories": ["**"], **rule}
        await node.api.apply(document("AdmissionPolicy", "all", spec))
        refusal = await node.refusal("team/app", "v1")
        assert "AdmissionPolicy all" in refusal
        assert "team/own" not in refusal

        await node.api.apply(document("AdmissionPolicy", "all", spec | {"allow_project_exceptions": True}))
        assert not await node.refusal("team/app", "v1")
        assert "AdmissionPolicy all" in await node.refusal("other/app", "v1")


async def test_signers_count_only_for_the_policies_of_their_project(node: ScanningNode) -> None:
    other_policy = in_project("other", "AdmissionPolicy", **signed_by(OTHER_KEY))
    await node.api.apply(in_project("team", "AdmissionPolicy", **signed_by(KEY)), other_policy)
    assert not await node.refusal("team/app", "v1")
    assert "no valid signature" in await node.refusal("other/app", "v1")
    assert (await node.api.get("/admissions/team/app", reference="v1"))["verified"]
    assert not (await node.api.get("/admissions/other/app", reference="v1"))["verified"]

    await node.api.apply(document("AdmissionPolicy", "all", {"repositories": ["**"], **signed_by(OTHER_KEY)}))
    assert "AdmissionPolicy all" in await node.refusal("team/app", "v1")


async def test_change_causes_work_only_in_its_project(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.api.apply(document("AdmissionPolicy", "all", {"repositories": ["other/**"], **signed_by(KEY)}))
    assert not await node.refusal("other/app", "v1")
    sweep_version = await node.api.services.read(planner._sweep_version)

    def verifications(repository: str) -> Any:
        return node.api.items("/events", types="signature.*", repositories=repository)

    await until(lambda: verifications("other/app"))  # The result is recorded in the background.
    before = await verifications("other/app")
    await node.api.apply(in_project("team", "AdmissionPolicy", **signed_by(OTHER_KEY)))

    async def is_swept() -> bool:
        return any(event["type"] == "signature.rejected" for event in await verifications("team/app"))

    await until(is_swept)
    assert await node.api.services.read(planner._sweep_version) == sweep_version
    assert not await node.refusal("other/app", "v1")
    assert await verifications("other/app") == before


async def test_change_keeps_the_cached_verdicts_of_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with secured_node(tmp_path) as secured:
        node = ScanningNode(secured.admin)
        await node.push("other/app", IMAGE, "v1")
        await node.api.apply(*projects("team", "other"), in_project("other", "AdmissionPolicy", **signed_by(KEY)))
        assert await node.refusal("other/app", "v1")
        monkeypatch.setattr(gate, "decide", None)
        await node.api.apply(in_project("team", "AdmissionPolicy", **signed_by(KEY)))
        assert await node.refusal("other/app", "v1")


async def test_promotion_uses_the_targets_signers_and_ignores_other_projects(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.api.apply(*projects("busy"), in_project("team", "AdmissionPolicy", **signed_by(KEY)))
    proposer_type = type(node.api.services.proposer)
    propose = proposer_type.propose
    changes: list[Command] = []

    async def change_first(self: Any, command: Command, *arguments: Any, **options: Any) -> CommandResult:
        if isinstance(command, PromoteImages):
            changes.append(command)
            policy = in_project("busy", "AdmissionPolicy", vulnerabilities={}, message=str(len(changes)))
            await node.api.apply(
                policy, in_project("busy", "DurabilityRule", copies=2, wait_on_push=True, deadline=f"{len(changes)}s")
            )
        return await propose(self, command, *arguments, **options)

    monkeypatch.setattr(proposer_type, "propose", change_first)
    await node.api.post("/promotions", images=[{"source": "other/app:v1", "target": "team/prod:v1"}])
    assert not await node.refusal("team/prod", "v1")


async def test_maintainer_previews_only_the_project_and_has_no_expressions(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        for repository in ("team/app", "other/app"):
            await ScanningNode(node.admin).push(repository, IMAGE, "v1")
        blocking: Json = {"blocked_digests": [IMAGE.digest]}
        policies = [in_project(project, "AdmissionPolicy", **blocking) for project in ("team", "other")]
        await node.admin.apply(*projects("team", "other"), *policies)
        lead = await maintainer_of(node, "team")
        await node.admin.apply(in_project("other", "RoleBinding", subjects=["user:lead"], role="reader"))

        allowed: list[tuple[str, Json]] = [
            ("GET", {}),
            ("GET", {"project": "team", "name": "own"}),
            ("POST", {"project": "team", "spec": blocking}),
        ]
        for method, fields in allowed:
            preview = (await node.call(lead, method, "/admission-preview", **fields)).json()
            assert [image["repository"] for image in preview["items"]] == ["team/app"]

        everywhere = blocking | {"repositories": ["**"]}
        assert problems(await node.call(lead, "GET", "/admission-preview", project="other"), 403)
        assert problems(await node.call(lead, "POST", "/admission-preview", spec=everywhere), 403)
        assert problems(await node.call(lead, "POST", "/admission-preview", project="team", spec=everywhere))

        draft = await node.call(lead, "POST", "/admission-preview", project="team", spec={"expression": "true"})
        applied = await node.call(
            lead, "POST", "/apply", resources=[in_project("team", "AdmissionPolicy", expression="true")]
        )
        assert "cannot have an expression" in problems(draft)["spec"]
        assert "cannot have an expression" in problems(applied)["resources[0].spec.expression"]

        # The compiler's time and memory double with each further `map`, so only an administrator may reach it.
        costly: Json = {"expression": "[1]" + ".map(x, {x: x})" * 10 + " == 1", "repositories": ["team/**"]}
        compilations = compile_expression.cache_info()
        await node.call(lead, "POST", "/admission-preview", project="team", spec=costly)
        for project in ("team", "other", ""):
            resource = in_project(project, "AdmissionPolicy", **costly)
            assert (await node.call(lead, "POST", "/apply", resources=[resource])).is_client_error
        assert compile_expression.cache_info() == compilations


async def test_project_evicts_only_its_own_verdicts(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    decided = []
    decide = gate.decide
    monkeypatch.setattr(gate, "MAX_CACHED", 4)
    monkeypatch.setattr(gate, "decide", lambda *arguments: decided.append(arguments[1].value) or decide(*arguments))
    blocked = {"repositories": ["**"], "blocked_digests": [f"sha256:{'0' * 64}"]}
    await node.api.apply(document("AdmissionPolicy", "all", blocked))
    crowd = [f"team/app-{number}" for number in range(8)]
    await node.push("other/plain", python_image(six="1.0"), "v1")
    for repository in crowd:
        await node.push(repository, IMAGE, "v1")

    for repository in ("other/plain", *crowd, "other/plain"):
        assert not await node.refusal(repository, "v1")
    assert decided == ["other/plain", *crowd]
