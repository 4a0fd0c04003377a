"""Test stores in a bucket of a real S3 server or of another service. Each test uses its own key prefix."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Literal, Self

import msgspec

from bench.harness.s3_server import SeaweedServer, seaweed_server
from chaos.harness.node import Settings
from chaos.harness.seaweed import WARM_UP_WRITES
from consensus.system import entropy
from node.config.buckets import BucketConfig, S3Config
from node.storage.bucket.cleanup import MIN_AGE_SECONDS, BucketCleanup, CleanupResult
from node.storage.bucket.s3 import S3Client
from node.storage.bucket.services import connect
from node.storage.bucket.store import BucketStore
from node.storage.bucket.uploads import BucketUploads
from node.storage.uploads import FilesystemUploads
from tests.support.storage.suite import STORE_ID, Stores
from tests.support.waiting import TIMEOUT_SECONDS

BUCKET = "meridian-tests"
PART_BYTES = 5 * 1024 * 1024  # The smallest part size that S3 accepts.
# SeaweedFS 4.18 locks a key during a write. The losers of a race sleep and then race again, after 2, 4.5, 8 and 12 s.
# With more writers, the last one can take longer than a node waits for a response.
RACING_WRITERS = 3


def settings(server: SeaweedServer, prefix: str = "", endpoint: str = "") -> S3Config:
    return S3Config(
        bucket=BUCKET,
        endpoint=endpoint or server.endpoint,
        credentials=str(server.credentials),
        path_style=True,
        prefix=prefix,
        part_bytes=PART_BYTES,
    )


def node_settings(config: BucketConfig) -> Settings:
    """Return the settings of a node that stores its blobs in this bucket."""
    return {f"{config.section}.{key}": value for key, value in msgspec.structs.asdict(config).items()}


@contextmanager
def with_bucket(directory: Path) -> Iterator[SeaweedServer]:
    """Start an S3 server and create the test bucket."""
    with seaweed_server(directory) as server, connected(settings(server)) as s3:
        s3.wait(s3.call("create_bucket"))
        wait_until_writable(server)
        yield server


def wait_until_writable(server: SeaweedServer) -> None:
    """Wait out the delay of writes after a start, which is longer than a node waits."""
    with connected(settings(server)) as s3:
        for _ in range(WARM_UP_WRITES):
            s3.wait(s3.call("put_object", seconds=TIMEOUT_SECONDS, Key="warm-up", Body=b"content"))
        s3.wait(s3.call("delete_object", Key="warm-up"))


@contextmanager
def connected(config: S3Config) -> Iterator[S3Client]:
    s3 = S3Client(config).open()
    try:
        yield s3
    finally:
        s3.close()


def with_new_prefix[AnyConfig: BucketConfig](config: AnyConfig) -> AnyConfig:
    return msgspec.structs.replace(config, prefix=f"{entropy.token_bytes(8).hex()}/")


class StoresInBucket:
    """Creates the stores of one node.

    Each call of `store` simulates another process of the node.
    """

    def __init__(self, settings: BucketConfig, data: Path, *, age_margin_seconds: float = 3600.0) -> None:
        self.settings = settings
        self.data = data
        self._age_margin_seconds = age_margin_seconds
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self.client = connect(self.settings)
        self._stack.callback(self.client.close)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def store(self, *, min_free_bytes: int = 0) -> BucketStore:
        self.data.mkdir(exist_ok=True)
        store = BucketStore(
            self.data,
            self.client,
            store_id=STORE_ID,
            node_id=self.data.name,
            min_free_bytes=min_free_bytes,
            age_margin_seconds=self._age_margin_seconds,
        )
        self._stack.callback(store.close)
        return store

    def clean_up(self, min_age_seconds: float = MIN_AGE_SECONDS) -> CleanupResult:
        """List the bucket, and run one round of the cleanup."""
        listing = self.store().listing
        self.client.wait(listing.renew())
        return self.client.wait(BucketCleanup(self.client, listing, min_age_seconds).run_round())

    def objects(self, prefix: str = "") -> list[str]:
        """Return the keys of all objects that start with `prefix`."""

        async def list_keys() -> list[str]:
            return [listed.key async for listed in self.client.objects(prefix)]

        return self.client.wait(list_keys())

    def unfinished_uploads(self) -> list[str]:
        """Return the keys of the data objects that have an unfinished multipart upload."""

        async def list_keys() -> list[str]:
            return [upload.key async for upload in self.client.unfinished_uploads("bytes/")]

        return self.client.wait(list_keys())

    def uploads(self, *, incarnation: str = "first start") -> BucketUploads:
        store = self.store()
        staged = FilesystemUploads.open(self.data / "uploads", store, incarnation=incarnation)
        return BucketUploads(store, staged)

    def stores(self) -> Stores:
        return Stores(self.store(), self.uploads(), self.uploads())


class BucketStores(StoresInBucket):
    """Creates the stores of one node in S3, with a random key prefix unless one is given."""

    def __init__(
        self,
        server: SeaweedServer,
        data: Path,
        *,
        age_margin_seconds: float = 3600.0,
        endpoint: str = "",
        prefix: str = "",
        encryption: Literal["", "AES256"] = "",
    ) -> None:
        config = settings(server, prefix or f"{entropy.token_bytes(8).hex()}/", endpoint)
        self.config = msgspec.structs.replace(config, encryption=encryption)
        super().__init__(self.config, data, age_margin_seconds=age_margin_seconds)

    def __enter__(self) -> Self:
        self.s3 = self.client = self._stack.enter_context(connected(self.config))
        return self

    def multipart_uploads(self) -> list[str]:
        """Return the ids of the unfinished multipart uploads."""
        entries = self.s3.wait(self.s3.call("list_multipart_uploads", Prefix=self.config.prefix)).get("Uploads", ())
        return [entry["UploadId"] for entry in entries]
