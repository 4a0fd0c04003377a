"""A subprocess that measures the memory use of the S3 store.

Run it as `python -m tests.support.storage.s3_worker DATA ENDPOINT CREDENTIALS`. It uploads UPLOAD_BYTES, reads them
back, and prints the increase of its peak memory use in bytes.
"""

from __future__ import annotations

import asyncio
import hashlib
import sys
from pathlib import Path

from bench.harness.s3_server import SeaweedServer
from consensus.model.names import Digest
from node.storage.bucket.reader import BucketReader
from tests.support.content import MIB
from tests.support.storage.buckets import BucketStores
from tests.support.storage.worker import peak_bytes

UPLOAD_BYTES = 384 * MIB


async def main(data: Path, server: SeaweedServer) -> None:
    with BucketStores(server, data) as buckets:
        store, uploads = buckets.store(), buckets.uploads()
        expected, chunk_bytes = hashlib.sha256(), 200_000
        before = peak_bytes()
        upload = await uploads.begin()
        for number in range(UPLOAD_BYTES // chunk_bytes):
            chunk = number.to_bytes(8, "big") * (chunk_bytes // 8)
            expected.update(chunk)
            await upload.write(chunk)
        size_bytes = (await upload.commit(Digest("sha256", expected.hexdigest()))).size_bytes
        reader = await store.open(Digest("sha256", expected.hexdigest()))
        assert isinstance(reader, BucketReader)
        reader.expect(size_bytes)
        actual = hashlib.sha256()
        for offset in range(0, size_bytes, MIB):
            actual.update(await reader.read(offset, MIB))
        assert actual.digest() == expected.digest()
        print(peak_bytes() - before)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), SeaweedServer(sys.argv[2], Path(sys.argv[3]), 0)))
