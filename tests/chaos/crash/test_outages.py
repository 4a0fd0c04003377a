"""Tests which regions and links each outage affects, and how pauses in availability are measured."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from chaos.crash.outages import (
    OUTAGES,
    acknowledged_writes,
    blob_existed,
    build_outage,
    logged_writes,
    longest_gap,
    needs_quorum,
)
from chaos.harness.history import RegisterKey, WriteHistory
from consensus.leases import LEASE_SECONDS

pytestmark = pytest.mark.e2e

NAMES = ("eu", "us", "ap")
TAG = RegisterKey("tag", "library/one", "latest")


@pytest.mark.parametrize("kind", OUTAGES)
def test_outage_causes_election_only_if_leader_is_isolated(kind: str) -> None:
    outage = build_outage(kind, "us", NAMES, Random(1))
    assert outage.causes_election == ("us" in outage.isolated and kind != "cut-link")
    assert all({one, other} <= set(NAMES) and one != other for one, other in outage.pairs)


@pytest.mark.parametrize(
    ("kind", "isolated", "pairs"),
    [
        ("cut-leader", {"us"}, {("us", "eu"), ("eu", "us"), ("us", "ap"), ("ap", "us")}),
        ("block-from-leader", {"us"}, {("us", "eu"), ("us", "ap")}),
        ("block-to-leader", {"us"}, {("eu", "us"), ("ap", "us")}),
        ("cut-followers", set(), {("eu", "ap"), ("ap", "eu")}),
        ("freeze", {"us"}, set()),
        ("all", {"eu", "us", "ap"}, set()),
    ],
)
def test_outage_isolates_expected_regions_and_links(kind: str, isolated: set[str], pairs: set[tuple[str, str]]) -> None:
    outage = build_outage(kind, "us", NAMES, Random(1))
    assert (set(outage.isolated), set(outage.pairs)) == (isolated, pairs)


def test_cut_link_separates_leader_from_one_follower() -> None:
    outage = build_outage("cut-link", "us", NAMES, Random(1))
    (isolated,) = outage.isolated
    assert set(outage.pairs) == {("us", isolated), (isolated, "us")}
    assert not outage.causes_election


def test_acknowledged_writes_filters_by_address_and_interval() -> None:
    history = WriteHistory()
    for address, started, ended in (("eu", 1, 2), ("eu", 3, 5), ("eu", 4, 9), ("us", 3, 4), ("eu", 5, None)):
        write = history.begin(TAG, "sha256:0", started, address=address)
        if ended is not None:
            history.acknowledge(write, ended)
    assert acknowledged_writes(history, "eu", 2, 8) == [(3, 5, TAG)]
    assert acknowledged_writes(history, "us", 2, 8) == [(3, 4, TAG)]


def test_longest_gap_includes_both_ends_of_interval() -> None:
    assert longest_gap([], 1, 5) == 4
    assert longest_gap([2, 4, 2.5], 1, 4.5) == 1.5
    assert longest_gap([1.5], 1, 4.5) == 3


def test_blob_existed_requires_earlier_acknowledged_push() -> None:
    history, blob = WriteHistory(), RegisterKey("blob", "library/one", "sha256:0")
    history.acknowledge(history.begin(blob, "sha256:0", 1, address="eu"), 2)
    history.acknowledge(history.begin(TAG, "sha256:0", 1, address="eu"), 2)
    assert [blob_existed(history, blob, at) for at in (0.5, 1.5)] == [False, True]
    unacknowledged = RegisterKey("blob", "library/one", "sha256:1")
    history.begin(unacknowledged, "sha256:1", 1, address="eu")
    assert not blob_existed(history, unacknowledged, 2.5)
    assert not blob_existed(history, TAG, 2.5)  # Writing a tag again always goes through the log.


@pytest.mark.parametrize(
    ("kind", "value", "started", "expected"),
    [
        ("blob", "sha256:0", LEASE_SECONDS - 0.1, False),
        ("blob", "sha256:0", LEASE_SECONDS, True),
        ("blob", None, 0.1, True),
        ("manifest", "sha256:0", 0.1, True),
        ("tag", "sha256:0", 0.1, True),
    ],
)
def test_isolated_region_may_only_add_blobs_until_its_lease_expires(
    kind: Any, value: str | None, started: float, expected: bool
) -> None:
    history = WriteHistory()
    key = RegisterKey(kind, "library/one", "sha256:0")
    history.acknowledge(history.begin(key, value, started, address="eu"), started + 1)
    (write,) = acknowledged_writes(history, "eu", 0, 9)
    assert needs_quorum(history, write, isolated_at=0) == expected


def test_blob_does_not_show_that_the_log_is_available() -> None:
    history = WriteHistory()
    for key in (RegisterKey("blob", "library/one", "sha256:0"), TAG):
        history.acknowledge(history.begin(key, "sha256:0", 1, address="eu"), 2)
    assert logged_writes(history, "eu", 0, 3) == [(1, 2, TAG)]
