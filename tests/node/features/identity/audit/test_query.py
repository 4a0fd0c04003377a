"""Queries that merge the events with the audit files of several members."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from consensus.model import globs
from consensus.system import clock
from node.access import Action, Caller
from node.cluster.calls import PeerCall
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.config.schema import Config, NodeConfig
from node.features.identity.audit import event_times, files, query
from node.features.identity.audit.query import AuditPage, AuditQuery, list_audit_records
from node.features.loaded import PEER_CALLS
from node.telemetry.audit import AuditType, audit_files
from node.telemetry.logs import timestamp
from replication.peers.client import MAX_RESPONSE_BYTES
from replication.peers.directory import PeerError
from replication.peers.messages import PeerRequest, PeerResponse
from tests.support.access import advance_wall_clock, secured_node
from tests.support.gateway.audit import record, run_audit
from tests.support.management import ManagedNode, document, managed_node, problems

PULL, LOGIN, DENIAL = AuditType.MANIFEST_PULLED, AuditType.LOGIN_SUCCEEDED, AuditType.REQUEST_DENIED


class Pair:
    """The node `eu-1`, and a member `us-1` that has its own audit files and shares the state."""

    def __init__(self, api: ManagedNode, directory: Path) -> None:
        self.api, self.is_down = api, False
        self.eu = api.services.config
        self.us = Config(node=NodeConfig(name="us-1", region="us", data_dir=str(directory)))
        (directory / "state").symlink_to(self.eu.data / "state")
        self._remote = ThisMember("us-1", "us", state=directory / "state", blobs=api.node.blobs, replicator=None)
        api.services.cluster._members, api.services.cluster._peers = ("us-1",), self

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        if self.is_down:
            raise PeerError("connection refused")
        assert request.body
        call: PeerCall[Any, Any, Any] = next(call for call in PEER_CALLS if call.path == request.target)
        body = msgspec.json.decode(request.body, type=call.request_type)
        reply = msgspec.json.encode(await call.handler(ClusterClient(self._remote, (), None), body))
        assert len(reply) <= MAX_RESPONSE_BYTES
        return PeerResponse(200, [], reply)

    async def find(self, **parameters: Any) -> list[str]:
        found = await self.api.items("/audit/records", **parameters)
        return [f"{each['type']} {'log' if 'hash' in each else each['region']}" for each in found]

    async def pages(self, caller: Caller, **fields: Any) -> list[AuditPage]:
        services, pages = replace(self.api.services, caller=caller), list[AuditPage]()
        while (after := pages[-1].next if pages else "") is not None:
            pages.append(await list_audit_records.handler(services, AuditQuery(after=after, **fields)))
        return pages


class TeamAuditor(Caller):
    """A caller that may audit only `team/**`."""

    def allows(self, action: Action, repositories: str = "**") -> bool:
        return action is Action.AUDIT and globs.literal_prefix(repositories).startswith("team/")


@pytest.fixture
async def pair(data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    times = iter(range(clock.wall_ms() - 30_000, 2**62))
    monkeypatch.setattr(clock, "wall_ms", lambda: next(times))  # No two records have the same time.
    (tmp_path / "us").mkdir()
    async with managed_node(data_dir) as api:
        pair = Pair(api, tmp_path / "us")
        record(pair.us, (LOGIN, "user:alice", ""))
        await api.node.push_image("team/app", "v1")
        record(pair.eu, (PULL, "user:alice", "team/app"), (DENIAL, "anonymous", "secret/app"))
        await api.change_settings(history={})
        record(pair.us, (PULL, "user:bob", "secret/app"), (PULL, "user:bob", "team/app"))
        yield pair


ALL = [
    "login.succeeded us",
    "manifest.pushed log",
    "tag.set log",
    "manifest.pulled eu",
    "request.denied eu",
    "resource.applied log",
    "manifest.pulled us",
    "manifest.pulled us",
]


@pytest.mark.parametrize("scanned", [1, 10**6])
async def test_records_of_all_sources_are_merged_and_filtered(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, scanned: int
) -> None:
    monkeypatch.setattr(files, "MAX_SCANNED_BYTES", scanned)
    monkeypatch.setattr(query, "MAX_SCANNED_EVENTS", scanned)
    monkeypatch.setattr(event_times, "BLOCK_EVENTS", scanned)
    for limit in (1, 3, 100):
        assert await pair.find(limit=limit) == ALL
    assert await pair.find(principal="user:alice") == [ALL[0], ALL[3]]
    assert await pair.find(repositories="team/*") == [*ALL[1:4], ALL[7]]
    assert await pair.find(repositories="**", types="*.pu??ed") == [ALL[1], ALL[3], *ALL[6:]]
    times = [each["time"] for each in await pair.api.items("/audit/records")]
    assert await pair.find(since=times[3], until=times[6]) == ALL[3:7]
    assert await pair.find(since="0001-01-01T00:00:00+23:00", until="9999-12-31T23:59:59-23:00") == ALL
    assert await pair.find(until="2000-01-01T00:00:00Z") == await pair.find(since="2999-01-01T00:00:00Z") == []


async def test_first_page_of_a_recent_period_has_its_records_however_long_the_history(pair: Pair, monkeypatch) -> None:
    monkeypatch.setattr(query, "MAX_SCANNED_EVENTS", 6)
    monkeypatch.setattr(event_times, "BLOCK_EVENTS", 3)
    for number in range(12):
        await pair.api.node.push_image("team/app", f"old-{number}", seed=str(number))
    since = timestamp(clock.wall_ms())
    await pair.api.node.push_image("team/app", "new", seed="new")

    read_blocks = Mock(wraps=event_times.latest_time_ms)
    monkeypatch.setattr(event_times, "latest_time_ms", read_blocks)
    for expects_reads in (True, False):
        read_blocks.reset_mock()
        page = await pair.api.get("/audit/records", since=since)
        assert [found["tag"] for found in page["items"] if found["type"] == "tag.set"] == ["new"]
        assert read_blocks.called == expects_reads


def test_events_are_not_skipped_because_later_ones_have_a_slow_clock(monkeypatch) -> None:
    times = [10, 20, 500, 30, 30, 30, 30, 30, 600]
    monkeypatch.setattr(event_times, "BLOCK_EVENTS", 2)
    monkeypatch.setattr(event_times, "cursor_range", lambda _: (0, len(times)))
    monkeypatch.setattr(event_times, "latest_time_ms", lambda _, after, last: max(times[after:last]))
    skipped = [event_times.EventTimes().skip_older(Mock(), after, 500) for after in (0, 3, 4, 9)]
    assert skipped == [2, 3, 8, 9]


async def test_digest_selects_its_push_its_pulls_and_the_tags_that_left_it(pair: Pair) -> None:
    digest = await pair.api.node.push_image("team/web", "v1", seed="old")
    record(pair.us, (PULL, "user:bob", "team/web"), digest=digest)
    await pair.api.node.push_image("team/web", "v1", seed="new")

    expected = ["manifest.pushed log", "tag.set log", "manifest.pulled us", "tag.set log"]
    for text in (digest, digest[:11], digest[7:19]):
        assert await pair.find(digest=text) == expected
    assert await pair.find(digest=digest[20:40]) == []

    listed = await run_audit(pair.api, "list", "--digest", f"docker-pullable://registry.example.com/team/web@{digest}")
    assert len(listed.stdout.splitlines()) == len(expected)
    refused = await run_audit(pair.api, "list", "--digest", "team/web:v1")
    assert (refused.exit_code, "expected a digest" in refused.stderr) == (2, True)


async def test_unreachable_member_is_named_and_loses_no_record_when_it_returns(pair: Pair) -> None:
    pair.is_down = True
    page = await pair.api.get("/audit/records", limit=4)
    assert page["unreachable"] == {"us-1": "connection refused"}
    for command, count in (("list", 6), ("verify", 1)):  # One line of the list has the values of a resource.
        result = await run_audit(pair.api, command)
        assert (result.exit_code, len(result.stdout.splitlines())) == (3, count)
        assert "us-1 " in result.stderr
    pair.is_down = False
    assert await pair.find(after=page["next"]) == [ALL[0], *ALL[5:]]
    assert (await run_audit(pair.api, "verify")).stdout.count("3 events are intact") == 2


async def test_delegated_auditor_learns_nothing_about_other_repositories(pair: Pair) -> None:
    record(pair.us, *[(PULL, "user:bob", "secret/app")] * 3)
    for fields in ({}, {"repositories": "team/**"}, {"repositories": "*/app"}):
        pages = await pair.pages(TeamAuditor(), limit=1, **fields)
        assert [each.repository for page in pages for each in page.items] == ["team/app"] * 4


async def test_cursor_does_not_reveal_whether_a_hidden_name_matches(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    record(pair.us, *[(PULL, "user:bob", "secret/app")] * 3)
    now_ms = clock.wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    monkeypatch.setattr(query, "MAX_REPLY_BYTES", 1)
    right, wrong = [await pair.pages(TeamAuditor(), repositories=glob) for glob in ("sec*/*", "sex*/*")]
    assert right == wrong
    assert len(right) > 1


async def test_largest_records_fit_in_replies(pair: Pair) -> None:
    text = "\0" * 300
    for type_, principal in [(PULL, text), (LOGIN, text), (AuditType.LOGIN_FAILED, text), (PULL, "anonymous")]:
        record(pair.us, *[(type_, principal, text)] * 40, tag=text, digest=text, detail=text)
    assert len(await pair.find(limit=1000)) == len(ALL) + 160


async def test_damaged_lines_and_deleted_files_are_skipped(pair: Pair) -> None:
    (file,) = audit_files(pair.us.data / "audit/pulls")
    file.write_bytes(b"\0" * 50_000 + b"\n[]\n\xff\n" + file.read_bytes() + b'{"time":')
    page = await pair.api.get("/audit/records", limit=7)
    assert await pair.find() == ALL
    file.unlink()
    record(pair.us, (PULL, "user:carol", "team/app"))
    assert [each["principal"] for each in await pair.api.items("/audit/records", after=page["next"])] == ["user:carol"]


async def test_list_ends_although_requests_keep_arriving(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    page, later_ms = await pair.api.get("/audit/records", limit=1), clock.wall_ms() + 3 * files.MAX_DELAY_MS
    monkeypatch.setattr(clock, "wall_ms", lambda: later_ms)
    record(pair.us, (PULL, "user:late", "team/app"))
    assert await pair.find(after=page["next"]) == ALL[1:]


@pytest.mark.parametrize("field", ["after", "since", "until"])
async def test_malformed_cursor_or_time_is_rejected(pair: Pair, field: str) -> None:
    for text in ("x", "é", "eJw=", "eJw7AAAAwQDB", "0.5", "2026-01-01T00:00:00"):
        assert problems(await pair.api.client.get("/audit/records", params={field: text}))[field]


async def test_list_command_prints_one_harmless_line_per_record(pair: Pair) -> None:
    since = timestamp(clock.wall_ms())
    record(pair.eu, (AuditType.LOGIN_FAILED, "a\r\nforged\x1b[2J", ""))
    (line,) = (await run_audit(pair.api, "list", "--since", since)).stdout.splitlines()
    assert line.split()[1:] == ["login.failed", "eu", r"a\r\nforged\x1b[2J", "10.0.0.1"]
    result = await run_audit(pair.api, "list", "--principal", "user:bob", "--repository", "team/*", "--json")
    assert json.loads(result.stdout)["id"].startswith("us-1/pulls/")


async def test_role_bindings_limit_the_records_and_the_chain(data_dir: Path) -> None:
    async with secured_node(data_dir) as node:
        robot = await node.robot("lead", "maintainer", "team/**")
        denial = {"subjects": ["robot:lead"], "role": "auditor", "repositories": ["team/secret"], "effect": "deny"}
        await node.admin.apply(document("RoleBinding", "secret", denial))
        names = ("team/app", "team/secret", "other", "", "**", "\0[")
        record(node.services.config, *[(DENIAL, "user:bob", name) for name in names])
        for glob in ("", "**", "team/**", "team/a*", "***/?*"):
            response = await node.client.get("/api/v1/audit/records", params={"repositories": glob}, auth=robot)
            assert [each["repository"] for each in response.json()["items"]] == ["team/app"]
        for path in ("chain", "checkpoints"):
            assert problems(await node.client.get(f"/api/v1/audit/{path}", auth=robot), 403)


async def test_record_from_a_fast_clock_does_not_hide_later_records(pair: Pair) -> None:
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, 100 * 86400)
        record(pair.us, (PULL, "user:early", "team/app"))
    record(pair.us, (PULL, "user:late", "team/app"))
    assert "user:late" in [found["principal"] for found in await pair.api.items("/audit/records")]
