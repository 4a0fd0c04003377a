"""The queue of jobs, the stored results, and their removal together with the content that they describe."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from consensus.model.names import Tag
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, ExpireManifests
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.commands.scans import (
    FEED_KIND,
    AssignJobs,
    FinishJob,
    Job,
    JobKind,
    JobPriority,
    Notice,
    RecordMatches,
)
from tests.support.consensus.state_node import REPOSITORY, StateNode, put

FIRST, SECOND = (Job(JobKind.SCAN, REPOSITORY, put(each).digest) for each in (b"first", b"second"))
A, B, C = (f"pkg:pypi/{name}@1" for name in "abc")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as node:
        node.apply(put(b"first", "v1"))
        node.apply(put(b"second"))
        yield node


def rows(node: StateNode, columns: str, table: str) -> list[Any]:
    return sorted(node.views.read_blocking(lambda txn: txn.query(f"SELECT {columns} FROM {table}")))


def scan(node: StateNode, job: Job, *packages: str) -> int:
    node.apply(AssignJobs(((job, "eu"),), JobPriority.PUSH))
    return node.apply(FinishJob(job, b"result", packages))


def test_queued_job_keeps_its_best_priority_and_moves_only_from_the_named_member(node: StateNode) -> None:
    node.apply(AssignJobs(((FIRST, "eu"),), JobPriority.PUSH))
    node.apply(AssignJobs(((FIRST, "us"),), JobPriority.REQUEST))
    node.apply(AssignJobs(((FIRST, "us"),), JobPriority.BACKLOG, replaces="ap"))
    assert rows(node, "member, priority", "jobs") == [("eu", JobPriority.REQUEST)]
    node.apply(AssignJobs(((FIRST, "us"),), JobPriority.BACKLOG, replaces="eu"))
    assert rows(node, "member, priority", "jobs") == [("us", JobPriority.REQUEST)]


def test_job_that_two_members_finish_has_one_result_and_one_event(node: StateNode) -> None:
    node.apply(AssignJobs(((FIRST, "eu"),), JobPriority.PUSH))
    for body in (b"early", b"late"):
        node.apply(FinishJob(FIRST, body, (A,), (Notice("scan.cataloged", body.decode()),)))
    assert rows(node, "body", "job_results") == [(b"early",)]
    assert rows(node, "detail", "events WHERE type = 'scan.cataloged'") == [("early",)]
    assert not rows(node, "*", "jobs")


def test_package_stays_exactly_while_an_image_has_it(node: StateNode) -> None:
    scan(node, FIRST, A, B)
    scan(node, SECOND, B, C, C)
    node.apply(RecordMatches(((B, b"matches"),), 0))
    scan(node, FIRST, B)
    assert rows(node, "url, matches", "packages") == [(B, b"matches"), (C, None)]
    node.apply(DeleteManifest(REPOSITORY, SECOND.digest))
    node.apply(ExpireManifests(10**12, 0))
    assert rows(node, "url", "packages") == [(B,)]
    node.apply(put(b"third"))  # It gets the id that the expired content had, and must not inherit its result.
    assert len(rows(node, "*", "job_results")) == len(rows(node, "*", "image_package_sets")) == 1


def test_images_with_the_same_packages_share_a_set_until_the_last_one_goes(node: StateNode) -> None:
    scan(node, FIRST, A, B)
    scan(node, SECOND, B, A)
    assert len(rows(node, "*", "package_sets")) == 1

    for job, remaining_rows in ((FIRST, 2), (SECOND, 0)):
        node.apply(DeleteManifest(REPOSITORY, job.digest))
        node.apply(ExpireManifests(10**12, 0))
        assert len(rows(node, "*", "set_packages")) == len(rows(node, "*", "packages")) == remaining_rows
    assert not rows(node, "*", "package_sets")


def test_matches_against_replaced_feeds_are_refused(node: StateNode) -> None:
    scan(node, FIRST, A)
    node.apply(WriteResources((ResourceWrite(FEED_KIND, "new", b"{}"),)))
    with pytest.raises(AssertionError):
        node.apply(RecordMatches(((A, b"old"),), 0, is_last=True, feeds_digest="old"))
    assert rows(node, "matches", "packages") == [(None,)]
    assert rows(node, "feeds_digest", "matching") == [("",)]


def test_every_change_that_can_affect_a_verdict_advances_the_repository(node: StateNode) -> None:
    changes: tuple[Callable[[], int], ...] = (
        lambda: scan(node, FIRST),
        lambda: node.apply(put(b"first", "v2")),
        lambda: node.apply(DeleteTag(REPOSITORY, Tag("v2"), None)),
        lambda: node.apply(put(b"third")),
        lambda: node.apply(DeleteManifest(REPOSITORY, SECOND.digest)),
    )
    for change in changes:
        assert [(change(),)] == rows(node, "changed_index", "repositories")
