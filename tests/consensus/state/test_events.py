"""The events that commands create, their times, and how they are read and trimmed."""

from __future__ import annotations

import hashlib
from functools import partial
from typing import Any

import pytest

from consensus.errors import CursorExpired, CursorUnknown
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import SETTINGS_KIND
from consensus.state.commands.base import Command, ResultReason, ResultStatus
from consensus.state.commands.blobs import DeleteBlob, MarkBlobs, MountBlob
from consensus.state.commands.cluster import AddLeaseHolder, RaiseClusterVersion
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.commands.manifests import ABSENT, DeleteManifest, DeleteTag, ExpireManifests, MoveTags, TagMove
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read import catalog, events, resources
from consensus.state.read.events import EventBatch
from consensus.state.read.view import ReadTxn
from consensus.version import INITIAL_CLUSTER_VERSION
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import APP, DAY_MS, OTHER, START_MS, Timeline, image
from tests.support.work.steps import sql_steps

OLD, NEW = image("old", "v1"), image("new", "v1")
V1 = Tag("v1")
YEAR_MS = 365 * DAY_MS


@pytest.fixture
def state(node: StateNode) -> Timeline:
    return Timeline(node)


def changes(state: Timeline, command: Command) -> list[tuple[str, ...]]:
    """Apply a command, and return the non-empty fields from which its events say what changed."""
    cursor, index = state.cursor(), state.apply(command)
    created = state.events(cursor)
    assert {(each.entry, each.actor, each.address, each.region) for each in created} == {
        (index, "alice", "192.0.2.7", "eu")
    }
    return [tuple(filter(None, (each.type, *each[7:13]))) for each in created]


def read(state: Timeline, after: int | None, limit: int = 100, **filters: Any) -> EventBatch:
    return state.read(lambda txn: events.read_events(txn, after, limit, **filters))


def cursors(batch: EventBatch) -> tuple[list[int], int, bool]:
    return [each.cursor for each in batch.events], batch.cursor, batch.more


def assert_chained(state: Timeline, previous_hash: bytes) -> None:
    changes = dict(state.read(lambda txn: txn.query("SELECT cursor, changes FROM events")))
    for event in state.events():
        is_before_upgrade = event.type == "cluster.upgraded"
        key = () if is_before_upgrade else ("",)
        text = "\n".join(map(str, (*event[:-1], changes[event.cursor], *key)))
        assert event.hash == hashlib.sha256(previous_hash + text.encode()).digest()
        previous_hash = event.hash


def push_at(state: Timeline, *times_ms: int) -> list[int]:
    """Point `v1` at a new image at each time, and return the times of those events."""
    cursor = state.cursor()
    for state.now_ms in times_ms:
        state.push(image(f"image {state.cursor()}", "v1"))
    return [each.time_ms for each in state.events(cursor) if each.tag]


def test_each_command_records_what_it_changed(state: Timeline) -> None:
    old, new, blob = str(OLD.digest), str(NEW.digest), NEW.facts.blobs[0]
    state.push(image("new", repository=OTHER))
    state.push(OLD)
    state.apply(MountBlob(APP, blob, OTHER))
    assert changes(state, image("new", "v1", "latest")) == [
        ("manifest.pushed", "team/app", new),
        ("tag.set", "team/app", "v1", new, old),
        ("tag.set", "team/app", "latest", new),
    ]
    assert changes(state, image("old", "stable")) == [("tag.set", "team/app", "stable", old)]
    assert changes(state, DeleteTag(APP, Tag("stable"), None)) == [("tag.deleted", "team/app", "stable", old, old)]
    deletion = [("tag.deleted", "team/app", tag, new, new) for tag in ("latest", "v1")]
    assert changes(state, DeleteManifest(APP, NEW.digest)) == [*deletion, ("manifest.deleted", "team/app", new)]
    assert changes(state, MoveTags((TagMove(APP, V1, None, NEW.digest),), "rollback")) == [
        ("manifest.restored", "team/app", new, "rollback"),
        ("tag.set", "team/app", "v1", new, "rollback"),
    ]
    state.apply(DeleteManifest(APP, NEW.digest))
    assert changes(state, DeleteBlob(APP, blob)) == [("blob.deleted", "team/app", str(blob))]
    state.put_resource("Toy", b"{}", "a")
    writes = (ResourceWrite("Toy", "b", b"{}"), ResourceWrite("Toy", "a", None))
    assert changes(state, WriteResources(writes)) == [("resource.applied", "Toy/b"), ("resource.deleted", "Toy/a")]
    assert [each.cursor for each in state.events()] == [*range(1, state.cursor() + 1)]
    assert_chained(state, state.read(events.anchor).hash)


def test_no_ops_failures_and_bookkeeping_create_no_events(state: Timeline) -> None:
    state.push(image("new"))
    state.push(OLD)
    state.put_resource("Toy", b"{}")
    before, unknown = state.events(), image("unknown", "v1")
    command: Command
    for command in (
        OLD,
        MoveTags((TagMove(APP, V1, OLD.digest, OLD.digest), TagMove(APP, Tag("absent"), None, None)), "rollback"),
        WriteResources((ResourceWrite("Toy", "default", b"{}"), ResourceWrite("Toy", "absent", None))),
        RaiseClusterVersion(INITIAL_CLUSTER_VERSION),
        MountBlob(OTHER, OLD.facts.blobs[0], APP),
        MarkBlobs(OTHER, OLD.facts.blobs, 1000),
        AddLeaseHolder("eu-1"),
        SaveCursor("toy", 1),
        ExpireManifests(START_MS, 0),
        TrimEvents(0, 0),
    ):
        state.apply(command)
        assert state.events() == before, command
    for command in (
        unknown,
        NEW.expecting(ABSENT),
        DeleteTag(APP, V1, NEW.digest),
        DeleteTag(APP, Tag("absent"), None),
        DeleteManifest(APP, unknown.digest),
        DeleteBlob(APP, OLD.facts.blobs[0]),
        MoveTags((TagMove(APP, V1, OLD.digest, unknown.digest),), "rollback"),
        WriteResources((ResourceWrite("Toy", "new", b"{}"), ResourceWrite("Toy", "default", None, expected=0))),
    ):
        assert state.attempt(command).status is not ResultStatus.DONE
        assert state.events() == before, command


def test_retried_command_creates_its_events_once(state: Timeline) -> None:
    state.push(OLD)
    deletion = state.envelope(DeleteTag(APP, V1, None))
    result = state.deliver(deletion)
    state.apply(OLD)
    before = state.events()
    assert state.deliver(deletion) == result
    assert state.events() == before


def test_times_are_right_after_a_quiet_period(state: Timeline) -> None:
    later = START_MS + 3 * DAY_MS
    assert push_at(state, START_MS, later) == [START_MS, later]
    (tag,) = state.read(lambda txn: catalog.tags(txn, txn.repository_id(APP) or 0, "", 10))
    assert (tag.time_ms, tag.actor) == (later, "alice")
    state.now_ms = later + 5 * DAY_MS
    state.put_resource("DurabilityRule", b'{"repositories":["**"],"copies":2,"wait_on_push":true}')
    (resource,) = state.read(lambda txn: resources.list_resources(txn, "DurabilityRule"))
    assert state.events()[-1].time_ms == resource.time_ms == state.now_ms
    assert state.read(lambda txn: txn.policy()).set_ms == state.now_ms


def test_times_never_decrease_under_small_clock_skew(state: Timeline) -> None:
    offsets = (0, -1, -60_000, 500, 200, 501)
    times = push_at(state, *(START_MS + offset for offset in offsets))
    assert [time_ms - START_MS for time_ms in times] == [0, 0, 0, 500, 500, 501]


@pytest.mark.parametrize("error_ms", [5 * YEAR_MS, -5 * YEAR_MS], ids=["ahead", "behind"])
def test_clock_that_is_years_off_affects_only_its_own_events(state: Timeline, error_ms: int) -> None:
    times = [START_MS, START_MS + error_ms, START_MS + 2000]
    assert push_at(state, *times) == times


def test_event_from_a_fast_clock_is_not_undone_by_later_rollbacks(state: Timeline) -> None:
    for name, time_ms in (("a", START_MS), ("b", START_MS + 5 * YEAR_MS), ("c", START_MS + 2000)):
        state.now_ms = time_ms
        state.push(image(name, "v1"))
    assert (
        state.read(
            lambda txn: events.targets_at(txn, APP.value, events.cursor_at(txn, START_MS + 3000, START_MS + 4000))
        )
        == {}
    )


def test_pages_cover_every_event_once(state: Timeline) -> None:
    assert cursors(read(state, None)) == ([], 0, False)
    state.push(image("old", "a", "b", "c", "d"))
    assert cursors(read(state, None, 2)) == cursors(read(state, 0, 2)) == ([1, 2], 2, True)
    assert cursors(read(state, 2, 2)) == ([3, 4], 4, True)
    assert cursors(read(state, 3, 2)) == ([4, 5], 5, False)
    assert cursors(read(state, 5, 2)) == ([], 5, False)
    with pytest.raises(CursorUnknown):
        read(state, 6)


def test_filters_select_by_repository_and_type(state: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("team/app", "team/sub/app", "solo"):  # Each push creates two events.
        state.push(image("old", "v1", repository=RepositoryName(name)))
    state.put_resource("Toy", b"{}")
    assert cursors(read(state, 0, repositories="team/*")) == ([1, 2], 7, False)
    assert cursors(read(state, 0, repositories="**")) == ([1, 2, 3, 4, 5, 6], 7, False)
    assert cursors(read(state, 0, repositories="team/**", types="tag.*")) == ([2, 4], 7, False)
    assert cursors(read(state, 0, 2, types="tag.*")) == ([2, 4], 4, True)
    assert cursors(read(state, 4, 2, types="tag.*")) == ([6], 7, False)
    monkeypatch.setattr(events, "MAX_SCANNED", 4)
    assert cursors(read(state, 0, types="resource.*")) == ([], 4, True)
    assert cursors(read(state, 4, types="resource.*")) == ([7], 7, False)


def recent(txn: ReadTxn, limit: int, projects: list[str] | None) -> list[int]:
    found, _ = events.recent_events(
        txn, None, limit, repositories="", types="", actor="", is_visible=lambda _: True, projects=projects
    )
    return [event.cursor for event in found]


def test_the_events_of_some_projects_cost_the_same_however_many_others_exist(state: Timeline) -> None:
    def read_all(txn: ReadTxn) -> None:
        projects = ["a", "b"]
        names, _ = events.upcoming_repositories(txn, None, projects)
        assert sorted(names) == ["a/app", "b/app"]
        assert cursors(events.read_events(txn, None, 3, is_visible=bool, projects=projects))[:2] == ([1, 2, 3], 3)
        assert recent(txn, 1000, projects) == [4, 3, 2, 1]

    for name in ("b/app", "a/app", "other/app"):
        state.push(image("old", "v1", repository=RepositoryName(name)))
    before = state.read(partial(sql_steps, read_all))
    state.push(image("old", *(f"t{number}" for number in range(100)), repository=RepositoryName("other/app")))
    assert state.read(partial(sql_steps, read_all)) < 1.1 * before


def test_a_full_page_of_recent_events_reads_few_older_ones(state: Timeline) -> None:
    steps = []
    for count in (10, 100):
        state.push(image("old", *(f"t{number}" for number in range(count))))
        steps.append(state.read(partial(sql_steps, partial(recent, limit=3, projects=None))))
    assert steps[1] < 1.1 * steps[0]


def test_tag_history_is_newest_first_and_omits_trimmed_events(state: Timeline) -> None:
    def history(before: int | None, limit: int) -> list[int]:
        return [each.cursor for each in state.read(lambda txn: events.tag_history(txn, APP.value, "v1", before, limit))]

    for command in (OLD, NEW, image("old", "v1", repository=OTHER), image("old", "v2")):
        state.push(command)
    state.apply(DeleteTag(APP, V1, None))
    assert (history(None, 10), history(None, 2), history(4, 2)) == ([8, 4, 2], [8, 4], [2])
    state.apply(TrimEvents(2, 0))
    assert history(None, 10) == [8, 4]


def test_targets_at_returns_the_tags_that_changed_after_a_time(state: Timeline) -> None:
    def targets(time_ms: int) -> dict[str, Digest | None]:
        return state.read(lambda txn: events.targets_at(txn, APP.value, events.cursor_at(txn, time_ms, state.now_ms)))

    state.push(image("old", "v1", "deleted", "unchanged"))
    state.now_ms += 1000
    state.push(image("new", "v1", "created"))
    state.push(image("newest", "v1"))
    state.push(image("new", "elsewhere", repository=OTHER))
    state.apply(DeleteTag(APP, Tag("deleted"), None))
    assert targets(START_MS) == targets(START_MS + 999) == {"v1": OLD.digest, "deleted": OLD.digest, "created": None}
    assert targets(START_MS - 1) == dict.fromkeys(["v1", "deleted", "unchanged", "created"])
    assert targets(START_MS + 1000) == {}
    state.apply(TrimEvents(4, 0))
    assert targets(START_MS)["v1"] == OLD.digest
    with pytest.raises(CursorExpired):
        targets(START_MS - 1)


def test_trimming_keeps_an_anchor_and_expires_older_cursors(state: Timeline) -> None:
    state.push(image("old", "a", "b", "c", "d"))
    before = state.events()
    state.apply(TrimEvents(3, 0))
    state.apply(TrimEvents(1, 0))  # A deposed leader may repeat an earlier command.
    assert state.read(events.anchor) == before[2]
    assert state.events() == state.events(3) == before[3:]
    for cursor in (0, 2):
        with pytest.raises(CursorExpired):
            read(state, cursor)


def test_cursors_and_the_hash_chain_continue_after_all_events_are_trimmed(state: Timeline) -> None:
    state.push(OLD)
    last = state.events()[-1]
    state.apply(TrimEvents(1000, 0))
    assert (state.events(), state.cursor()) == ([], 2)
    state.push(NEW)
    assert [each.cursor for each in state.events()] == [3, 4]
    assert_chained(state, last.hash)


def test_changed_history_policy_stops_a_stale_trim(state: Timeline) -> None:
    state.push(OLD)
    version = state.put_resource(SETTINGS_KIND, b'{"history":{"max_events":1}}')
    assert state.attempt(TrimEvents(2, 0)).reason is ResultReason.RESOURCE_CHANGED
    assert len(state.events()) == 3
    state.apply(TrimEvents(2, version))
    assert len(state.events()) == 1


def test_controller_cursor_never_moves_back(state: Timeline) -> None:
    saved = partial(events.controller_cursor, controller="toy")
    state.apply(SaveCursor("other", 9))
    assert state.read(saved) is None
    for cursor, expected in ((2, 2), (5, 5), (3, 5)):
        state.apply(SaveCursor("toy", cursor))
        assert state.read(saved) == expected
