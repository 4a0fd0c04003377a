"""Tests of `apply`, against scripted responses."""

from __future__ import annotations

import pytest

from tests.support.scripted_server import ScriptedServer
from tests.support.scripted_server import server as server


@pytest.mark.parametrize("content", ["", "\n# only a comment\n", "null\n", "[]"])
def test_empty_input_changes_nothing_and_cannot_prune(server: ScriptedServer, content: str) -> None:
    assert server.run("apply -f -", content).exit_code == 0
    refused = server.run("apply -f - --owner git --prune", content)
    assert (refused.exit_code, server.requests) == (1, [])
    assert "--prune is refused" in refused.stderr


def test_dry_run_names_changed_secrets_and_prints_notes(server: ScriptedServer) -> None:
    document = {"kind": "A", "name": "a", "spec": {}}
    change = {**document, "action": "updated", "before": document, "after": document, "changed_secrets": ["token"]}
    server.add({"dry_run": True, "changes": [change], "warnings": ["careful"], "notes": ["3 blobs"]})
    result = server.run("apply -f - --dry-run", "{kind: A, name: a, spec: {token: hunter2}}")
    lines = ["A/a updated (dry run)", "secret spec.token changes (its value is not shown)", "note: 3 blobs"]
    assert (result.stdout.splitlines(), result.stderr) == (lines, "warning: careful\n")
