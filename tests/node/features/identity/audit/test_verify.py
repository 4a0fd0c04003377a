"""Checkpoints and `meridian audit verify`, against tampered databases and exports."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from consensus.db import files
from consensus.model.rules import HISTORY_SETTINGS
from consensus.state.commands.events import TrimEvents
from consensus.state.read import events
from consensus.state.read.resources import list_resources
from consensus.system import clock, sqlite
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.config.schema import AuthConfig, Config, NodeConfig
from node.errors import ChainBroken
from node.features.content.history.trimming import plan_trim
from node.features.identity.audit import chain, checkpoints
from node.features.identity.audit.checkpoints import verify_key_periods
from node.features.identity.audit.cli import members
from node.telemetry.audit import AuditType
from replication.peers.messages import PeerRequest, PeerResponse
from tests.support.access import advance_wall_clock
from tests.support.gateway.audit import record, run_audit, tamper
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode, managed_node, problems
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

SWAP = (
    "UPDATE events SET cursor = -5 WHERE cursor = 2; UPDATE events SET cursor = 2 WHERE cursor = 5;"
    "UPDATE events SET cursor = 5 WHERE cursor = -5"
)
NO_CHECKPOINTS = "DELETE FROM resources WHERE kind = 'AuditCheckpoint'"
FAKE_TRIM = "DELETE FROM events WHERE cursor < {0}; UPDATE events SET time_ms = 0, actor = 'x' WHERE cursor = {0}"
NEGATIVE = (
    "CREATE TEMP TABLE t AS SELECT * FROM events WHERE cursor IN (1, 2); UPDATE t SET cursor = -1 - cursor;"
    "INSERT INTO events SELECT * FROM t"
)


@pytest.fixture
async def api(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManagedNode]:
    """A node with six events of pushes, two of keys, and one that stored a checkpoint of event 8."""
    monkeypatch.setattr(chain, "MAX_REPLY_BYTES", 1500)
    monkeypatch.setattr(checkpoints, "BATCH_SIZE", 3)
    async with managed_node(data_dir) as api:
        for name in "abc":
            await api.node.push_image(f"team/{name}", "v1")
        assert (await api.post("/audit/checkpoints"))["cursor"] == 8
        yield api


async def failure(api: ManagedNode, *arguments: object) -> str:
    result = await run_audit(api, "verify", *arguments)
    assert (result.exit_code, result.stdout) == (1, ""), result.output
    return result.stderr


async def success(api: ManagedNode, *arguments: object, unsigned: int = 0) -> str:
    result = await run_audit(api, *arguments)
    assert (result.exit_code, bool(result.stderr)) == (0, bool(unsigned)), result.output
    assert not unsigned or f"no checkpoint covers {unsigned} of the changes" in result.stderr
    return result.stdout


def rewrite_history(api: ManagedNode) -> None:
    """Change the actor of event 2, and recompute all hashes."""
    previous, script = bytes(32), "UPDATE events SET actor = 'x' WHERE cursor = 2;"
    changes = api.services.state.read_blocking(lambda txn: dict(txn.query("SELECT cursor, changes FROM events")))
    keys = api.services.state.read_blocking(lambda txn: events.keys_of(txn, list(changes)))
    for event in api.services.state.read_blocking(lambda txn: events.read_events(txn, 0, 100)).events:
        fields = (event._replace(actor="x") if event.cursor == 2 else event)[:-1]
        previous = events.chain_hash(previous, (*fields, changes[event.cursor], keys.get(event.cursor, "")))
        script += f"UPDATE events SET hash = x'{previous.hex()}' WHERE cursor = {event.cursor};"
    tamper(api.services.config, script)


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("UPDATE events SET actor = 'x' WHERE cursor IN (3, 5)", "event 3 was altered"),
        ("UPDATE events SET time_ms = -1 << 62 WHERE cursor = 4", "event 4 was altered"),
        ("UPDATE events SET digest = x'00', tag = CAST(x'ff' AS TEXT) WHERE cursor = 2", "event 2 was altered"),
        ("""UPDATE events SET changes = '[{"field":"spec.role"}]' WHERE cursor = 8""", "event 8 was altered"),
        ("INSERT INTO event_keys (cursor, key) VALUES (8, 'innocent')", "event 8 was altered"),
        ("UPDATE events SET changes = '[' WHERE cursor = 2", "event 2 was altered"),
        ("UPDATE events SET hash = x'' WHERE cursor = 9", "event 9 was altered"),
        ("UPDATE events SET hash = x'' WHERE cursor = 0", "event 0, with which the chain starts, was altered"),
        ("DELETE FROM events WHERE cursor IN (1, 5)", "event 1 is missing"),
        ("DELETE FROM events WHERE cursor > 5", "event 6 is missing"),
        ("DELETE FROM events WHERE cursor = 9", "event 9 is missing"),
        ("DELETE FROM events WHERE cursor < 3", "the events before 3 were not trimmed"),
        (FAKE_TRIM.format(3), "checkpoint 8 does not allow trimming the events 1 to 3"),
        (FAKE_TRIM.format(8), "checkpoint 8 does not allow trimming the events 1 to 8"),
        (NEGATIVE, "events were inserted before the start of the chain, from cursor -3"),
        (NO_CHECKPOINTS, "the checkpoints were removed: event 9 stored one"),
        ("DELETE FROM events", "all events are missing"),
        (SWAP, "event 2 was reordered"),
        ("DELETE FROM resources WHERE kind = 'AuditKey'", "not trusted"),
        ("UPDATE resources SET spec = x'00' WHERE kind = 'AuditCheckpoint'", "a checkpoint was altered"),
    ],
)
async def test_tampering_with_the_database_is_named(api: ManagedNode, script: str, message: str) -> None:
    tamper(api.services.config, script)
    assert message in await failure(api)


async def test_tampering_with_an_export_is_named(api: ManagedNode, tmp_path: Path) -> None:
    record(api.services.config, (AuditType.MANIFEST_PULLED, "user:alice", "team/a"))
    header, *lines = (await success(api, "list", "--json")).splitlines()  # Event N is in `lines[N]`.
    assert [json.loads(line).get("cursor") for line in lines] == [None, *range(1, 10), None]
    file = tmp_path / "export"
    file.write_text("\n".join([header, *lines]))
    summary, note = (await success(api, "verify", file)).splitlines()
    assert (summary, "not verified" in note) == ("9 events are intact, and are signed up to event 8", True)

    def edited(cursor: int, /, **fields: object) -> list[str]:
        return [header, *lines[:cursor], json.dumps(json.loads(lines[cursor]) | fields), *lines[cursor + 1 :]]

    fields = (
        "type",
        "principal",
        "address",
        "region",
        "repository",
        "tag",
        "digest",
        "previous",
        "resource",
        "detail",
        "other_repository",
    )
    cases = [(edited(3, **{name: "x"}), "event 3 was altered") for name in (*fields, "time", "hash")]
    cases += [
        (edited(3, index=99), "event 3 was altered"),
        (edited(3, cursor=99), "event 3 was altered"),
        (edited(3, type="blob.pulled", hash=""), "event 3 is missing"),
        ([header, *lines[:3], *lines[4:]], "event 3 is missing"),
        ([header, *lines[2:]], "the events before 2 were not trimmed"),
        ([header, *lines[:9]], "event 9 is missing"),
        ([header, *lines[:3], lines[4], lines[3], *lines[5:]], "event 3 was reordered"),
        ([header, *lines, lines[3]], "event 3 is out of order"),
        ([header, *lines[:3], lines[3][:-5], *lines[4:]], "line 5, which follows event 2, was altered"),
        ([header.replace('"cursor":8', '"cursor":7'), *lines], "checkpoint 7 was altered"),
        ([json.dumps(json.loads(header) | {"checkpoints": [], "latest": 0}), *lines], "checkpoints were removed"),
        (lines, "line 1 is malformed"),
    ]
    for content, message in cases:
        file.write_text("\n".join(content))
        assert message in await failure(api, file)
    file.write_text("\n".join([json.dumps(json.loads(header) | {"checkpoints": [], "latest": 5}), *lines[:6]]))
    await success(api, "verify", file, unsigned=5)


async def test_recomputed_chain_is_detected_and_never_signed(api: ManagedNode) -> None:
    await api.node.push_image("team/d", "v1")
    rewrite_history(api)
    assert "one of the events 1 to 8 was altered, and the hashes were recomputed" in await failure(api)
    assert "event 8" in problems(await api.client.post("/audit/checkpoints", json={}), 409)[""]


async def test_outside_checkpoint_and_key_detect_an_attacker_who_signs_again(api: ManagedNode, tmp_path: Path) -> None:
    (saved := tmp_path / "saved").write_text(await success(api, "checkpoint"))
    key = json.loads(saved.read_text())["key"]
    await success(api, "verify", "--checkpoint", saved, "--public-key", key)
    rewrite_history(api)
    tamper(api.services.config, f"{NO_CHECKPOINTS}; DELETE FROM events WHERE cursor = 9")
    assert "no checkpoint covers them" in await success(api, "verify", unsigned=8)
    assert "no trusted checkpoint" in await failure(api, "--public-key", key)
    await api.keyring.rotate()
    await api.post("/audit/checkpoints")
    await success(api, "verify")
    assert "not trusted" in await failure(api, "--public-key", key)
    assert "hashes were recomputed" in await failure(api, "--checkpoint", saved)


async def test_trimming_is_not_tampering(api: ManagedNode, tmp_path: Path) -> None:
    (saved := tmp_path / "saved").write_text(await success(api, "checkpoint"))
    await api.change_settings(history={"max_events": 2, "rollback_window": "0s"})
    for name in "de":
        await api.node.push_image(f"team/{name}", "v1")
    plan = api.services.state.read_blocking(lambda txn: plan_trim(txn, (), 0))
    assert plan
    await api.services.proposer.propose(plan.command)
    assert "the events up to 12 have been trimmed" in await success(api, "verify", unsigned=2)
    assert problems(await api.client.get("/audit/chain?after=3"), 410)
    assert "no trusted checkpoint" in await failure(api, "--checkpoint", saved)
    await api.change_settings(history={})
    saved.write_text(saved.read_text() + await success(api, "checkpoint"))
    (file := tmp_path / "export").write_text(await success(api, "list", "--json"))
    for source in ((), (file,)):
        assert "signed up to event 15" in await success(api, "verify", *source, "--checkpoint", saved)


async def trim(api: ManagedNode, upto: int) -> None:
    version = api.services.state.read_blocking(lambda txn: txn.kind_mod_index(HISTORY_SETTINGS))
    await api.services.proposer.propose(TrimEvents(upto, version))


async def test_faked_trimming_of_an_export_is_detected(api: ManagedNode, tmp_path: Path) -> None:
    await api.change_settings(
        history={"max_events": 2, "rollback_window": "0s"}
    )  # Anyone could append this unsigned event.
    header, *lines = map(json.loads, (await success(api, "list", "--json")).splitlines())
    anchor, file = lines[0] | {"cursor": 3, "hash": lines[3]["hash"]}, tmp_path / "export"
    for first, message in ((anchor, "does not allow trimming"), (lines[3] | {"principal": "x"}, "have no content")):
        file.write_text("\n".join(map(json.dumps, [header | {"trimmed": 3}, first, *lines[4:]])))
        assert message in await failure(api, file)
    header["checkpoints"][0]["trimmed"] = 3
    file.write_text("\n".join(map(json.dumps, [header | {"trimmed": 3}, anchor, *lines[4:]])))
    assert "checkpoint 8 was altered" in await failure(api, file)


async def test_new_signature_does_not_conceal_faked_trimming(api: ManagedNode) -> None:
    await api.node.push_image("team/d", "v1")
    tamper(api.services.config, FAKE_TRIM.format(3))
    assert (await api.post("/audit/checkpoints"))["trimmed"] == 3
    assert "checkpoint 8 does not allow trimming" in await failure(api)


async def test_trimming_by_age_is_judged_by_signed_times(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    later_ms = clock.wall_ms() + 91 * 86_400_000
    monkeypatch.setattr(clock, "wall_ms", lambda: later_ms)
    for name in "de":  # These are the events 10 to 15, with checkpoints of 11 and 14.
        await api.node.push_image(f"team/{name}", "v1")
        await api.post("/audit/checkpoints")
    await trim(api, 8)
    await success(api, "verify")
    tamper(api.services.config, FAKE_TRIM.format(13))
    assert "checkpoint 14 does not allow trimming" in await failure(api)


async def test_trimming_by_count_or_by_a_new_policy_is_accepted(api: ManagedNode, tmp_path: Path) -> None:
    await api.change_settings(history={"max_events": 5, "rollback_window": "0s"})
    await trim(api, 5)
    await success(api, "verify", unsigned=1)
    await api.post("/audit/checkpoints")
    await trim(api, 6)
    (file := tmp_path / "export").write_text(await success(api, "list", "--json"))
    assert json.loads(file.read_text().splitlines()[1]).keys() == {"time", "type", "cursor", "hash"}
    await success(api, "verify", file)
    tamper(api.services.config, FAKE_TRIM.format(7))
    assert "checkpoint 10 does not allow trimming the events 6 to 7" in await failure(api)


class OtherMember:
    """The member `us-1`, which has a copy of the node's state. It awaits one of `steps` before each response."""

    def __init__(self, api: ManagedNode, directory: Path) -> None:
        self.config = Config(node=NodeConfig(data_dir=str(directory)))
        self.steps: list[Callable[[], Awaitable[object]]] = []
        self._source, state = api.services.config.data / "state", directory / "state"
        state.mkdir()
        shutil.copy(self._source / files.CURRENT, state)
        self._this_member = ThisMember("us-1", "us", state=state, blobs=api.node.blobs, replicator=None)
        api.services.cluster._members, api.services.cluster._peers = ("us-1",), self

    async def catch_up(self) -> None:
        path = files.current(self._source)
        assert path
        with (
            closing(sqlite.connect(path)) as one,
            closing(sqlite.connect(self._this_member.state_dir / path.name)) as other,
        ):
            sqlite.copy(one, other)

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        assert request.body
        query = msgspec.json.decode(request.body, type=chain.ChainQuery)
        if self.steps:
            await self.steps.pop(0)()
        return PeerResponse(
            200,
            [],
            msgspec.json.encode(await chain.audit_chain.handler(ClusterClient(self._this_member, (), None), query)),
        )


@pytest.fixture
async def other(api: ManagedNode, tmp_path_factory: pytest.TempPathFactory) -> OtherMember:
    member = OtherMember(api, tmp_path_factory.mktemp("us"))
    await member.catch_up()
    return member


@pytest.mark.parametrize("script", [NO_CHECKPOINTS, f"{NO_CHECKPOINTS}; DELETE FROM events WHERE cursor = 9"])
async def test_members_hashes_are_compared(api: ManagedNode, other: OtherMember, script: str) -> None:
    rewrite_history(api)
    tamper(api.services.config, script)
    result = await run_audit(api, "verify")
    assert result.exit_code == 1
    assert "event 2 differs between the members: it has one hash on eu-1 and another on us-1" in result.stderr


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (FAKE_TRIM.format(10), "eu-1 lacks the events 1 to 10, which us-1 has not trimmed"),
        ("DELETE FROM events WHERE cursor > 9", "eu-1 lacks the events 10 to 11, which us-1 has"),
    ],
)
async def test_members_ends_are_compared(api: ManagedNode, other: OtherMember, script: str, message: str) -> None:
    await api.node.push_image("team/d", "v1")
    await other.catch_up()
    tamper(api.services.config, script)
    result = await run_audit(api, "verify")
    assert (result.exit_code, message in result.stderr) == (1, True), result.output


async def test_lag_writes_and_trimming_during_the_check_are_accepted(
    api: ManagedNode, other: OtherMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write_and_trim() -> None:
        await api.node.push_image("team/d", "v1")
        await trim(api, 10)
        await other.catch_up()

    await api.change_settings(history={"max_events": 2, "rollback_window": "0s"})
    with monkeypatch.context() as patch:
        patch.setattr(members, "CATCH_UP_SECONDS", 0)
        assert (await run_audit(api, "verify")).exit_code == 3
    monkeypatch.setattr(members, "CATCH_UP_SECONDS", 600)
    other.steps = [lambda: asyncio.sleep(0), other.catch_up, write_and_trim]  # The last precedes the second page.
    result = await run_audit(api, "verify")
    assert (result.exit_code, result.stdout.count("up to 10 have been trimmed")) == (0, 1), result.output


@pytest.mark.parametrize("lost", [False, True])
async def test_new_secret_key_leads_to_a_new_signing_key(api: ManagedNode, lost: bool) -> None:
    await api.node.push_image("team/d", "v1")
    first = await api.post("/audit/checkpoints")
    await api.node.push_image("team/e", "v1")
    await (asyncio.to_thread(shutil.rmtree, api.services.config.data / "keys") if lost else api.keyring.rotate())
    second = await api.post("/audit/checkpoints")
    assert (await api.get("/audit/checkpoints"))["keys"] == [first["key"], second["key"]]
    await success(api, "verify")
    stored = api.services.state.read_blocking(lambda txn: list_resources(txn, checkpoints.AUDIT_KEYS.name))
    assert all(":" in json.loads(each.spec)["private"] for each in stored)


async def test_oldest_checkpoint_is_replaced(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoints, "MAX_CHECKPOINTS", 2)
    signed = []
    for name in "def":
        await api.node.push_image(f"team/{name}", "v1")
        signed.append(await api.post("/audit/checkpoints"))
    assert (await api.get("/audit/checkpoints"))["checkpoints"] == signed[-2:]


async def test_controller_signs_only_after_changes(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds: list[object] = []
    sign: Callable[..., object] = checkpoints.sign_checkpoint
    monkeypatch.setattr(checkpoints, "INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr(checkpoints, "sign_checkpoint", lambda *each: rounds.append(0) or sign(*each))  # type: ignore[func-returns-value]
    async with managed_node(data_dir) as api:
        context = controller_context(api)
        await checkpoints.sign_periodically(context)  # It returns at once without authentication.
        config = msgspec.structs.replace(context.config, auth=AuthConfig(mode="rbac"))
        task = asyncio.create_task(checkpoints.sign_periodically(replace(context, config=config)))
        await until(lambda: len(rounds) > 5)
        assert api.services.state.read_blocking(events.latest_cursor) == 3
        await api.change_settings(history={})
        rounds.clear()
        await until(lambda: len(rounds) > 5)
        task.cancel()
        assert api.services.state.read_blocking(events.latest_cursor) == 5


async def test_list_accepts_login_names_and_rejects_unknown_types(api: ManagedNode) -> None:
    names = {"robot+ci": "robot:ci", "corp/a+b": "user:corp/a+b", "unknown": "unknown", "system:x": "system:x"}
    record(api.services.config, *((AuditType.MANIFEST_PULLED, each, "team/a") for each in names.values()))
    for name, principal in names.items():
        assert json.loads(await success(api, "list", "--json", "--principal", name))["principal"] == principal
    result = await run_audit(api, "list", "--type", "denied")
    assert (result.exit_code, "try request.denied" in result.stderr) == (2, True)


async def test_checkpoint_from_a_fast_clock_does_not_forbid_trimming(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, days in (("d", 50), ("e", -50), ("f", 91)):
        advance_wall_clock(monkeypatch, days * 86400)
        await api.node.push_image(f"team/{name}", "v1")
        await api.post("/audit/checkpoints")
    await trim(api, 14)
    await success(api, "verify")


@pytest.mark.parametrize(
    ("cursor", "key_events", "is_valid"), [(5, {"new": 6}, True), (7, {"new": 6}, False), (5, {}, False)]
)
def test_a_replaced_key_is_trusted_only_for_earlier_events(cursor: int, key_events: dict, is_valid: bool) -> None:
    checkpoints = [Mock(key="old", cursor=cursor), Mock(key="new", cursor=9)]
    with nullcontext() if is_valid else pytest.raises(ChainBroken, match="which was replaced"):
        verify_key_periods(checkpoints, ["old", "new"], key_events, anchor=2)
