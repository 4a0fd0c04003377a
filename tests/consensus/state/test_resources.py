"""The resource table: versions, conditions, atomicity, events and the dependencies of reads."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from consensus.log.port import Entry
from consensus.model.merges import ResourceMerge
from consensus.model.resource_index import StoredResource
from consensus.state.commands.base import Actor, CommandResult, Envelope, ResultReason, ResultStatus
from consensus.state.commands.codec import encode
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.events import read_events
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.rules.history_usage import BYTES_PER_EVENT
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import Timeline

ONE, TWO = b'{"n":1}', b'{"n":2}'


def write(node: StateNode, *writes: ResourceWrite, **unchanged: int) -> CommandResult:
    index = node.state.applied + 1
    envelope = Envelope(1, index, index - 1, 1000 * index, WriteResources(writes, unchanged), Actor("alice"))
    return node.state.apply([Entry(index, encode(envelope))])[0]


def stored(node: StateNode, kind: str = "Toy") -> list[StoredResource]:
    return node.views.read_blocking(lambda txn: list_resources(txn, kind))


def events(node: StateNode) -> list[tuple[int, str, str]]:
    batch = node.views.read_blocking(lambda txn: read_events(txn, None, 100))
    return [(event.entry, event.type, event.resource) for event in batch.events]


def test_each_change_records_its_index_time_actor_and_an_event(node: StateNode) -> None:
    write(node, ResourceWrite("Toy", "a", ONE, owner="ci"), ResourceWrite("Toy", "b", ONE))
    assert stored(node)[0] == StoredResource("Toy", "a", ONE, 2, "ci", 2000, "alice")
    write(node, ResourceWrite("Toy", "a", None), ResourceWrite("Toy", "b", TWO))
    assert stored(node) == [StoredResource("Toy", "b", TWO, 3, "", 3000, "alice")]
    assert events(node) == [
        (2, "resource.applied", "Toy/a"),
        (2, "resource.applied", "Toy/b"),
        (3, "resource.deleted", "Toy/a"),
        (3, "resource.applied", "Toy/b"),
    ]


def test_write_that_changes_nothing_keeps_the_version_and_creates_no_event(node: StateNode) -> None:
    write(node, ResourceWrite("Toy", "a", ONE))
    before = stored(node), events(node), node.mod_index(lambda txn: list_resources(txn, "Toy"))
    assert write(node, ResourceWrite("Toy", "a", ONE), ResourceWrite("Toy", "absent", None)).status is ResultStatus.DONE
    assert (stored(node), events(node), node.mod_index(lambda txn: list_resources(txn, "Toy"))) == before


def test_new_owner_is_a_change(node: StateNode) -> None:
    write(node, ResourceWrite("Toy", "a", ONE))
    write(node, ResourceWrite("Toy", "a", ONE, owner="ci"))
    assert [(each.version, each.owner) for each in stored(node)] == [(3, "ci")]


@pytest.mark.parametrize("spec", [ONE, TWO, None])
@pytest.mark.parametrize(("name", "expected"), [("a", 0), ("a", 1), ("a", 3), ("absent", 2)])
def test_wrong_version_rejects_all_writes(node: StateNode, name: str, expected: int, spec: bytes | None) -> None:
    write(node, ResourceWrite("Toy", "a", ONE))
    before = stored(node), events(node)
    result = write(node, ResourceWrite("Toy", "first", ONE), ResourceWrite("Toy", name, spec, expected))
    assert (result.status, result.reason) == (ResultStatus.CONFLICT, ResultReason.RESOURCE_CHANGED)
    assert (stored(node), events(node)) == before


def test_recreated_resource_never_has_an_old_version(node: StateNode) -> None:
    writes = [ResourceWrite("Toy", "a", spec, expected) for spec, expected in [(ONE, 0), (None, 2), (ONE, 0), (TWO, 2)]]
    assert [write(node, each).status for each in writes] == [*[ResultStatus.DONE] * 3, ResultStatus.CONFLICT]


def test_write_fails_if_a_kind_that_it_relied_on_has_changed(node: StateNode) -> None:
    write(node, ResourceWrite("Other", "x", ONE))
    deleted_at = write(node, ResourceWrite("Other", "x", None)).index
    for stale in (0, deleted_at - 1):
        assert write(node, ResourceWrite("Toy", "a", ONE), Other=stale).status is ResultStatus.CONFLICT
    assert not stored(node)
    assert write(node, ResourceWrite("Toy", "a", ONE), Other=deleted_at, Unused=0).status is ResultStatus.DONE


def test_two_writes_to_one_resource_are_malformed(node: StateNode) -> None:
    assert write(node, ResourceWrite("Toy", "a", ONE), ResourceWrite("Toy", "a", TWO)).reason is ResultReason.MALFORMED
    assert not stored(node)


def test_read_depends_on_the_last_change_to_its_kind_only(node: StateNode) -> None:
    write(node, ResourceWrite("Toy", "a", ONE))
    deleted_at = write(node, ResourceWrite("Toy", "a", None)).index
    write(node, ResourceWrite("Other", "a", ONE))
    assert node.views.read_blocking(lambda txn: get_resource(txn, "Toy", "a")) is None
    assert node.mod_index(lambda txn: get_resource(txn, "Toy", "a")) == deleted_at
    assert node.mod_index(lambda txn: list_resources(txn, "Toy")) == deleted_at


def test_list_is_in_ascii_order_and_continues_after_a_name(node: StateNode) -> None:
    write(node, *(ResourceWrite("Toy", name, ONE) for name in ("b", "a.1", "B", "a", "c")))
    assert [each.name for each in stored(node)] == ["B", "a", "a.1", "b", "c"]
    assert [each.name for each in node.views.read_blocking(lambda txn: list_resources(txn, "Toy", "a", 2))] == [
        "a.1",
        "b",
    ]


MERGE = ResourceMerge(0, "", b'{"origin":null}', fields=("disabled",))


@pytest.mark.parametrize(
    ("current", "merge", "status"),
    [
        (b"{}", MERGE, ResultStatus.DONE),
        (None, MERGE, ResultStatus.CONFLICT),
        (b'{"origin":"other"}', MERGE, ResultStatus.CONFLICT),
        (b'{"_credentials":[1]}', MERGE, ResultStatus.CONFLICT),
        (b"\xff", MERGE, ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, position=-1), ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, expected_owner="ci"), ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, expected_fields=b"[]"), ResultStatus.CONFLICT),
        (b"{}", replace(MERGE, expected_credential="1"), ResultStatus.CONFLICT),
    ],
)
def test_a_merge_needs_all_of_its_conditions(
    node: StateNode, current: bytes | None, merge: ResourceMerge, status: ResultStatus
) -> None:
    timeline = Timeline(node)
    version = timeline.put_resource("User", current, "alice")
    write = ResourceWrite("User", "alice", b'{"disabled":true}', version - 1)
    assert timeline.attempt(WriteResources((write,), merges=(merge,))).status is status


def test_values_count_towards_the_events_of_a_share(node: StateNode) -> None:
    write(node, ResourceWrite("Group", "a", b'{"text":"%b"}' % (b"x" * 10 * BYTES_PER_EVENT)))
    assert len(events(node)) == 1
    assert node.views.read_blocking(lambda txn: txn.query("SELECT sum(events) FROM event_counts")) == [(11,)]
