"""Tests for the client's requests, warnings and exit codes, against scripted responses."""

from __future__ import annotations

import json

import pytest

from consensus.system import clock
from node.client.options import parse_time
from tests.support.scripted_server import ScriptedServer, error
from tests.support.scripted_server import server as server


def page(name: str, after: str | None) -> object:
    return {"items": [{"kind": "A", "name": name, "spec": {}, "version": 7, "updated_by": "x"}], "next": after}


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
    result = server.run("export A -o json")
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
    result = server.run("admin node-status")
    assert (result.exit_code, result.stdout) == (code, "")
    assert message in result.stderr


def test_times_and_durations_are_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: 4 * 86_400_000)
    assert [str(parse_time(None, None, text)) for text in ("15m", "3d", "999999d", "2030-01-31t12:00:00z")] == [
        f"{time}:00+00:00" for time in ("1970-01-04 23:45", "1970-01-02 00:00", "1970-01-01 00:00", "2030-01-31 12:00")
    ]
