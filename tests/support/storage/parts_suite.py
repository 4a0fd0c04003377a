"""Shared tests of the part digests that a store computes. Subclass it alongside `StoreSuite`."""

from __future__ import annotations

import pytest

from consensus.model.parts import PartHasher
from consensus.state.commands.blobs import BlobDescriptor
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.suite import Stores


def fact_of(content: bytes) -> BlobDescriptor:
    parts = PartHasher()
    parts.update(content)
    return BlobDescriptor(typed_digest(content), len(content), parts.digests(len(content)))


class PartsSuite:
    """Tests of the part digests that `Upload.commit` returns."""

    @pytest.mark.parametrize("offsets", [(), (5,), (16384, 3 * MIB), (4 * MIB - 1, 4 * MIB, 4 * MIB + 1, 8 * MIB)])
    async def test_part_digests_do_not_depend_on_where_the_upload_was_suspended(
        self, stores: Stores, offsets: tuple[int, ...]
    ) -> None:
        content = noise(8 * MIB + 77)
        upload = await stores.uploads.begin()
        for offset in (*offsets, len(content)):
            await upload.write(content[upload.offset : offset])
            await upload.suspend()
            upload = await stores.other_uploads.resume(upload.upload_id)
        assert await upload.commit(typed_digest(content)) == fact_of(content)
        again = await stores.uploads.resume(upload.upload_id)
        assert await again.commit(typed_digest(content)) == fact_of(content)
