"""The destination for backups in a bucket. It is imported on demand."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Iterable
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import msgspec

from node.config.buckets import AzureConfig, BucketConfig, S3Config, bucket_type
from node.config.unit_fields import convert_with_units
from node.features.operations.backup.destination import PARTIAL_PREFIX, Destination, ListedFile
from node.features.operations.backup.streams import BackupError, Chunks, DamagedContent, regroup
from node.runtime import threads
from node.storage.bucket import MAX_OBJECT_PARTS
from node.storage.bucket.client import BucketClient, BucketErrorResponse, ListingPage, PartTag
from replication.stores import StoreError


def bucket_settings(location: str) -> BucketConfig:
    """Parse `SCHEME://BUCKET/PREFIX?OPTIONS`, whose options are keys of the service's section. Raises BackupError."""
    section = bucket_type(location)
    assert section
    try:
        url = urlsplit(location)
        options = dict(parse_qsl(url.query))
        directory = url.path.strip("/")
        prefix = f"{directory}/" if directory else ""
        defaults = {"path_style": "endpoint" in options} if section is S3Config else {}
        name_key = "container" if section is AzureConfig else "bucket"
        values = {**defaults, **options, name_key: url.netloc, "prefix": prefix}
        settings: BucketConfig = convert_with_units(values, section, strict=False)
    except (ValueError, msgspec.ValidationError) as error:
        raise BackupError(f"invalid destination {location}: {error}") from error

    if not url.netloc:
        raise BackupError(f"invalid destination {location}: expected the name of a {name_key} after ://")
    if isinstance(settings, AzureConfig) and not settings.account:
        raise BackupError(f"invalid destination {location}: add ?account=NAME with the name of the storage account")
    if isinstance(settings, S3Config) and settings.encryption_problem:
        raise BackupError(f"invalid destination {location}: {settings.encryption_problem}")
    return settings


class BucketDestination(Destination):
    """A `Destination` below a prefix of a bucket."""

    def __init__(self, client: BucketClient) -> None:
        client.is_for_backups = True
        self._client = client
        self._part_bytes = client.settings.part_bytes

    async def read(self, name: str) -> Chunks:
        """See `Destination.read`."""
        try:
            stored = await self._run(self._client.head(name))
            for start in range(0, stored.size_bytes, self._part_bytes):
                end = min(stored.size_bytes, start + self._part_bytes)
                yield await self._run(self._client.read(name, start, end))
        except BucketErrorResponse as error:
            if error.status == 404:
                raise DamagedContent("missing") from error
            raise

    async def write(self, name: str, chunks: Chunks, size_bytes: int = 0, *, replace: bool = True) -> None:
        """See `Destination.write`."""
        part_bytes = max(self._part_bytes, size_bytes // (MAX_OBJECT_PARTS - 1))
        upload_id: str | None = None
        tags: list[PartTag] = []
        try:
            async for part, is_last in regroup(chunks, part_bytes):
                if is_last and not tags:
                    await self._run(self._client.put(name, part, replace=replace, is_data=True))
                    return

                if upload_id is None:
                    upload_id = await self._run(self._client.begin_multipart(name))
                tag = await self._run(self._client.put_part(name, upload_id, len(tags) + 1, part))
                tags.append(tag)

            assert upload_id
            await self._run(self._client.complete_multipart(name, upload_id, tags, replace=replace))
        except BaseException as error:
            if upload_id is not None:
                with suppress(StoreError):
                    await self._run(self._client.abort_multipart(name, upload_id))

            already_exists = isinstance(error, BucketErrorResponse) and error.is_conflict
            if replace or not already_exists:
                raise

    async def pages(self, prefix: str) -> AsyncIterator[dict[str, ListedFile]]:
        """See `Destination.pages`. Where the parts of uploads are objects, they are the partial files."""
        parts_prefix = self._client.parts_prefix if prefix == PARTIAL_PREFIX else ""
        pages = self._client.pages(parts_prefix or prefix)

        async def next_page() -> ListingPage | None:
            return await anext(pages, None)

        while page := await self._run(next_page()):
            objects = [listed for listed in page.objects if not parts_prefix or self._client.is_part(listed.key)]
            yield {listed.key: ListedFile(listed.size_bytes, listed.written_at) for listed in objects}

    async def delete(self, names: Iterable[str]) -> None:
        """See `Destination.delete`."""
        await self._run(self._client.delete(list(names)))

    async def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return await threads.wait_for_result(self._client.submit(work))
