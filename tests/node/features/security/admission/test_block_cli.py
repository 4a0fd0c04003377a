"""The question of `image block`, against scripted responses."""

from __future__ import annotations

import json

import pytest

from node.features.security.admission.blocks import cli
from tests.support.scripted_server import ScriptedServer
from tests.support.scripted_server import server as server

BAD = "sha256:" + "b" * 64
TAG = {"repository": "app", "tag": "v1", "current": BAD, "target": "sha256:" + "a" * 64, "problem": ""}
SCOPE = {"digest": BAD, "repository": "app", "repositories": ["app"], "left_out": []}
RESULT = SCOPE | {"roll_back": True, "tags": [TAG], "has_more_tags": False}


@pytest.mark.parametrize(("answer", "exit_code", "references"), [("n", 1, ["v1"]), ("y", 0, ["v1", BAD])])
def test_only_the_image_of_the_confirmed_preview_is_blocked(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch, answer: str, exit_code: int, references: list[str]
) -> None:
    monkeypatch.setattr(cli, "can_ask", lambda: True)
    server.add(RESULT | {"dry_run": True})
    server.add(RESULT | {"dry_run": False})
    result = server.run("image block app:v1 --reason broken --roll-back", f"{answer}\n")

    assert "The tag app:v1 moves back" in result.output.partition("Block the image?")[0]
    assert result.exit_code == exit_code
    assert [json.loads(request.body)["reference"] for request in server.requests] == references
