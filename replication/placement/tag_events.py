"""Reads newly tagged images from the metadata, as input for `replication.placement.pull_model`.

A client that pulls an image reads its config blob. A client that only checks for updates, or already has the image,
does not. A read of the config blob therefore indicates a pull. Each platform of an index counts as a separate image,
because a region that runs nothing on arm64 does not pull the arm64 image.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.manifest import is_opaque
from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from replication.placement.pull_model import TagPattern, tag_pattern_of
from replication.placement.queries import tags_set_after

BATCH_SIZE = 256  # Tags per read. If one log entry sets more, the others are skipped.
MAX_PLATFORMS = 64
MAX_PLATFORM_CHARACTERS = 64  # Limits the platform string, because the pull model stores it.
# The digest of `{}`, the OCI empty descriptor.
_EMPTY_DIGEST = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"


class TagEvent(NamedTuple):
    """An image that got a new tag at about `at_ms`. The fields are the arguments of `PullModel.record_push`."""

    pattern: TagPattern
    digest: Digest
    config: Digest
    at_ms: int


class _Platform(msgspec.Struct):
    os: str = ""
    architecture: str = ""
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(part for part in (self.os, self.architecture, self.variant) if part)


class _Child(msgspec.Struct):
    digest: str
    platform: _Platform = msgspec.field(default_factory=_Platform)


class _Index(msgspec.Struct):
    manifests: list[_Child] = []


class _Blob(msgspec.Struct, gc=False):
    digest: str


class _Image(msgspec.Struct):
    config: _Blob | None = None
    layers: list[_Blob] | None = None
    blobs: list[_Blob] | None = None


def read_tag_events(txn: ReadTxn, after: int, since_ms: int) -> tuple[int, list[TagEvent]]:
    """Return the log index read up to, and all the tag events between index `after` and that index.

    An image may have been pushed long before it was tagged. Event times are therefore no earlier than `since_ms`, the
    time at which `after` was the last index.
    """
    tags = tags_set_after(txn, after, BATCH_SIZE)
    last_index = txn.applied
    if len(tags) == BATCH_SIZE:  # The last log entry may have set more tags than were returned.
        last_index = max(tags[0].log_index, tags[-1].log_index - 1)

    events = []
    for tag in tags:
        if tag.log_index > last_index:
            continue
        for platform, digest, config in _images(txn, tag.repository, tag.digest):
            blob = txn.blob_metadata(config)
            at_ms = max(since_ms, blob.pushed_ms if blob else 0)
            pattern = tag_pattern_of(str(tag.repository), tag.name, platform)
            events.append(TagEvent(pattern, digest, config, at_ms))
    return last_index, events


def _images(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Iterator[tuple[str, Digest, Digest]]:
    """Yield the platform, manifest digest and config blob of each image that the manifest stands for."""
    manifest = txn.manifest(repository, digest)
    children: list[_Child] = []
    if manifest:
        _, content = manifest
        with suppress(*DECODE_ERRORS):  # The manifest has an unknown type.
            children = msgspec.json.decode(content, type=_Index).manifests[:MAX_PLATFORMS]

    if not children and (config := _config_blob(txn, repository, digest)):
        yield "", digest, config
    for child in children:
        platform = str(child.platform)
        with suppress(InvalidName):
            child_digest = Digest.parse(child.digest)
            if len(platform) <= MAX_PLATFORM_CHARACTERS and (config := _config_blob(txn, repository, child_digest)):
                yield platform, child_digest, config


def _config_blob(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Digest | None:
    """Return the manifest's first blob that is not the empty descriptor, or None if it has none.

    This decodes only the digests, because `parse_manifest` can take seconds, and one tag can have many platforms.
    """
    manifest = txn.manifest(repository, digest)
    if manifest is None:
        return None
    descriptor, content = manifest
    if is_opaque(descriptor.media_type):
        return None

    with suppress(*DECODE_ERRORS, InvalidName):
        image = msgspec.json.decode(content, type=_Image)
        layers = image.layers or image.blobs or ()
        for blob in (image.config, *layers):
            if blob and blob.digest != _EMPTY_DIGEST:
                return Digest.parse(blob.digest)
    return None
