"""Tests of `image promote`, against scripted responses."""

from __future__ import annotations

import json

from tests.support.scripted_server import ScriptedServer
from tests.support.scripted_server import server as server


def test_a_short_digest_is_completed_and_an_error_names_the_argument(server: ScriptedServer) -> None:
    digest = "sha256:" + "a" * 64
    server.add({"digests": [digest], "items": [], "is_truncated": False})
    server.add({"errors": [{"code": "INVALID", "message": "invalid name", "field": "images[0].target"}]}, 400)
    result = server.run(f"image promote team/app@{digest[:19]} --to Prod")
    assert json.loads(server.requests[1].body)["images"][0]["source"] == f"team/app@{digest}"
    assert (result.exit_code, result.stderr.endswith(": TARGET: invalid name\n")) == (1, True)
