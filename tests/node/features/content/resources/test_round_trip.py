"""What a user has applied comes back from `get` and `export`, and can be applied again."""

from __future__ import annotations

from typing import Any

import yaml

from node.features.content.resources.explain import EXAMPLES_FILE
from node.features.loaded import KINDS
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import document
from tests.support.terminal import terminal as terminal


def field_paths(spec: dict[str, Any]) -> set[str]:
    paths = set(spec)
    for name, value in spec.items():
        if isinstance(value, dict):
            paths |= {f"{name}.{path}" for path in field_paths(value)}
    return paths


async def test_every_kind_returns_the_fields_that_have_their_default(team: Team) -> None:
    examples = yaml.load(EXAMPLES_FILE.read_bytes(), yaml.CSafeLoader)
    documents = [{"kind": kind.name, **examples[kind.name]} for kind in KINDS]
    preview = await team.node.admin.apply(*documents, dry_run=True)
    for written, change in zip(documents, preview["changes"], strict=True):
        written["spec"] |= {
            name: value for name, value in change["effective_spec"].items() if value not in ("", [], {})
        }
        if written["kind"] == "ClusterSettings":  # The default is null, which resets the field.
            written["spec"]["scan"]["repositories"] = []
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
