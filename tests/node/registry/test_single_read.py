"""Tests that each registry operation makes one consistent read, or none if the log alone decides the result."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_MANIFEST, build_index, build_manifest, descriptor
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.proposer import Proposer
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.read.view import ReadTxn, StateReader
from node.errors import ManifestIncomplete, RegistryError
from node.registry.conditions import ANYTHING, Condition
from node.registry.manifest_push import ManifestPush
from node.registry.purposes import CONTINUATION
from node.registry.service import Registry
from tests.support.content import typed_digest
from tests.support.registries import APP, V1, NoFastReads, make_registry, manifest_push, standalone_replica

OTHER = RepositoryName("other")
LAYER = b"layer"
LAYER_DIGEST = typed_digest(LAYER)
ONE = typed_digest(b"one")
MISSING = Digest("sha256", "5" * 64)
SIZES = {LAYER_DIGEST: len(LAYER), ONE: len(b"one"), MISSING: 1}
OCI_INDEX = "application/vnd.oci.image.index.v1+json"


class CountingConsistency(NoFastReads):
    """A `Consistency` that counts reads."""

    def __init__(self, views: StateReader) -> None:
        self._views = views
        self.reads = 0

    async def read[T](self, query: Callable[[ReadTxn], T]) -> T:
        self.reads += 1
        return self._views.read_blocking(query)


def image(layer: Digest, condition: Condition | None = None) -> ManifestPush:
    content = build_manifest(descriptor(str(layer), SIZES[layer], "a/b"), [])
    return replace(manifest_push(content, condition or Condition()), media_type=IMAGE_MANIFEST)


def index(child: Digest, media_type: str) -> ManifestPush:
    content = build_index([descriptor(str(child), SIZES[child], media_type)])
    return replace(manifest_push(content), media_type=OCI_INDEX)


async def chunks() -> AsyncIterator[bytes]:
    yield LAYER


async def finish_twice(registry: Registry) -> None:
    progress = await registry.uploads.begin(CONTINUATION, APP, "sha256")
    for _ in range(2):
        await registry.uploads.finish(CONTINUATION, APP, progress.signed_id, chunks(), span=None, digest=LAYER_DIGEST)


TAG_EXISTS = Condition(match=ANYTHING)
UseCase = Callable[[Registry], Awaitable[object]]
USE_CASES: dict[str, tuple[int, UseCase]] = {
    "resolve": (1, lambda registry: registry.resolve(APP, V1)),
    "resolve missing tag": (1, lambda registry: registry.resolve(OTHER, V1)),
    "manifest": (1, lambda registry: registry.manifest(APP, V1)),
    "push": (0, lambda registry: registry.push_manifest(APP, image(LAYER_DIGEST))),
    "push with missing blob": (1, lambda registry: registry.push_manifest(APP, image(MISSING))),
    "conditional push": (1, lambda registry: registry.push_manifest(APP, image(LAYER_DIGEST, TAG_EXISTS))),
    "conditional push with missing blob": (1, lambda registry: registry.push_manifest(APP, image(MISSING, TAG_EXISTS))),
    "push index": (0, lambda registry: registry.push_manifest(APP, index(ONE, IMAGE_MANIFEST))),
    "push index of unknown types": (1, lambda registry: registry.push_manifest(APP, index(LAYER_DIGEST, "a/b"))),
    "delete tag": (1, lambda registry: registry.delete_tag(APP, V1, TAG_EXISTS)),
    "delete missing tag": (1, lambda registry: registry.delete_tag(APP, Tag("v2"), TAG_EXISTS)),
    "delete manifest": (1, lambda registry: registry.delete_manifest(APP, ONE)),
    "blob": (1, lambda registry: registry.blob(APP, LAYER_DIGEST, will_read=True)),
    "mount": (0, lambda registry: registry.mount_blob(CONTINUATION, OTHER, LAYER_DIGEST, APP)),
    "mount linked blob": (1, lambda registry: registry.mount_blob(CONTINUATION, APP, LAYER_DIGEST, OTHER)),
    "mount missing blob": (1, lambda registry: registry.mount_blob(CONTINUATION, APP, MISSING, OTHER)),
    "delete blob": (1, lambda registry: registry.delete_blob(APP, LAYER_DIGEST)),
    "tags": (1, lambda registry: registry.tags(APP, None, 10)),
    "repositories": (1, lambda registry: registry.repositories(None, 10)),
    "referrers": (1, lambda registry: registry.referrers(APP, ONE, None, None, 10)),
    "begin upload": (1, lambda registry: registry.uploads.begin(CONTINUATION, APP, "sha256")),
    "finish upload": (2, finish_twice),  # One read to begin and one for the retry. The first finish needs none.
}


@pytest.mark.e2e
@pytest.mark.parametrize(("times", "use_case"), USE_CASES.values(), ids=USE_CASES)
async def test_operation_makes_expected_number_of_reads(tmp_path: Path, times: int, use_case: UseCase) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        blob = BlobDescriptor(LAYER_DIGEST, len(LAYER))
        await Proposer(replica, "before").propose(RecordBlobs(APP, StoreId("b" * 32), (blob,)))
        await make_registry(replica, views).push_manifest(APP, manifest_push(b"one"))
        counting = CountingConsistency(views)
        with suppress(RegistryError):
            await use_case(make_registry(replica, views, counting))
        assert counting.reads == times


async def test_missing_child_of_unknown_type_is_reported_once(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        with pytest.raises(ManifestIncomplete) as caught:
            await make_registry(replica, views).push_manifest(APP, index(MISSING, "a/b"))
        assert caught.value.missing == (MISSING,)
