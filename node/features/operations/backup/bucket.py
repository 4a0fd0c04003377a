"""The destination for backups in an S3 bucket. It is imported on demand, because the S3 client is slow to load."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from typing import Any, TypeVar
from urllib.parse import parse_qsl, urlsplit

import msgspec

from node.config.schema import S3Config
from node.config.unit_fields import convert_with_units
from node.features.operations.backup.destination import ListedFile
from node.features.operations.backup.streams import BackupError, Chunks, DamagedContent, regroup
from node.runtime import threads
from node.storage.s3 import MAX_OBJECT_PARTS
from node.storage.s3.client import CONFLICT_STATUSES, TRANSFER_SECONDS, S3Connection, S3ErrorResponse
from node.storage.s3.links import delete_objects, list_pages
from replication.stores import StoreError

T = TypeVar("T")


def bucket_settings(location: str) -> S3Config:
    """Parse `s3://BUCKET/PREFIX?OPTIONS`, whose options are keys of the [s3] section. Raises BackupError."""
    try:
        url = urlsplit(location)
        options = dict(parse_qsl(url.query))
        directory = url.path.strip("/")
        prefix = f"{directory}/" if directory else ""
        settings = {"path_style": "endpoint" in options, **options, "bucket": url.netloc, "prefix": prefix}
        return convert_with_units(settings, S3Config, strict=False)
    except (ValueError, msgspec.ValidationError) as error:
        raise BackupError(f"invalid destination {location}: {error}") from error


class BucketDestination:
    """A `Destination` below a prefix of a bucket."""

    def __init__(self, s3: S3Connection) -> None:
        self._s3 = s3
        self._prefix = s3.settings.prefix
        self._part_bytes = s3.settings.part_bytes

    async def read(self, name: str) -> Chunks:
        """See `Destination.read`."""
        try:
            head = await self._call("head_object", name)
            size_bytes = head["ContentLength"]
            for start in range(0, size_bytes, self._part_bytes):
                end = min(size_bytes, start + self._part_bytes)
                yield await self._run(self._s3.read(self._prefix + name, start, end))
        except S3ErrorResponse as error:
            if error.status == 404:
                raise DamagedContent("missing") from error
            raise

    async def write(self, name: str, chunks: Chunks, size_bytes: int = 0, *, replace: bool = True) -> None:
        """See `Destination.write`. `replace` may be false only for a file of one part."""
        part_bytes = max(self._part_bytes, size_bytes // (MAX_OBJECT_PARTS - 1))
        upload_id: str | None = None
        parts: list[dict[str, Any]] = []
        try:
            async for part, is_last in regroup(chunks, part_bytes):
                md5 = await asyncio.to_thread(hashlib.md5, part, usedforsecurity=False)
                body = {"Body": part, "ContentMD5": base64.b64encode(md5.digest()).decode()}
                if is_last and not parts:
                    condition = {} if replace else {"IfNoneMatch": "*"}
                    await self._call("put_object", name, **body, **condition)
                    return

                if upload_id is None:
                    upload = await self._call("create_multipart_upload", name)
                    upload_id = upload["UploadId"]
                part_number = len(parts) + 1
                response = await self._call("upload_part", name, PartNumber=part_number, UploadId=upload_id, **body)
                parts.append({"PartNumber": part_number, "ETag": response["ETag"]})

            await self._call("complete_multipart_upload", name, MultipartUpload={"Parts": parts}, UploadId=upload_id)
        except BaseException as error:
            if upload_id is not None:
                with suppress(StoreError):
                    await self._call("abort_multipart_upload", name, UploadId=upload_id)

            already_exists = isinstance(error, S3ErrorResponse) and error.status in CONFLICT_STATUSES
            if replace or not already_exists:
                raise

    async def files(self, prefix: str) -> dict[str, ListedFile]:
        """See `Destination.files`."""

        async def list_all() -> dict[str, ListedFile]:
            files = {}
            async for page in list_pages(self._s3, prefix):
                for s3_object in page.get("Contents", ()):
                    name = s3_object["Key"].removeprefix(self._prefix)
                    files[name] = ListedFile(s3_object["Size"], s3_object["LastModified"].timestamp())
            return files

        return await self._run(list_all())

    async def delete(self, names: Iterable[str]) -> None:
        """See `Destination.delete`."""
        await self._run(delete_objects(self._s3, list(names)))

    async def _call(self, operation: str, name: str, **fields: Any) -> dict[str, Any]:
        return await self._run(self._s3.call(operation, seconds=TRANSFER_SECONDS, Key=self._prefix + name, **fields))

    async def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return await threads.wait_for_result(self._s3.submit(work))
