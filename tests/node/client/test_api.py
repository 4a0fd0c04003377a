"""Tests for the CLI's requests, exit codes and reconnection, against a server that replays scripted responses."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from click.testing import CliRunner, Result

from consensus.system import clock
from node.cli.main import cli
from node.client.api import ApiClient, ApiError, RequestFailed
from node.client.options import parse_time
from node.features.content.history.cli import events
from node.features.content.history.events import EventQuery, EventRecord


class ScriptedServer(HTTPServer):
    """A server that sends `responses` in order, closes the connection after each, and records the requests."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.responses: list[str] = []
        self.requests: list[_Handler] = []

    def add(self, body: object, status: int = 200, header: str = "X: 1") -> None:
        text = body if isinstance(body, str) else json.dumps(body)
        self.responses.append(f"HTTP/1.0 {status} Reason\r\n{header}\r\n\r\n{text}")

    def run(self, arguments: str, stdin: str = "") -> Result:
        return CliRunner().invoke(cli, [*arguments.split(), "--server", self.address], stdin, catch_exceptions=False)


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedServer

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append(self)
        self.wfile.write(self.server.responses.pop(0).encode())

    do_POST = do_GET


@pytest.fixture
def server() -> Iterator[ScriptedServer]:
    with ScriptedServer() as scripted:
        thread = threading.Thread(target=scripted.serve_forever, args=(0.005,))
        thread.start()
        yield scripted
        scripted.shutdown()
        thread.join()


def error(message: str) -> object:
    return {"errors": [{"code": "ANY", "message": message}]}


def page(name: str, after: str | None) -> object:
    return {"items": [{"kind": "A", "name": name, "spec": {}, "version": 7, "updated_by": "x"}], "next": after}


def event(cursor: int) -> str:
    record = dict.fromkeys(EventRecord.__struct_fields__, "\u2028") | {"cursor": str(cursor), "index": 1}
    return f"id: {cursor}\ndata: {json.dumps(record, ensure_ascii=False)}\n\n"


def test_export_reads_every_page_linearizably(server: ScriptedServer) -> None:
    server.add(page("a", "A/a"))
    server.add(page("b", None))
    assert server.run("export").stdout == "kind: A\nname: a\nspec: {}\n---\nkind: A\nname: b\nspec: {}\n"
    assert [each.path for each in server.requests] == [
        "/api/v1/resources?limit=1000",
        "/api/v1/resources?after=A%2Fa&limit=1000",
    ]
    assert {each.headers["meridian-consistency"] for each in server.requests} == {"linearizable"}


def test_closed_connection_suggests_tls(server: ScriptedServer) -> None:
    server.responses.append("")
    assert "start its address with https://" in server.run("export").stderr


def test_stale_pages_cause_one_warning(server: ScriptedServer) -> None:
    for name, after in (("a", "A/a"), ("b", None)):
        server.add(page(name, after), header="Meridian-Stale: 17")
    result = server.run("get A --json")
    assert (result.exit_code, len(json.loads(result.stdout))) == (0, 2)
    (warning,) = result.stderr.splitlines()
    assert "changes of the last 17 s may be missing" in warning


@pytest.mark.parametrize(
    ("status", "body", "code", "message"),
    [
        (503, error("no leader"), 3, "no leader"),
        (429, error("too many"), 3, "too many"),
        (403, error("only loopback"), 1, "only loopback"),
        (502, "<html>", 1, "/api/v1/status returned 502"),
        (200, "<html>", 1, "unexpected response"),
    ],
)
def test_status_fails_on_an_error(server: ScriptedServer, status: int, body: object, code: int, message: str) -> None:
    server.add(body, status)
    result = server.run("node", "status")
    assert (result.exit_code, result.stdout) == (code, "")
    assert message in result.stderr


@pytest.mark.parametrize("content", ["", "\n# only a comment\n", "null\n", "[]"])
def test_empty_input_changes_nothing_and_cannot_prune(server: ScriptedServer, content: str) -> None:
    assert server.run("apply -f -", content).exit_code == 0
    refused = server.run("apply -f - --prune", content)
    assert (refused.exit_code, server.requests) == (1, [])
    assert "--prune is refused" in refused.stderr


def test_dry_run_names_changed_secrets_and_prints_notes(server: ScriptedServer) -> None:
    document = {"kind": "A", "name": "a", "spec": {}}
    change = {**document, "action": "updated", "before": document, "after": document, "changed_secrets": ["token"]}
    server.add({"dry_run": True, "changes": [change], "warnings": ["careful"], "notes": ["3 blobs"]})
    result = server.run("apply -f - --dry-run", "{kind: A, name: a, spec: {token: hunter2}}")
    lines = ["A/a updated (dry run)", "secret spec.token changes (its value is not shown)", "note: 3 blobs"]
    assert (result.stdout.splitlines(), result.stderr) == (lines, "warning: careful\n")


@pytest.mark.parametrize(
    "arguments",
    [
        *("team/app", "team/** --at 1h", "a@sha256:1", "team/*:v1", "a:b --keep-new", "a:b --to x --at 1h"),
        *("a:b --at 15", "a:b --at 2030-01-31T12:00:00"),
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


def test_times_and_durations_are_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: 4 * 86_400_000)
    assert [str(parse_time(None, None, text)) for text in ("15m", "3d", "999999d", "2030-01-31t12:00:00z")] == [
        f"{time}:00+00:00" for time in ("1970-01-04 23:45", "1970-01-02 00:00", "1970-01-01 00:00", "2030-01-31 12:00")
    ]


def test_follow_resumes_from_the_last_complete_message(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr("node.features.content.history.cli.events.time.sleep", pauses.append)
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
