"""Finds the writes that only a halted member has, and exports their images. It changes nothing on the cluster.

The member and the cluster have the same events up to some cursor, which their hash chains reveal. The member's later
events are the lost writes.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import get_args

import httpx
import msgspec

from consensus.errors import ManifestDamaged
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.state.commands.scans import NoticeType
from consensus.state.read import events
from consensus.state.read.events import Event, EventType
from consensus.state.read.repository_names import current_name
from consensus.state.read.view import ReadTxn
from node.features.content.history.events import EventPage
from node.features.external.client.copy import CopyError, ImageCopier, ImageCopy
from node.features.external.client.layout import LayoutWriter, writing_layout
from node.features.external.client.session import RemoteError
from node.features.external.client.state_images import StateImages
from node.features.operations.divergence import queries
from node.management.operation import PREFIX
from node.schemas.api import MAX_PAGE_SIZE
from node.schemas.base import Schema
from node.telemetry.logs import timestamp
from replication.stores import BlobNotFound, BlobStore, StoreError

CHUNK_BYTES = 1024 * 1024

_NOT_WRITES = (EventType.IMAGE_REPLICATED, *get_args(NoticeType))  # They name an image, but do not change it.
_IMAGE_WRITES = (EventType.MANIFEST_PUSHED, EventType.MANIFEST_RESTORED, EventType.TAG_SET)


class SalvageError(Exception):
    """The histories cannot be compared, or the layout cannot be written."""


class LostWrite(Schema, frozen=True):
    """A change that only this member has. `name` is the changed object, and the other fields are those of its event."""

    type: str
    name: str
    digest: str
    time: str
    actor: str
    detail: str


class SalvageReport(Schema, frozen=True):
    """The result of a salvage.

    Attributes:
        server: The URL of the member with which this one was compared.
        exported: The tags and manifests that the layout has completely.
        not_exported: The reason for each tag or manifest that could not be exported, by its name.
    """

    server: str
    writes: list[LostWrite]
    exported: list[str]
    not_exported: dict[str, str]


async def last_common_cursor(txn: ReadTxn, cluster: httpx.AsyncClient) -> int:
    """Find by bisection the last event that both this member and the cluster have. Return 0 if there is none.

    Raises:
        SalvageError, httpx.HTTPError: the cluster's events cannot be read, or have been trimmed.
    """
    newest = _event_page(await _get_event(cluster, after="latest")).cursor
    low = events.anchor(txn).cursor
    high = min(events.latest_cursor(txn), int(newest))
    while low < high:
        middle = (low + high + 1) // 2
        cluster_hash = await _cluster_hash(cluster, middle)
        if cluster_hash is None or cluster_hash == queries.event_hash(txn, middle):
            low = middle
        else:
            high = middle - 1

    if low == 0:
        return 0
    cluster_hash = await _cluster_hash(cluster, low) if low == high else None
    if cluster_hash is None or cluster_hash != queries.event_hash(txn, low):
        raise SalvageError("cannot tell where the histories parted, because the events of that time are trimmed")
    return low


async def _cluster_hash(cluster: httpx.AsyncClient, cursor: int) -> bytes | None:
    """Return the chain hash of the cluster's event at a cursor, or None if the event has been trimmed."""
    response = await _get_event(cluster, after=cursor - 1)
    if response.status_code == 410:
        return None
    (event,) = _event_page(response).items
    return bytes.fromhex(event.hash)


async def _get_event(cluster: httpx.AsyncClient, *, after: int | str) -> httpx.Response:
    return await cluster.get(f"{PREFIX}/events", params={"after": after, "limit": 1})


def _event_page(response: httpx.Response) -> EventPage:
    if not response.is_success:
        raise SalvageError(f"cannot read the cluster's events (HTTP {response.status_code}): {response.text[:300]}")
    return msgspec.json.decode(response.content, type=EventPage)


def writes_after(txn: ReadTxn, cursor: int) -> list[Event]:
    """Return this member's events after a cursor, oldest first, without those that change nothing."""
    writes = []
    while (batch := events.read_events(txn, cursor, MAX_PAGE_SIZE)).events:
        writes += [event for event in batch.events if event.type not in _NOT_WRITES]
        cursor = batch.cursor
    return writes


def describe_write(event: Event) -> LostWrite:
    """Return an event as the report lists it."""
    name = event.repository or event.resource or "cluster"
    if event.repository and (event.tag or event.digest):
        name = _image_name(event.repository, _reference(event))
    return LostWrite(event.type, name, event.digest, timestamp(event.time_ms), event.actor, event.detail)


async def export_images(
    txn: ReadTxn, blobs: BlobStore, writes: Iterable[Event], directory: Path
) -> tuple[list[str], dict[str, str]]:
    """Export the written tags and manifests that this member still has, under their current names, as an OCI layout.

    Return the fields `exported` and `not_exported` of `SalvageReport`.

    Raises:
        SalvageError: the directory cannot be used as a layout.
    """
    images = {}
    for event in writes:
        if event.type in _IMAGE_WRITES:
            repository = RepositoryName(current_name(txn, event.repository, event.cursor))
            reference = _reference(event)
            if txn.resolve(repository, reference):
                images[_image_name(repository.value, reference)] = (repository, reference)

    source = _MemberImages(txn, blobs)
    not_exported = {}
    try:
        with writing_layout(directory) as layout:
            copier = ImageCopier(source, layout)
            for name, (repository, reference) in images.items():
                try:
                    if isinstance(reference, Tag):
                        await copier.copy(repository, reference, repository, [reference], source.tag_time)
                    else:
                        await _export_untagged(copier, layout, repository, reference)
                except (CopyError, ManifestDamaged) as error:
                    not_exported[name] = str(error)
    except RemoteError as error:
        raise SalvageError(f"{directory} {error}") from error
    except OSError as error:
        raise SalvageError(f"cannot write to {directory}: {error.strerror}") from error
    return [name for name in images if name not in not_exported], not_exported


async def _export_untagged(
    copier: ImageCopier, layout: LayoutWriter, repository: RepositoryName, reference: Digest
) -> None:
    digest: Digest | None = reference
    while digest:  # An import finds a referrer only through its subject, so the subject is exported too.
        copied = await copier.copy(repository, digest, repository)
        manifest = copied.manifests[digest]
        layout.add_untagged(repository, manifest)
        digest = manifest.parsed.facts.subject


def _reference(event: Event) -> Reference:
    return Tag(event.tag) if event.tag else Digest.parse(event.digest)


def _image_name(repository: str, reference: Reference) -> str:
    return f"{repository}:{reference}" if isinstance(reference, Tag) else f"{repository}@{reference}"


class _MemberImages(StateImages):
    """The images in this member's state and store. It lists no attachments, because each is its own write."""

    def __init__(self, txn: ReadTxn, blobs: BlobStore) -> None:
        super().__init__(txn, partial(_read_blob, blobs))

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        return []

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest]:
        return []

    async def tag_time(self, image: ImageCopy, tag: Tag) -> int:
        age = self.recorded_tag(image.source, tag).age
        return age.time_ms if age.source_ms is None else age.source_ms


async def _read_blob(blobs: BlobStore, digest: Digest, size_bytes: int) -> AsyncGenerator[bytes]:
    try:
        with closing(await blobs.open(digest)) as reader:
            offset = 0
            while offset < size_bytes and (chunk := await reader.read(offset, CHUNK_BYTES)):
                yield chunk
                offset += len(chunk)
    except BlobNotFound as error:
        raise RemoteError(f"has no blob {digest}", 404) from error
    except StoreError as error:
        raise RemoteError(f"cannot read the blob {digest}: {error}") from error
