"""A resource that a user has applied comes back from `get` and `export`, and can be applied again."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest
import yaml

from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.version import MAX_CLUSTER_VERSION
from node.features.content.resources.explain import EXAMPLES_FILE
from node.features.loaded import KINDS
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import document
from tests.support.terminal import terminal as terminal

EVERYDAY_RESOURCES = """\
kind: ReplicationRule
project: payments
name: releases
spec: {tags: ["v[0-9]*"], regions: [ap], deadline: 5m}
---
kind: DurabilityRule
project: payments
name: two-regions
spec: {copies: 2, wait_on_push: true}
---
kind: ResidencyRule
name: not-us
spec: {repositories: ["payments/**"], denied_regions: [us]}
---
kind: TagRule
project: payments
name: releases
spec: {immutable: ["v*"], deny: [latest]}
---
kind: Quota
name: payments
spec: {max_bytes: 10GiB}
---
kind: RetentionPolicy
project: payments
name: ci-builds
spec: {tags: ["ci-*"], keep_last: 10, keep_younger_than: 30d}
---
kind: ClusterSettings
name: default
spec: {default_copies: 2, history: {rollback_window: 14d}}
"""


def field_paths(spec: dict[str, Any]) -> set[str]:
    paths = set(spec)
    for name, value in spec.items():
        if isinstance(value, dict):
            paths |= {f"{name}.{path}" for path in field_paths(value)}
    return paths


async def test_every_kind_returns_the_fields_that_have_their_default(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The node does not allow the bucket of the example.
    monkeypatch.setattr("node.features.operations.backup.review._find_writers", AsyncMock(return_value={}))
    await team.node.services.proposer.propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))
    examples = yaml.load(EXAMPLES_FILE.read_bytes(), yaml.CSafeLoader)
    documents = [{"kind": kind.name, **examples[kind.name]} for kind in KINDS]
    preview = await team.node.admin.apply(*documents, dry_run=True)
    for written, change in zip(documents, preview["changes"], strict=True):
        written["spec"] |= {
            name: value for name, value in change["effective_spec"].items() if value not in ("", [], {})
        }
        if written["kind"] == "ClusterSettings":  # The default is null, which resets the field.
            written["spec"]["scan"]["repositories"] = []
            written["spec"]["access"]["local_password_networks"] = ["0.0.0.0/0", "::/0"]
            written["spec"]["access"]["max_key_lifetime"] = "90d"
    await team.node.admin.apply(*documents)

    exported = await team.run("root", "export")
    specs = {(found["kind"], found["name"]): found["spec"] for found in yaml.load_all(exported, yaml.CSafeLoader)}
    for kind, written in zip(KINDS, documents, strict=True):
        assert field_paths(specs[kind.name, written["name"]]) == field_paths(written["spec"]) - set(kind.secret_fields)

    applied = await team.run("root", "apply -f -", exported)
    assert applied.count(" unchanged\n") == len(specs)


async def test_nested_fields_that_were_omitted_are_not_added(team: Team) -> None:
    spec = {"repositories": ["pay/**"], "mode": "enforce", "vulnerabilities": {"deny_severity": "critical"}}
    await team.node.admin.apply(document("AdmissionPolicy", "strict", spec))
    assert (await team.json("root", "get AdmissionPolicy strict"))["spec"] == spec
    assert "deny_severity: critical" in " ".join((await team.run("carol", "project show pay")).split())


async def test_everyday_resources_come_back_as_written(team: Team) -> None:
    assert "`meridian project create payments`" in await team.run("root", "apply -f -", EVERYDAY_RESOURCES, code=1)
    await team.run("root", "project create payments")
    await team.run("root", "apply -f -", EVERYDAY_RESOURCES)

    await team.terminal.log_in(team.users["root"])
    exported = list(yaml.safe_load_all(await team.run("root", "export")))
    for written in yaml.safe_load_all(EVERYDAY_RESOURCES):
        name = written["name"]
        if "project" in written:
            name = f"payments/{name}"
            written["spec"]["repositories"] = ["payments/**"]
        assert written in exported

        shown = await team.terminal.json(f"get {written['kind']} {name}")
        assert shown["spec"] == written["spec"]
