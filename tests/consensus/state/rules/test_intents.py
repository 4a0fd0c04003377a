"""Tests of the state machine's checks on the records of blobs that were acknowledged under a write intent."""

import pytest
from msgspec.structs import replace

from consensus.log.port import Entry
from consensus.model.members import Member, Membership
from consensus.model.names import RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.state.commands.base import Envelope, ResultReason, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, DeleteBlob, MountBlob, RecordBlobs
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.codec import encode
from consensus.state.commands.images import PurgeImages
from consensus.state.commands.intents import EndIntents, OpenIntent, PendingBlob, RecordFirstBlob, RecordPendingBlobs
from consensus.version import FIRST_BLOB_VERSION
from tests.support.consensus.images import BLOB_BYTES, ImageNode, digest, manifest, resource
from tests.support.consensus.state_node import STORES

APP = RepositoryName("team/app")
SOURCE = RepositoryName("team/source")
INTENT = "1" * 32
LAYER = BlobDescriptor(digest("layer"), BLOB_BYTES)
IMAGE = manifest("b", "v1", into=APP.value, blobs=["layer"])
HOLDER = Member("ap-1", "2" * 16, "ap")
MEMBERSHIP = Membership("c" * 32, 1, (Member("eu-1", "1" * 16, "eu", voter=True), HOLDER))


def change_members(images: ImageNode, membership: Membership) -> None:
    payload = replace(membership, actor="test").encode()
    images.state.apply([Entry(images.state.applied + 1, payload, is_membership=True)])


def count(images: ImageNode, table: str) -> int:
    return int(images.connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


def batch(*records: PendingBlob) -> RecordPendingBlobs:
    return RecordPendingBlobs(records)


@pytest.fixture
def upload(images: ImageNode) -> PendingBlob:
    change_members(images, MEMBERSHIP)
    images.run(manifest("a", into=APP.value), OpenIntent(INTENT, APP, HOLDER.name, STORES[0]))
    return PendingBlob(INTENT, images.state.applied, APP, STORES[0], LAYER)


def test_record_can_be_repeated_until_its_blob_is_deleted(images: ImageNode, upload: PendingBlob) -> None:
    images.run(batch(upload), batch(upload), DeleteBlob(APP, LAYER.digest))
    assert images.refuse(batch(upload)).reason is ResultReason.SUPERSEDED
    images.run(batch(replace(upload, after_index=images.state.applied)))
    assert count(images, "links") == 1


def test_purge_supersedes_the_record_of_a_blob_that_has_no_link(images: ImageNode, upload: PendingBlob) -> None:
    images.run(PurgeImages(APP, (), (LAYER.digest,)))
    assert images.refuse(batch(upload)).reason is ResultReason.SUPERSEDED


def test_fences_end_with_the_last_intent(images: ImageNode, upload: PendingBlob) -> None:
    other = OpenIntent("2" * 32, APP, "eu-1", STORES[1])
    images.run(other, batch(upload), DeleteBlob(APP, LAYER.digest), EndIntents((other.intent,)))
    assert count(images, "intent_fences") == 1
    images.run(EndIntents((INTENT,)))
    assert count(images, "intent_fences") == 0
    assert images.refuse(batch(upload)).reason is ResultReason.SUPERSEDED


def test_intent_covers_only_its_repository(images: ImageNode, upload: PendingBlob) -> None:
    assert images.refuse(batch(replace(upload, repository=SOURCE))).reason is ResultReason.SUPERSEDED


def test_removing_a_member_ends_its_intents(images: ImageNode, upload: PendingBlob) -> None:
    change_members(images, MEMBERSHIP.with_member(replace(HOLDER, leaving=True)))
    images.run(OpenIntent("2" * 32, APP, HOLDER.name, STORES[0]))
    assert count(images, "write_intents") == 1

    change_members(images, MEMBERSHIP.without(HOLDER.name))
    images.run(OpenIntent("3" * 32, APP, HOLDER.name, STORES[0]))
    assert count(images, "write_intents") == 0
    assert images.refuse(batch(upload)).reason is ResultReason.SUPERSEDED


def test_mount_needs_its_source(images: ImageNode, upload: PendingBlob) -> None:
    images.run(manifest("b", into="other/app", blobs=["layer"]))
    assert images.refuse(batch(replace(upload, source=SOURCE))).reason is ResultReason.BLOB_UNKNOWN


@pytest.mark.parametrize(("region", "links"), [("ap", 0), ("us", 1)])
def test_upload_in_a_denied_region_is_recorded_in_no_repository(
    images: ImageNode, upload: PendingBlob, region: str, links: int
) -> None:
    images.run(resource(RESIDENCY_KIND, repositories=["team/**"], denied_regions=["ap"]))
    index = images.state.applied + 1
    images.state.apply([Entry(index, encode(Envelope(1, index, index - 1, 1, batch(upload), region=region)))])
    assert (count(images, "links"), count(images, "blob_locations")) == (links, 1)


def test_batch_with_a_failing_record_changes_nothing(images: ImageNode, upload: PendingBlob) -> None:
    mount = replace(upload, blob=BlobDescriptor(digest("unknown"), BLOB_BYTES), source=SOURCE)
    assert images.refuse(batch(upload, mount)).reason is ResultReason.BLOB_UNKNOWN
    assert count(images, "blobs") == 0


def test_manifest_records_its_pending_blobs(images: ImageNode, upload: PendingBlob) -> None:
    assert images.propose(replace(IMAGE, pending=(upload,))).status is ResultStatus.DONE
    assert (count(images, "links"), count(images, "blob_locations"), count(images, "pending_links")) == (1, 1, 0)


def test_manifest_cannot_revive_a_deleted_blob(images: ImageNode, upload: PendingBlob) -> None:
    images.run(batch(upload), DeleteBlob(APP, LAYER.digest))
    assert images.refuse(replace(IMAGE, pending=(upload,))).reason is ResultReason.BLOB_UNKNOWN


def test_manifest_that_fails_records_no_blob(images: ImageNode, upload: PendingBlob) -> None:
    conflicting = replace(IMAGE, pending=(upload,), expected=digest("other"))
    assert images.refuse(conflicting).reason is ResultReason.TAG_MOVED
    assert count(images, "blobs") == 0


@pytest.mark.parametrize("membership", [None, MEMBERSHIP], ids=["standalone", "member"])
def test_first_blob_opens_an_intent_only_if_it_is_recorded(images: ImageNode, membership: Membership | None) -> None:
    if membership:
        change_members(images, membership)
    images.run(RaiseClusterVersion(FIRST_BLOB_VERSION))
    unknown = RecordFirstBlob(MountBlob(APP, LAYER.digest, SOURCE), INTENT, HOLDER.name, STORES[0])
    assert images.refuse(unknown).reason is ResultReason.BLOB_UNKNOWN
    assert count(images, "write_intents") == 0

    images.run(replace(unknown, first=RecordBlobs(APP, STORES[0], (LAYER,))))
    assert (count(images, "links"), count(images, "write_intents")) == (1, 1)


def test_first_blob_of_a_removed_member_opens_no_intent(images: ImageNode) -> None:
    change_members(images, MEMBERSHIP)
    first = RecordBlobs(APP, STORES[0], (LAYER,))
    images.run(RaiseClusterVersion(FIRST_BLOB_VERSION), RecordFirstBlob(first, INTENT, "removed", STORES[0]))
    assert (count(images, "links"), count(images, "write_intents")) == (1, 0)
