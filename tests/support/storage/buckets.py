"""Test stores in a bucket of a real S3 server. Each test uses its own key prefix."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Literal

import msgspec

from bench.harness.s3_server import SeaweedServer, seaweed_server
from chaos.harness.node import Settings
from consensus.system import entropy
from node.config.schema import S3Config
from node.storage.bucket.s3 import S3Client
from node.storage.bucket.store import BucketStore
from node.storage.bucket.uploads import BucketUploads
from node.storage.uploads import FilesystemUploads
from tests.support.storage.suite import STORE_ID, Stores

BUCKET = "meridian-tests"
PART_BYTES = 5 * 1024 * 1024  # The smallest part size that S3 accepts.


def settings(server: SeaweedServer, prefix: str = "", endpoint: str = "") -> S3Config:
    return S3Config(
        bucket=BUCKET,
        endpoint=endpoint or server.endpoint,
        credentials=str(server.credentials),
        path_style=True,
        prefix=prefix,
        part_bytes=PART_BYTES,
    )


def node_settings(config: S3Config) -> Settings:
    """Return the settings of a node that stores its blobs in this bucket."""
    return {f"s3.{key}": value for key, value in msgspec.structs.asdict(config).items()}


@contextmanager
def with_bucket(directory: Path) -> Iterator[SeaweedServer]:
    """Start an S3 server and create the test bucket."""
    with seaweed_server(directory) as server, connected(settings(server)) as s3:
        s3.wait(s3.call("create_bucket"))
        yield server


@contextmanager
def connected(config: S3Config) -> Iterator[S3Client]:
    s3 = S3Client(config).open()
    try:
        yield s3
    finally:
        s3.close()


class BucketStores:
    """Creates the S3 stores of one node, with a random key prefix unless one is given.

    Each call of `store` simulates another process of the node.
    """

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
        self.data = data
        config = settings(server, prefix or f"{entropy.token_bytes(8).hex()}/", endpoint)
        self.config = msgspec.structs.replace(config, encryption=encryption)
        self._age_margin_seconds = age_margin_seconds
        self._stack = ExitStack()

    def __enter__(self) -> BucketStores:
        self.s3 = self._stack.enter_context(connected(self.config))
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def store(self, *, min_free_bytes: int = 0) -> BucketStore:
        self.data.mkdir(exist_ok=True)
        store = BucketStore(
            self.data,
            self.s3,
            store_id=STORE_ID,
            node_id=self.data.name,
            min_free_bytes=min_free_bytes,
            age_margin_seconds=self._age_margin_seconds,
        )
        self._stack.callback(store.close)
        return store

    def objects(self, prefix: str = "") -> list[str]:
        """Return the keys of all objects that start with `prefix`."""
        full_prefix = self.config.prefix + prefix
        entries = self.s3.wait(self.s3.call("list_objects_v2", Prefix=full_prefix)).get("Contents", ())
        return [entry["Key"].removeprefix(self.config.prefix) for entry in entries]

    def multipart_uploads(self) -> list[str]:
        """Return the ids of the unfinished multipart uploads."""
        entries = self.s3.wait(self.s3.call("list_multipart_uploads", Prefix=self.config.prefix)).get("Uploads", ())
        return [entry["UploadId"] for entry in entries]

    def uploads(self, *, incarnation: str = "first start") -> BucketUploads:
        store = self.store()
        staged = FilesystemUploads.open(self.data / "uploads", store, incarnation=incarnation)
        return BucketUploads(store, staged)

    def stores(self) -> Stores:
        return Stores(self.store(), self.uploads(), self.uploads())
