"""Tests of `tag rollback` and `events --follow`, against scripted responses."""

from __future__ import annotations

import json
from contextlib import closing
from types import SimpleNamespace

import pytest

from node.client.api import ApiClient, ApiError, RequestFailed
from node.features.content.history.cli import events
from node.features.content.history.events import EventQuery, EventRecord
from tests.support.scripted_server import ScriptedServer, error
from tests.support.scripted_server import server as server


def event(cursor: int) -> str:
    record = dict.fromkeys(EventRecord.__struct_fields__, "\u2028") | {"cursor": str(cursor), "index": 1, "changes": []}
    return f"id: {cursor}\ndata: {json.dumps(record, ensure_ascii=False)}\n\n"


@pytest.mark.parametrize(
    "arguments",
    [
        *("team/app", "team/** --at 1h", "a@sha256:1", "team/*:v1", "a:b --keep-new", "a:b --to x --at 1h"),
        *("a:b --at 15", "a:b --at 2030-01-31T12:00:00", "a:b --to x --by robot:ci"),
    ],
)
def test_rollback_rejects_wrong_usage(server: ScriptedServer, arguments: str) -> None:
    assert (server.run(f"tag rollback {arguments}").exit_code, server.requests) == (2, [])


def test_rollback_commits_the_plan_of_its_dry_run(server: ScriptedServer) -> None:
    change = {"repository": "a", "tag": "b", "current": "x", "target": None, "restored_manifests": 0, "problem": ""}
    server.add({"dry_run": True, "changes": [change], "plan": "checksum"})
    server.add(error("the tags have changed"), 409)
    assert server.run("tag rollback a:* --at 15m").exit_code == 1
    preview, commit = (json.loads(each.body) for each in server.requests)
    assert (preview.pop("dry_run"), commit.pop("plan")) == (True, "checksum")
    assert preview == commit


def test_rollback_by_a_login_name_reports_the_tags_that_it_leaves_alone(server: ScriptedServer) -> None:
    skipped = {"repository": "a", "tag": "b", "current": None, "actor": "user:alice"}
    server.add({"dry_run": True, "changes": [], "plan": "checksum", "skipped": [skipped]})
    result = server.run("tag rollback a:* --by robot+ci")
    assert json.loads(server.requests[0].body)["by"] == "robot:ci"
    assert "a:b is left alone, because user:alice has deleted it since" in result.output


def test_follow_resumes_from_the_last_complete_message(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(events, "time", SimpleNamespace(sleep=pauses.append))
    server.add(event(1) + "id: 5\n\n")
    server.add(error("no leader"), 503)
    server.add(error("too many"), 429)
    server.add(event(6) + event(7)[:-1], header="Content-Length: 100000")
    server.add(event(7))
    server.add(error("trimmed"), 410)
    cursors: list[str] = []
    with closing(ApiClient(server.address)) as client, pytest.raises(ApiError, match="trimmed"):
        cursors.extend(each.cursor for each in events.follow_events(client, EventQuery(after="latest")) if each)
    assert cursors == ["1", "6", "7"]
    assert [each.path.partition("after=")[2] for each in server.requests] == ["latest", "5", "5", "5", "6", "7"]
    assert pauses == [0.1, 0.2, 0.4, 0.1, 0.1]


def test_follow_fails_if_the_server_has_never_responded() -> None:
    with closing(ApiClient("127.0.0.1:9")) as client, pytest.raises(RequestFailed):
        next(events.follow_events(client, EventQuery()))


def test_rollback_takes_a_short_digest_and_prints_the_warning_of_its_dry_run(server: ScriptedServer) -> None:
    digest = "sha256:" + "a" * 64
    change = {"repository": "a", "tag": "b", "current": "x", "target": digest, "restored_manifests": 0, "problem": ""}
    server.add({"digests": [digest], "items": [], "is_truncated": False})
    server.add({"dry_run": True, "changes": [change | {"warning": "pulls will be refused"}], "plan": "checksum"})
    result = server.run(f"tag rollback a:b --to {digest[:19]} --dry-run")
    assert json.loads(server.requests[1].body)["to"] == digest
    assert "pulls will be refused" in result.stderr
