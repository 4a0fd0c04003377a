"""Tests that a quota counts a deleted blob from its deletion until garbage collection erases it."""

import pytest

from consensus.model.names import RepositoryName
from consensus.model.rules import SETTINGS_KIND
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import (
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    RecordBlobs,
    SweepBlobs,
)
from consensus.state.commands.images import RemoveImages, RestoreImages
from consensus.state.commands.manifests import DeleteManifest, ExpireManifests
from consensus.state.read.gc_queries import UNLINKED_KEEP_MS
from consensus.state.read.rules import quotas
from tests.support.consensus import invariants
from tests.support.consensus.images import BLOB_BYTES, ImageNode, digest, manifest, resource, steps
from tests.support.consensus.state_node import STORES

APP = RepositoryName("team/app")
COPY = RepositoryName("team/copy")
OTHER = RepositoryName("other/app")
LAYER = digest("layer")
DELETE = DeleteManifest(APP, digest("a"))
ERASE = DropBlobLocations(STORES[0], (LAYER,), denied=False)


def upload(repository: RepositoryName, store: int = 0) -> RecordBlobs:
    return RecordBlobs(repository, STORES[store], (BlobDescriptor(LAYER, BLOB_BYTES),))


def deleted_after(images: ImageNode, *commands: Command) -> int:
    """Apply commands, and return the deleted bytes of the project."""
    images.run(*commands)
    invariants.check(images.connection)
    return quotas.usage(images.connection, "team").deleted_bytes


@pytest.mark.parametrize("by_retention", [False, True])
def test_layer_counts_through_every_step_of_garbage_collection(images: ImageNode, by_retention: bool) -> None:
    assert deleted_after(images, manifest("a", into=APP.value, blobs=["layer"])) == 0
    removal = RemoveImages(APP, steps("a"), images.state.applied, 10**6, 0, "retention")
    assert deleted_after(images, removal if by_retention else DELETE) == BLOB_BYTES
    assert not quotas.is_counted(images.connection, "team", LAYER)
    assert deleted_after(images, ExpireManifests(10**6, 0)) == BLOB_BYTES
    mark = MarkBlobs(APP, (LAYER,), images.state.applied)
    assert deleted_after(images, mark, SweepBlobs(APP, (LAYER,), 10**6)) == BLOB_BYTES
    assert deleted_after(images, ERASE) == 0


def test_restored_layer_counts_as_used_again(images: ImageNode) -> None:
    images.run(manifest("a", into=APP.value, blobs=["layer"]))
    before = quotas.usage(images.connection, "team")
    assert deleted_after(images, DELETE, RestoreImages(APP, steps("a"), "undo")) == 0
    assert quotas.usage(images.connection, "team") == before


def test_layer_counts_once_and_only_when_no_image_of_the_quota_has_it(images: ImageNode) -> None:
    images.run(manifest("a", into=APP.value, blobs=["layer"]), manifest("b", into=COPY.value, blobs=["layer"]))
    assert deleted_after(images, DELETE) == 0
    assert deleted_after(images, DeleteManifest(COPY, digest("b"))) == BLOB_BYTES
    assert deleted_after(images, DeleteBlob(APP, LAYER)) == BLOB_BYTES
    assert deleted_after(images, DeleteBlob(COPY, LAYER)) == BLOB_BYTES


def test_blob_without_a_manifest_counts_until_the_first_store_erases_it(images: ImageNode) -> None:
    assert deleted_after(images, upload(APP), upload(APP, store=1)) == 0
    assert deleted_after(images, DeleteBlob(APP, LAYER)) == BLOB_BYTES
    assert deleted_after(images, ERASE) == 0


def test_layer_that_only_another_project_keeps_does_not_count(images: ImageNode) -> None:
    assert deleted_after(images, upload(OTHER), manifest("a", into=APP.value, blobs=["layer"]), DELETE) == BLOB_BYTES
    assert deleted_after(images, DeleteBlob(APP, LAYER)) == 0


def test_blob_that_is_uploaded_again_before_it_is_erased_stops_counting(images: ImageNode) -> None:
    assert deleted_after(images, upload(APP), DeleteBlob(APP, LAYER), upload(OTHER)) == 0


def test_refused_blob_counts_until_it_is_erased(images: ImageNode) -> None:
    images.run(manifest("a", into=APP.value), resource(SETTINGS_KIND, "default", require_project=True))
    for _ in range(2):
        assert images.propose(upload(APP)).violation
        assert deleted_after(images) == BLOB_BYTES
    assert deleted_after(images, ERASE) == 0


def rows(images: ImageNode, table: str) -> int:
    return int(images.connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


def metadata_bytes(images: ImageNode) -> int:
    return quotas.usage(images.connection, "team").metadata_bytes


def test_row_of_a_collected_blob_is_charged_until_it_is_deleted(images: ImageNode) -> None:
    images.run(upload(APP), DeleteBlob(APP, LAYER), ERASE, ExpireManifests(UNLINKED_KEEP_MS - 1, 0))
    assert (rows(images, "blobs"), metadata_bytes(images)) == (1, 512 + 128)
    images.run(ExpireManifests(2 * UNLINKED_KEEP_MS, 0))
    assert (rows(images, "blobs"), metadata_bytes(images)) == (0, 512)
    assert deleted_after(images, upload(APP)) == 0


def test_row_of_a_blob_stays_while_a_store_has_the_blob(images: ImageNode) -> None:
    images.run(upload(APP), upload(APP, store=1), DeleteBlob(APP, LAYER), ERASE)
    images.run(ExpireManifests(2 * UNLINKED_KEEP_MS, 0))
    assert rows(images, "blobs") == 1
    images.run(DropBlobLocations(STORES[1], (LAYER,), denied=False), ExpireManifests(3 * UNLINKED_KEEP_MS, 0))
    assert rows(images, "blobs") == 0


def test_row_of_a_blob_that_is_pushed_again_stays(images: ImageNode) -> None:
    images.run(upload(APP), DeleteBlob(APP, LAYER), ERASE, upload(OTHER), ExpireManifests(2 * UNLINKED_KEEP_MS, 0))
    assert (rows(images, "blobs"), metadata_bytes(images)) == (1, 512)


def test_row_of_a_subject_is_deleted_with_its_last_referrer(images: ImageNode) -> None:
    images.run(manifest("a", into=APP.value, subject="absent"), manifest("b", into=APP.value, subject="absent"), DELETE)
    assert rows(images, "subjects") == 1
    images.run(DeleteManifest(APP, digest("b")))
    assert rows(images, "subjects") == 0
