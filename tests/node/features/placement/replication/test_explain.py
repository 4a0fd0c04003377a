"""Tests for the explanations of why a blob is present or missing at a member."""

from __future__ import annotations

from typing import Any

from node.cluster.client import PresenceReply
from node.features.placement.replication.explain import (
    BlobDetails,
    lost_stores,
    member_blob_status,
    member_image_status,
)
from node.schemas.replication import MAX_LISTED, BlobPresence
from replication.reports import FailureReport, SourceReport, TransferReport

BLOB = BlobDetails("sha256:1", 100, ("store-eu",))


def presence_reply(name: str, *present: str, **fields: Any) -> PresenceReply:
    defaults: dict[str, Any] = {"in_flight": (), "waiting": (), "failures": (), "has_report": True, **fields}
    presence = BlobPresence(member=name, region=name, store_id=f"store-{name}", present=present, **defaults)
    return PresenceReply(name, name, f"store-{name}", presence)


def unreachable_reply(name: str, store: str = "") -> PresenceReply:
    return PresenceReply(name, "", store, None, "no response within 5 s")


def explain(reply: PresenceReply, *others: PresenceReply, blob: BlobDetails = BLOB) -> tuple[str, str]:
    status = member_blob_status(reply, blob, (reply, *others))
    return status.state, status.reason


FAILURE = FailureReport(digest="sha256:1", cause="SourcesUnreachable", reason="eu: refused", attempts=3, at_ms=0)
IN_FLIGHT = TransferReport(
    digest="sha256:1",
    size_bytes=100,
    received_bytes=40,
    verified_bytes=20,
    bytes_per_second=10.0,
    seconds=4.0,
    readers=1,
    requests=2,
    sources=(
        SourceReport(store="store-eu", member="eu", requests=2),
        SourceReport(store="store-zz", member="", requests=0),
    ),
    source_errors={},
)


def test_each_blob_state_has_its_own_reason() -> None:
    eu = presence_reply("eu", "sha256:1")
    assert explain(eu) == ("present", "present")
    assert explain(presence_reply("us"), eu) == ("missing", "to be fetched on the first pull; present on eu")
    assert explain(presence_reply("us", waiting=("sha256:1",)), eu)[1].startswith("queued for fetching; present on")
    assert explain(presence_reply("us", in_flight=(IN_FLIGHT,)), eu) == (
        "in_flight",
        "fetching: 40 of 100 bytes, 10 bytes/s, from eu, store-zz",
    )
    assert explain(presence_reply("us", failures=(FAILURE,)), eu) == (
        "missing",
        "fetch failed 3 times, most recently at 1970-01-01T00:00:00.000Z: SourcesUnreachable: eu: refused; "
        "present on eu",
    )
    denied_blob = BlobDetails("sha256:1", 100, ("store-eu",), frozenset({"us"}))
    denied_status = ("missing", "a residency rule denies the blob in this region")
    assert explain(presence_reply("us", failures=(FAILURE,)), eu, blob=denied_blob) == denied_status
    assert explain(presence_reply("us", has_report=False), eu)[1].startswith(
        "the member's replicator is not responding"
    )
    assert explain(unreachable_reply("us"), eu) == ("unreachable", "no response within 5 s")
    assert explain(unreachable_reply("eu", "store-eu")) == (
        "unreachable",
        "the log lists this member as a location, but it is unreachable: no response within 5 s",
    )


def test_reason_names_unreachable_members_that_might_have_blob() -> None:
    us = presence_reply("us")
    not_requested = "to be fetched on the first pull; "
    lost = "no member has the blob: its data is lost, or is on a disk that no member uses"
    assert explain(us, presence_reply("eu")) == ("missing", not_requested + lost)
    assert explain(presence_reply("eu"), us) == (
        "missing",
        f"the log lists this member as a location, but the blob is not in its store; {lost}",
    )
    reason = "no reachable member has the blob; of the locations in the log, eu is unreachable (no response within 5 s)"
    assert explain(us, unreachable_reply("eu", "store-eu")) == ("missing", not_requested + reason)
    reason = "no reachable member has the blob, and eu is unreachable (no response within 5 s)"
    assert explain(us, unreachable_reply("eu")) == ("missing", not_requested + reason)  # The store ID of eu is unknown.
    reason = "no reachable member has the blob, and ap is unreachable (no response within 5 s)"
    assert explain(us, unreachable_reply("ap", "store-ap"), presence_reply("eu")) == (
        "missing",
        not_requested + reason,
    )  # ap may have a copy.
    assert lost_stores(BLOB, (us, unreachable_reply("eu"))) == ("store-eu",)
    assert lost_stores(BLOB, (us, presence_reply("eu"))) == ()


def test_image_status_counts_blobs_and_limits_missing_list() -> None:
    blobs = [BlobDetails(f"sha256:{number}", 10, ("store-eu",)) for number in range(50)]
    in_flight = TransferReport(
        **{**{f: getattr(IN_FLIGHT, f) for f in IN_FLIGHT.__struct_fields__}, "received_bytes": 7}
    )
    eu, us = (
        presence_reply("eu", *(blob.digest for blob in blobs)),
        presence_reply("us", "sha256:0", in_flight=(in_flight,)),
    )
    status = member_image_status(us, blobs, (us, eu))
    assert (status.state, status.present_blobs, status.present_bytes, status.in_flight_bytes) == (
        "incomplete",
        1,
        10,
        7,
    )
    assert len(status.missing) == MAX_LISTED
    assert status.missing[0].reason.startswith("fetching: 7 of 10 bytes")
    complete = member_image_status(eu, blobs, (us, eu))
    assert (complete.state, complete.present_blobs, complete.present_bytes, complete.missing) == (
        "complete",
        50,
        500,
        (),
    )
    unreachable = member_image_status(unreachable_reply("ap"), blobs, (us, eu))
    assert (unreachable.state, unreachable.present_blobs, unreachable.missing) == ("unreachable", 0, ())
    assert unreachable.reason == "no response within 5 s"


def test_a_blob_that_a_denied_region_has_for_another_repository_is_no_leftover() -> None:
    shared = BlobDetails("sha256:2", 2, ("store-us",))
    blobs = [BLOB._replace(denied_regions=frozenset({"us"})), shared]
    for present, expected in (([shared.digest], 0), ([BLOB.digest, shared.digest], 1)):
        reply = presence_reply("us", *present)
        assert member_image_status(reply, blobs, [reply], is_denied=True).present_blobs == expected
