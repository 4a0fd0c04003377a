"""Tests that the late record of a copy never names a store that may have deleted the blob."""

import pytest

from consensus.state.commands.base import Command
from consensus.state.commands.blobs import (
    BlobCopy,
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    RecordBlobs,
    RecordCopies,
)
from tests.support.consensus.images import BLOB_BYTES, ImageNode, digest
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
