"""Gives the validation of the whole-system test correct and incorrect histories."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from chaos.system import scenario, validation
from chaos.system.command import system_command
from chaos.system.coverage import REQUIRED, count_effects, missing_effects
from chaos.system.history import Call, CallKind, Event, FaultPeriod, SystemHistory
from chaos.system.scenario import APP, BASE, BATCH, CACHE, HELD, PRODUCTION, RENAMED, STAGING, VAULT

pytestmark = pytest.mark.e2e


class Script:
    """Builds a history of consecutive calls, in which the tag `a` of APP first has the digest `old`."""

    def __init__(self) -> None:
        self.history = SystemHistory(complete_until=1000)
        self.push(APP, "a", "old")

    def call(self, kind: CallKind, repository: str, status: int, **fields: Any) -> Call:
        number = len(self.history.calls) + 1
        defaults: dict[str, Any] = {"start": number, "end": number + 0.5, "prepared": number, "account": scenario.ADMIN}
        call = Call(kind, repository, status=status, number=number, **(defaults | fields))
        self.history.calls.append(call)
        return call

    def event(self, event_type: str, actor: str = f"robot:{scenario.ADMIN}", **fields: Any) -> None:
        number = len(self.history.events) + 1
        self.history.events.append(Event(str(number), number, event_type, actor=actor, **fields))

    def commit(self, call: Call) -> None:
        self.event("tag.set", address=call.address, repository=call.repository, tag=call.tag, digest=call.digest)

    def push(self, repository: str, tag: str, digest: str, status: int = 201, **fields: Any) -> None:
        self.commit(self.call("push", repository, status, tag=tag, digest=digest, **fields))

    def read(self, digest: str, **fields: Any) -> None:
        self.call("pull", APP, 200, tag="a", result=digest, **fields)

    def set_rule(self, rule: str, value: str) -> None:
        call = self.call("set-rule", "", 200, tag=rule, value=value)
        self.event("resource.applied", address=call.address, resource=rule)

    @property
    def anomalies(self) -> list[str]:
        return [finding.anomaly for finding in validation.validate(self.history)]


@pytest.fixture
def script() -> Script:
    return Script()


@pytest.mark.parametrize("status", [0, 503])
def test_unknown_write_may_take_effect_late_or_never_but_only_once(script: Script, status: int) -> None:
    unknown = script.call("push", APP, status, tag="a", digest="late")
    script.push(APP, "a", "new")
    script.read("new")
    assert script.anomalies == []

    script.read("late")
    assert script.anomalies == ["linearizability"]
    script.commit(unknown)
    assert script.anomalies == []
    script.commit(unknown)
    assert script.anomalies == ["wrong-effect"]


def test_value_of_an_unknown_write_does_not_go_back(script: Script) -> None:
    script.push(APP, "a", "new", 0)
    script.read("old")
    script.read("new")
    assert script.anomalies == []
    script.read("old")
    assert script.anomalies == ["linearizability"]


def test_read_does_not_see_the_future(script: Script) -> None:
    script.read("new")
    script.push(APP, "a", "new")
    assert script.anomalies == ["linearizability"]


def test_order_of_the_events_must_follow_real_time(script: Script) -> None:
    first = script.call("push", APP, 201, tag="a", digest="first")
    script.push(APP, "a", "second")
    script.commit(first)
    assert script.anomalies == ["linearizability"]


@pytest.mark.parametrize(
    ("stale", "expected"), [(None, ["linearizability"]), (2, ["linearizability"]), (9, []), (60, ["too-stale"])]
)
def test_old_value_needs_a_truthful_stale_header(script: Script, stale: int | None, expected: list[str]) -> None:
    script.push(APP, "a", "new")
    script.read("old", start=10, end=11, stale=stale)
    assert script.anomalies == expected


@pytest.mark.parametrize(
    ("kind", "repository", "status", "fields", "anomaly"),
    [
        ("push", APP, 201, {"tag": "a", "digest": "new"}, "lost-write"),
        ("delete-tag", APP, 202, {"tag": "a"}, "lost-write"),
        ("delete-repository", APP, 200, {}, "lost-write"),
        ("list", APP, 200, {"result": "a b"}, "linearizability"),
        ("list", APP, 404, {}, "linearizability"),
        ("pull", APP, 500, {"tag": "a"}, "server-error"),
        ("pull-blob", APP, 404, {"digest": "old"}, "missing-blob"),
        ("pull-blob", APP, 200, {"account": "batch"}, "isolation"),
        ("mount", BATCH, 201, {"account": "batch", "source": BASE}, "isolation"),
        ("upload", APP, 429, {}, "isolation"),
        ("mount", BATCH, 201, {"source": VAULT}, "residency"),
        ("pull-blob", VAULT, 200, {"member": "ap-1"}, "residency"),
        ("corrupt-upload", BASE, 201, {}, "digest"),
        ("push", APP, 412, {"tag": "a", "value": "old"}, "unexpected-refusal"),
        ("push", APP, 400, {"tag": "a", "error": "MANIFEST_BLOB_UNKNOWN"}, "unexpected-refusal"),
        ("rollback", APP, 409, {"tag": "a", "error": "cannot be restored"}, "unexpected-refusal"),
    ],
)
def test_wrong_response(
    script: Script, kind: CallKind, repository: str, status: int, fields: dict[str, str], anomaly: str
) -> None:
    script.call(kind, repository, status, **{"digest": "new", **fields})
    assert script.anomalies == [anomaly]


def test_refused_write_must_have_no_effect(script: Script) -> None:
    script.push(APP, "a", "new", 412, value="other")
    assert script.anomalies == ["refused-write-applied", "linearizability"]


def test_event_must_name_the_caller(script: Script) -> None:
    script.push(APP, "a", "new", account="shop")
    assert script.anomalies == ["wrong-actor"]


def test_upload_may_be_lost_only_during_a_fault(script: Script) -> None:
    script.call("continue-upload", APP, 404)
    assert script.anomalies == ["unexpected-refusal"]
    script.history.faults.append(FaultPeriod("kill", "eu-2", 1, 3))
    assert script.anomalies == []


def test_acknowledged_rules_are_enforced(script: Script) -> None:
    script.push(HELD, "v1", "held")
    for value, expected in (("allow", []), ("deny", ["revocation", "admission"])):
        script.set_rule(scenario.GUEST_RULE, value)
        script.set_rule(scenario.HOLD_RULE, value)
        script.call("pull-blob", BASE, 200, account=scenario.GUEST)
        script.call("pull", HELD, 200, tag="v1", result="held")
        assert script.anomalies == expected


def test_quota_limits_only_new_tags(script: Script) -> None:
    script.set_rule(scenario.QUOTA_RULE, "1")
    script.push(BATCH, "a", "first")
    script.push(BATCH, "a", "second")
    script.call("push", BATCH, 403, tag="b", digest="refused")
    assert script.anomalies == []
    script.push(BATCH, "b", "third", 0)
    assert script.anomalies == ["quota"]


@pytest.mark.parametrize(("signature", "expected"), [("valid", []), ("other-key", ["admission"] * 3)])
def test_only_a_valid_signature_admits(script: Script, signature: str, expected: list[str]) -> None:
    script.call("sign", STAGING, 201, digest="image", value=signature)
    script.commit(script.call("promote", PRODUCTION, 200, tag="live", digest="image", source=STAGING))
    script.call("pull", PRODUCTION, 200, tag="live", result="image")
    script.history.mirrored.append((PRODUCTION, "image"))
    assert script.anomalies == expected


@pytest.mark.parametrize(("removed", "expected"), [("ci-9", []), ("ci-1", ["retention"]), ("v1", ["retention"])])
def test_retention_follows_the_log_across_a_rename(script: Script, removed: str, expected: list[str]) -> None:
    old, new = RENAMED[:2]
    for tag in ("v1", "ci-9", "ci-1", "ci-2", "ci-3"):
        script.push(old, tag, tag)
    rename = script.call("rename", old, 200, value=new)
    script.event("repository.renamed", address=rename.address, repository=old, other_repository=new)
    script.event("tag.deleted", actor="system:retention", repository=new, tag=removed)
    assert script.anomalies == expected


def test_every_change_needs_a_cause(script: Script) -> None:
    script.history.published["edge"] = ["published"]
    script.event("tag.set", actor="system:upstream", repository=CACHE, tag="edge", digest="published")
    assert script.anomalies == []
    script.event("tag.set", actor="system:upstream", repository=CACHE, tag="edge", digest="invented")
    script.event("tag.deleted", actor="system:gc", repository=APP, tag="a")
    assert script.anomalies == ["unexplained-change"] * 2


@pytest.mark.parametrize(
    ("webhook", "cursors", "expected"),
    [("all", [1, 2, 1, 2, 3], []), ("all", [1, 3], ["webhook"]), ("vault", [2], []), ("vault", [1, 2], ["webhook"])],
)
def test_webhook_gets_its_own_events_in_order(
    script: Script, webhook: str, cursors: list[int], expected: list[str]
) -> None:
    script.push(VAULT, "a", "secret")
    script.push(APP, "a", "new")
    script.history.deliveries[webhook] = cursors
    assert script.anomalies == expected


def test_calls_without_an_effect_do_not_count_as_coverage(script: Script) -> None:
    script.call("rename", APP, 503)
    script.call("rollback", APP, 200, tag="a", digest="old")
    missing = missing_effects(count_effects(script.history, {"fault kill": 1}), ["kill", "hang"])
    assert set(missing) == {*REQUIRED, "fault hang"} - {"push"}


def test_saved_history_can_be_checked_again(script: Script, tmp_path: Path) -> None:
    script.read("invented")
    (tmp_path / "history.json").write_bytes(msgspec.json.encode(script.history))
    result = CliRunner().invoke(system_command, ["--check", str(tmp_path / "history.json")])
    assert result.exit_code == 1
    assert result.output.startswith("linearizability: call 2")


@pytest.mark.parametrize("module", ["scenario", "history", "model", "validation"])
def test_model_imports_no_product_code(module: str) -> None:
    tree = ast.parse(Path(validation.__file__).with_stem(module).read_text())
    statements = [ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
    packages = {statement.split()[1].partition(".")[0] for statement in statements}
    assert not packages & {"node", "consensus", "replication"}
