"""The consequences that dry runs report, compared with what the real change then does."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.model.resource_index import ResourceIndex, StoredResource
from node.features.lifecycle.retention import impact as retention_impact
from node.features.loaded import IMPACT_CHECKS, KINDS
from node.metadata.background_reads import MAX_IDLE_READERS
from node.resources import impact
from node.resources.comparison import Comparison, ImpactCheck
from replication.placement.planner import ClusterMember
from tests.support.access import advance_wall_clock, secured_node
from tests.support.gateway.pulls import pull_of, record_pulls
from tests.support.gateway.quotas import quota
from tests.support.identity.project_resources import in_project, maintainer_of, projects
from tests.support.lifecycle.retention import Repo, policy
from tests.support.management import Json, ManagedNode, document, managed_node
from tests.support.security.advisories import osv_record
from tests.support.security.images import image_of, python_image
from tests.support.security.layers import layer, npm_package
from tests.support.security.node import scanning_node

# These kinds affect only future requests, transfers and events.
WITHOUT_IMPACT = {"DrillSchedule", "RateLimit", "Webhook"}
FUTURE = "2100-01-01T00:00:00Z"
URL = "https://other.example"


def rule(kind: str, **spec: Any) -> Json:
    return document(kind, "rule", {"repositories": ["team/**"], **spec})


def counts(result: Json) -> list[tuple[str, int]]:
    assert result["impact"]["unchecked"] == []
    return [(found["effect"], found["count"]) for found in result["impact"]["consequences"]]


async def preview(api: ManagedNode, *documents: Json, **options: Any) -> list[tuple[str, int]]:
    return counts(await api.apply(*documents, dry_run=True, **options))


async def preview_deletion(api: ManagedNode, path: str) -> list[tuple[str, int]]:
    return counts((await api.client.delete(path, params={"dry_run": "true"})).json())


@pytest.fixture
async def repo(tmp_path: Path) -> AsyncIterator[Repo]:
    async with managed_node(tmp_path, storage={"backup_destinations": [str(tmp_path / "backups")]}) as api:
        repo = Repo(api)
        await repo.images("v1", "v2", "ci-1", "ci-2")
        await Repo(api, "other/app").images("v1")
        yield repo


def test_every_kind_has_a_check_or_cannot_affect_existing_images() -> None:
    checked = {kind for check in IMPACT_CHECKS for kind in check.kinds}
    assert {kind.name for kind in KINDS} - checked == WITHOUT_IMPACT


@pytest.mark.e2e
async def test_each_kind_reports_its_creation_and_deletion(repo: Repo, tmp_path: Path) -> None:
    upstream = {"url": URL, "prefix": "team", "overwrite_tags": True}
    cases = [
        (rule("AdmissionPolicy", expression="false"), [("block", 4)], [("admit", 4)]),
        (rule("AdmissionPolicy", expression="false", mode="warn"), [("warn", 4)], []),
        (rule("AdmissionPolicy", vulnerabilities={}), [("block", 4)], [("admit", 4)]),
        (rule("ResidencyRule", denied_regions=["eu"]), [("block", 4)], [("expose", 4)]),
        (rule("ReplicationRule", regions=["eu"], tags=["v*"]), [("copy", 2)], []),
        (rule("ReplicationRule", regions=["eu"]), [("copy", 4)], []),
        (rule("DurabilityRule", copies=2, wait_on_push=True), [("restrict", 1)], []),
        (rule("TagRule", immutable=["v1"]), [("restrict", 1)], [("admit", 1)]),
        (rule("TagRule", deny=["ci-*"]), [("restrict", 2)], [("admit", 2)]),
        (quota(max_tags=3), [("restrict", 1)], []),
        (quota(max_tags=5), [], []),
        (rule("Mirror", url=URL, tags=["v*"], username="a", password="b"), [("expose", 2)], []),
        (rule("Mirror", url=URL, paused=True), [], []),
        (rule("ExternalScanner", url=URL, registry_url=URL), [("expose", 4)], []),
        (rule("RoleBinding", subjects=["anonymous"], role="reader"), [("expose", 4)], [("block", 4)]),
        (document("Project", "team", {"public": True}), [("expose", 4)], [("block", 4)]),
        (document("Upstream", "hub", upstream), [("remove", 4)], [("block", 4), ("restrict", 4)]),
        (
            document("BackupSchedule", "daily", {"destination": str(tmp_path / "backups"), "passphrase": "secret"}),
            [("copy", 5)],
            [("restrict", 5)],
        ),
        (document("ClusterSettings", "default", {"default_quota": {"max_tags": 2}}), [("restrict", 1)], []),
        (
            document("ClusterSettings", "default", {"default_quota": None, "require_project": True}),
            [("restrict", 2)],
            [],
        ),
    ]
    for resource, created, deleted in cases:
        assert await preview(repo.api, resource) == created, resource
        assert (await repo.api.apply(resource, owner="git"))["impact"] is None
        assert await preview(repo.api, resource) == [], resource
        assert await preview(repo.api, owner="git", prune=True) == deleted, resource
        await repo.api.apply(owner="git", prune=True)


async def test_copies_and_residency_in_several_regions(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.cluster.client.ClusterClient.regions", {"eu", "us", "ap"})
    members = tuple(ClusterMember(region, region, region) for region in ("eu", "us", "ap"))
    monkeypatch.setattr("node.features.placement.copies.impact.members", lambda _: members)
    copies = rule("DurabilityRule", copies=3)
    assert await preview(repo.api, copies) == [("copy", 4)]
    together = (copies, rule("Mirror", url=URL), rule("ResidencyRule", denied_regions=["us"]))
    assert await preview(repo.api, *together) == [("block", 4), ("remove", 4), ("warn", 4)]


async def test_residency_warns_of_visible_shared_layers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.cluster.client.ClusterClient.regions", {"eu", "us"})
    residency = rule("ResidencyRule", denied_regions=["us"])
    async with secured_node(tmp_path) as node:
        await node.admin.apply(*projects("team"))
        for name in ("team/app", "other/app"):
            await Repo(node.admin, name).image("v1", seed="shared")
        assert await preview(node.admin, residency) == [("block", 1), ("warn", 1)]
        everywhere = rule("ResidencyRule", denied_regions=["us"], repositories=["**"])
        assert await preview(node.admin, everywhere) == [("block", 2), ("remove", 2)]

        await Repo(node.admin).image("v2")
        assert await preview(node.admin, residency) == [("block", 2), ("remove", 2), ("warn", 2)]

        await node.admin.apply(document("Role", "operator", {"actions": ["manage", "list"]}))
        operator = await node.user("olga", "operator")
        await node.admin.apply(rule("RoleBinding", subjects=["user:olga"], role="reader"))
        response = await node.call(operator, "POST", "/apply", resources=[residency], dry_run=True)
        assert counts(response.json()) == [("block", 2), ("remove", 2)]


async def test_admission_previews_leave_out_the_advisories(repo: Repo) -> None:
    await Repo(repo.api, "meridian/advisories").image("feed")
    admission = rule("AdmissionPolicy", expression="false", repositories=["**"])
    assert await preview(repo.api, admission) == [("block", 5)]
    assert (await repo.api.post("/admission-preview", spec=admission["spec"]))["checked"] == 5


async def test_new_quota_is_measured_as_the_state_machine_does(repo: Repo) -> None:
    await Repo(repo.api, "team/copy").images("v1")
    await repo.api.apply(quota(max_tags=100), owner="git")
    (status,) = await repo.api.items("/quotas")
    await repo.api.apply(owner="git", prune=True)
    assert await preview(repo.api, quota(max_bytes=status["size_bytes"])) == [("restrict", 2)]
    assert await preview(repo.api, quota(max_bytes=status["size_bytes"] + 1)) == []


@pytest.mark.e2e
async def test_admission_names_the_defaults_that_block_images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    images = {
        "clean": python_image(flask="3.0"),
        "critical": python_image(flask="1.0"),
        "unrated": python_image(django="1.0"),
        "uncovered": image_of(layer(npm_package("left-pad", "1.0.0"))),
    }
    admission = rule("AdmissionPolicy", vulnerabilities={"deny_severity": "critical"})
    exception = rule("VulnerabilityException", vulnerabilities=["PYSEC-1"], owner="a", reason="b", expires=FUTURE)
    async with scanning_node(tmp_path, monkeypatch) as node:
        critical = osv_record("PYSEC-1", "PyPI", "flask", fixed="2.0", severity="critical")
        await node.advise(critical, osv_record("PYSEC-2", "PyPI", "django", fixed="2.0"))
        for tag, image in images.items():
            await node.push("team/app", image, tag)
            await node.report("team/app", tag)

        result = await node.api.apply(admission, dry_run=True)
        effective = result["changes"][0]["effective_spec"]
        assert (effective["mode"], effective["vulnerabilities"]["not_covered"]) == ("enforce", "deny")
        (blocked,) = result["impact"]["consequences"]
        assert blocked["summary"] == "admission would block 2 of 4 tags"
        reasons = {found["examples"][0]: found["reason"] for found in blocked["reasons"]}
        assert "deny_severity" in reasons["team/app:critical"]
        assert "not_covered: deny" in reasons["team/app:uncovered"]
        assert not await node.refusal("team/app", "critical")

        assert await preview(node.api, admission, exception) == [("block", 1)]
        await node.api.apply(admission, exception)
        assert [tag for tag in images if await node.refusal("team/app", tag)] == ["uncovered"]
        assert await preview_deletion(node.api, "/resources/VulnerabilityException/rule") == [("block", 1)]


async def test_image_without_a_tag_counts(repo: Repo) -> None:
    digest = await repo.image()
    assert await preview(repo.api, rule("AdmissionPolicy", blocked_digests=[digest])) == [("block", 1)]


async def test_ending_any_protection_from_retention_removes_images(repo: Repo) -> None:
    assert await preview(repo.api, policy(keep_last=1)) == [("remove", 3)]
    pin = document("Pin", "pin", {"repository": repo.name, "digest": (await repo.tags())["ci-1"], "expires": FUTURE})
    await repo.api.apply(pin, policy("keep", keep_tags=["v1"]), rule("TagRule", immutable=["v2"]), owner="git")
    assert await preview(repo.api, policy(keep_last=1)) == []

    await repo.api.apply(policy(keep_last=1))
    for path in (
        "/pins/pin",
        "/resources/Pin/pin",
        "/resources/RetentionPolicy/keep",
        "/resources/TagRule/rule",
    ):
        assert ("remove", 1) in await preview_deletion(repo.api, path)
    assert ("remove", 3) in await preview(repo.api, policy(keep_last=1), owner="git", prune=True)
    await repo.api.apply(policy(keep_last=1), owner="git", prune=True)
    assert (await repo.run())["tags"] == 3


async def test_recent_pull_keeps_an_image(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    advance_wall_clock(monkeypatch, 3 * 86_400)
    record_pulls(repo.api.node.directory, pull_of(repo.name, (await repo.tags())["v1"]))
    assert await preview(repo.api, policy(keep_pulled_within="1d")) == [("remove", 3)]


async def test_scheduling_a_manual_policy_removes_images(repo: Repo) -> None:
    await repo.api.apply(policy(keep_last=1, interval="0s"))
    assert await preview(repo.api, policy(keep_last=1)) == [("remove", 3)]


async def test_seconds_that_were_meant_as_days(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.delete(await repo.image())
    advance_wall_clock(monkeypatch, 60)
    window = document("ClusterSettings", "default", {"history": {"rollback_window": "30s"}})
    for resource, removed in ((policy(keep_younger_than="30s"), 4), (window, 1)):
        result = await repo.api.apply(resource, dry_run=True)
        assert counts(result) == [("remove", removed)]
        assert "for days, write a value such as 30d" in result["warnings"][-1]
    assert (await repo.api.apply(policy(keep_younger_than="30d")))["warnings"] == []


async def test_accounts_groups_and_roles_change_access(repo: Repo) -> None:
    group = document("Group", "devs", {"members": ["robot:ci"]})
    role = document("Role", "custom", {"actions": ["pull"]})
    await repo.api.apply(document("Robot", "ci"), group, role, binding("devs", "group:devs", "custom", "team/**"))
    for change in (
        document("Robot", "ci", {"disabled": True}),
        document("Robot", "ci", {"allowed_networks": ["10.0.0.0/8"]}),
        document("Group", "devs", {"members": []}),
        document("Role", "custom", {"actions": ["list"]}),
    ):
        assert await preview(repo.api, change) == [("block", 4)], change

    deny = rule("RoleBinding", subjects=["authenticated"], role="reader", effect="deny")
    assert "group:devs loses pull" in json.dumps(await repo.api.apply(deny, dry_run=True))


async def test_changed_ci_identity_is_not_called_harmless(repo: Repo) -> None:
    def identity(subject: str) -> Json:
        return document("WorkloadIdentity", "ci", {"issuer": URL, "audience": "registry", "claims": {"sub": [subject]}})

    await repo.api.apply(identity("main"))
    (reason,) = (await repo.api.apply(identity("other"), dry_run=True))["impact"]["unchecked"]
    assert "other logins" in reason


async def test_deleted_feed_is_not_called_harmless(repo: Repo) -> None:
    await repo.api.apply(document("AdvisorySource", "osv", {"url": URL}), rule("AdmissionPolicy", vulnerabilities={}))
    response = await repo.api.client.delete("/resources/AdvisorySource/osv", params={"dry_run": "true"})
    (reason,) = response.json()["impact"]["unchecked"]
    assert "admission may block" in reason


async def test_exemption_from_admission_counts_as_access(repo: Repo) -> None:
    plain = document("Role", "custom", {"actions": ["pull"]})
    exempt = document("Role", "custom", {"actions": ["pull", "pull-unverified"]})
    await repo.api.apply(plain, binding("devs", "group:devs", "custom", "team/**"))
    assert await preview(repo.api, exempt) == [("expose", 4)]
    await repo.api.apply(exempt)
    assert await preview(repo.api, plain) == [("block", 4)]


async def test_cached_images_can_lose_the_names_of_their_upstream(repo: Repo) -> None:
    spec: Json = {"url": URL, "prefix": "team", "default": True, "hosts": ["alias.example"]}
    await repo.api.apply(document("Upstream", "hub", spec))
    assert await preview(repo.api, document("Upstream", "hub", spec | {"default": False})) == [("block", 4)]
    assert await preview(repo.api, document("Upstream", "hub", spec | {"hosts": []})) == [("block", 4)]
    assert await preview(repo.api, document("Upstream", "hub", spec | {"tag_ttl": "1s"})) == []


async def test_effective_spec_has_no_secrets(repo: Repo) -> None:
    result = await repo.api.apply(rule("Mirror", url=URL, username="a", password="hunter2"), dry_run=True)
    assert result["changes"][0]["effective_spec"]["paused"] is False
    assert "hunter2" not in json.dumps(result)


async def test_partial_count_says_so(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Comparison, "is_overdue", lambda comparison: any(comparison.consequences()))
    found = (await repo.api.apply(rule("AdmissionPolicy", expression="false"), dry_run=True))["impact"]
    (blocked,) = found["consequences"]
    assert (blocked["summary"], blocked["complete"]) == ("admission would block at least 1 of 4 tags", False)


async def test_missing_result_needs_confirmation(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, reason in (
        (retention_impact, "MAX_ITEMS", "too large"),
        (retention_impact, "Timeline", "failed"),
        (impact, "WORK_SECONDS", "ran out of time"),
        (impact, "open_reader", "nothing was checked"),
        (impact, "MAX_OPEN_PER_SHARE", "busy"),
    ):
        monkeypatch.setattr(module, name, 0)
        found = (await repo.api.apply(policy(keep_last=1), dry_run=True))["impact"]
        assert (found["consequences"], found["needs_confirmation"]) == ([], True)
        assert reason in found["unchecked"][0]


async def test_endless_query_is_interrupted_and_delays_no_change(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    started = threading.Event()
    applied = threading.Event()

    def endless(comparison: Comparison) -> None:
        started.set()
        comparison.after.query("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n")

    monkeypatch.setattr(repo.api.services.resources.impact, "_checks", [ImpactCheck("x", ["Quota"], endless)])
    monkeypatch.setattr(Comparison, "is_overdue", lambda _: applied.is_set())
    dry_run = asyncio.create_task(repo.api.apply(quota(max_tags=100), dry_run=True))
    try:
        assert await asyncio.to_thread(started.wait, 30)
        await repo.api.apply(quota(max_tags=100), owner="git")
    finally:
        applied.set()
    assert "ran out of time" in (await dry_run)["impact"]["unchecked"][0]


async def test_maintainer_learns_nothing_about_other_projects(tmp_path: Path) -> None:
    changes = [
        in_project("team", "Robot", "ci", disabled=True),
        in_project("team", "AdmissionPolicy", vulnerabilities={}),
        in_project("team", "RoleBinding", subjects=["robot:other/ci"], role="reader"),
    ]
    async with secured_node(tmp_path) as node:
        await node.admin.apply(*projects("team", "other"), in_project("team", "Robot", "ci"))
        lead = await maintainer_of(node, "team")
        await node.admin.node.push_image("team/app", "v1")
        alone = (await node.call(lead, "POST", "/apply", resources=changes, dry_run=True)).json()
        assert counts(alone) == [("block", 1), ("expose", 1)]

        await node.admin.node.push_image("other/app", "v1")
        grant = in_project("other", "RoleBinding", subjects=["robot:team/ci", "user:lead"], role="reader")
        await node.admin.apply(grant, in_project("other", "Robot", "ci", disabled=True))
        assert (await node.call(lead, "POST", "/apply", resources=changes, dry_run=True)).json() == alone
        assert "other/app" in json.dumps(await node.admin.apply(*changes, dry_run=True))


async def test_image_with_a_subject_counts(repo: Repo) -> None:
    digest = await repo.image(subject="sha256:" + "a" * 64)
    assert await preview(repo.api, rule("AdmissionPolicy", blocked_digests=[digest])) == [("block", 1)]


async def test_admitted_platform_of_a_blocked_index_counts(repo: Repo) -> None:
    first, second = await repo.images("", "")
    await repo.index("multi", first, second)
    blocks_both = rule("AdmissionPolicy", blocked_digests=[first, second])
    assert await preview(repo.api, blocks_both) == [("block", 1)]

    await repo.api.apply(rule("AdmissionPolicy", blocked_digests=[first]))
    await repo.pull(second)
    assert await preview(repo.api, blocks_both) == [("block", 1)]


async def test_shorter_rollback_window_erases_deleted_tags(repo: Repo) -> None:
    await repo.delete("v1")
    shorter = document("ClusterSettings", "default", {"history": {"rollback_window": "0s"}})
    assert await preview(repo.api, shorter) == [("remove", 1)]


async def test_more_allowed_networks_expose_images(repo: Repo) -> None:
    reader = rule("RoleBinding", subjects=["robot:ci"], role="reader")
    await repo.api.apply(document("Robot", "ci", {"allowed_networks": ["10.0.0.0/8"]}), reader)
    assert await preview(repo.api, document("Robot", "ci", {})) == [("expose", 4)]
    narrower = document("Robot", "ci", {"allowed_networks": ["10.1.0.0/16"]})
    assert await preview(repo.api, narrower) == [("block", 4)]


async def test_preview_of_a_feed_decodes_no_policy_again(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    await repo.api.apply(rule("AdmissionPolicy", mode="warn", vulnerabilities={}))
    source = document("AdvisorySource", "osv", {"url": URL})
    for _ in range(MAX_IDLE_READERS):
        await preview(repo.api, source)

    decoded = []
    updated = ResourceIndex.updated

    def count_decoded(index: ResourceIndex[Any], written: list[StoredResource], deleted: Any = ()) -> Any:
        decoded.extend(stored.kind for stored in written)
        return updated(index, written, deleted)

    monkeypatch.setattr(ResourceIndex, "updated", count_decoded)
    assert await preview(repo.api, source) == []
    assert "AdmissionPolicy" not in decoded
