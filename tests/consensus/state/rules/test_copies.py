"""Tests that the late record of a copy never names a store that may have deleted the blob."""

import pytest
from msgspec.structs import asdict

from consensus.state.commands.base import Command
from consensus.state.commands.blobs import (
    BlobCopy,
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    RecordBlobs,
    RecordCopies,
)
from consensus.state.commands.manifests import PutCopiedManifest, StoredCopies
from tests.support.consensus.images import BLOB_BYTES, ImageNode, digest, manifest
from tests.support.consensus.state_node import REPOSITORY, STORES

LAYER = digest("layer")
OTHER = digest("other")
FIRST, SECOND, *_ = STORES
UPLOAD = RecordBlobs(REPOSITORY, FIRST, (BlobDescriptor(LAYER, BLOB_BYTES),))
DURABLE_COPY = RecordBlobs(REPOSITORY, SECOND, UPLOAD.blobs, create_links=False)


@pytest.mark.parametrize(
    ("meanwhile", "is_recorded"),
    [
        ([], True),
        ([DeleteBlob(REPOSITORY, LAYER)], False),
        ([DeleteBlob(REPOSITORY, LAYER), UPLOAD], False),
        ([DURABLE_COPY, DropBlobLocations(SECOND, (LAYER,), denied=True)], False),
    ],
)
def test_copy_is_recorded_only_if_its_blob_is_unchanged(
    images: ImageNode, meanwhile: list[Command], is_recorded: bool
) -> None:
    images.run(UPLOAD, RecordBlobs(REPOSITORY, FIRST, (BlobDescriptor(OTHER, BLOB_BYTES),)))
    copies = tuple(BlobCopy(blob, SECOND, images.state.applied) for blob in (LAYER, OTHER))
    images.run(*meanwhile, RecordCopies(copies))

    recorded = images.views.read_blocking(lambda txn: txn.blobs_in_store(SECOND, [LAYER, OTHER]))
    assert recorded == ({LAYER, OTHER} if is_recorded else {OTHER})


def test_entry_of_a_manifest_records_its_copies_and_reports_each_region_once(images: ImageNode) -> None:
    plain = manifest("image", "v1", blobs=["layer"])
    copied = PutCopiedManifest(**asdict(plain), copies=(StoredCopies(SECOND, (LAYER,)),), regions=("eu", "us"))
    images.run(UPLOAD)
    images.refuse(copied.expecting(OTHER))

    images.run(copied, copied)

    assert set(images.views.read_blocking(lambda txn: txn.blob_locations(LAYER))) == {FIRST, SECOND}
    events = images.connection.execute("SELECT region, tag FROM events WHERE type = 'image.replicated'")
    assert events.fetchall() == [("eu", "v1"), ("us", "v1")]
