"""The commands that record, mount and delete blobs, and those of garbage collection."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.errors import InvalidCommand
from consensus.model.names import Digest, RepositoryName
from consensus.model.parts import valid_part_digests
from consensus.state.commands.base import CHEAP, COSTLY, Command, CommandItem, Cost, Index, Limit, Store, TimeMs

MAX_BLOB_BYTES = 2**50


class BlobDescriptor(CommandItem, frozen=True):
    """The digest, size and part digests of a verified blob.

    `parts` is the concatenation of the part digests (see `consensus.model.parts`). It is empty if the blob has no parts
    or their digests are unknown.
    """

    digest: Digest
    size_bytes: Annotated[int, Meta(ge=0, le=MAX_BLOB_BYTES)]
    parts: bytes = b""

    def __post_init__(self) -> None:
        if not valid_part_digests(self.parts, self.size_bytes):
            raise InvalidCommand(
                f"{len(self.parts)} bytes of part digests do not match a blob of {self.size_bytes} bytes"
            )


class RecordBlobs(Command, frozen=True):
    """A command that records that blobs are fsynced on `store`, and links them to the repository.

    If `create_links` is false, the command skips blobs that are not already linked to the repository. Only the logs of
    1.0.0rc2 have that form, which `RecordCopies` has replaced.
    """

    repository: RepositoryName
    store: Store
    blobs: Annotated[tuple[BlobDescriptor, ...], Meta(min_length=1)]
    create_links: bool = True

    @property
    def cost(self) -> Cost:
        """One unit for each blob."""
        return Cost(len(self.blobs), is_cheap=True)

    @property
    def limits(self) -> Limit:
        """The record of a further copy has no limits, because residency and the removal of a member wait for it."""
        return Limit.QUOTAS | Limit.DISK_SPACE if self.create_links else Limit.NONE


class BlobCopy(CommandItem, frozen=True):
    """The fact that `store` had a blob after the entry `after_index` had been applied."""

    digest: Digest
    store: Store
    after_index: Index


class RecordCopies(Command, frozen=True):
    """A command that adds locations to the blobs of any repositories.

    It skips a blob that has changed since `after_index`, or that no repository has had since then. The store may have
    deleted such a blob, so a late command never brings a location back.
    """

    limits = Limit.NONE

    copies: tuple[BlobCopy, ...]

    @property
    def cost(self) -> Cost:
        """One unit for each copy."""
        return Cost(len(self.copies), is_cheap=True)


class MountBlob(Command, frozen=True):
    """A command that links a known blob to the repository.

    If `source` is given, the blob must be linked to that repository. If `residency_version` is given, the command is a
    conflict unless the kind ResidencyRule still has that mod index.
    """

    cost = CHEAP
    limits = Limit.QUOTAS | Limit.DISK_SPACE

    repository: RepositoryName
    digest: Digest
    source: RepositoryName | None
    residency_version: Index | None = None


class DeleteBlob(Command, frozen=True):
    """A command that unlinks a blob from the repository.

    It is rejected with BLOB_IN_USE while a manifest in the repository references the blob. The blob's content stays in
    the stores until garbage collection deletes it.
    """

    cost = CHEAP
    limits = Limit.EVENT_RATE

    repository: RepositoryName
    digest: Digest


class MarkBlobs(Command, frozen=True):
    """A command that marks blobs in a repository for garbage collection (see `consensus.state.apply.gc`).

    It skips blobs that a manifest in the repository references, and blobs that were linked after `scanned_index`.
    """

    cost = COSTLY
    limits = Limit.NONE

    repository: RepositoryName
    digests: tuple[Digest, ...]
    scanned_index: Index


class SweepBlobs(Command, frozen=True):
    """A command that unlinks blobs that were marked at or before `before_ms` and are still marked."""

    cost = COSTLY
    limits = Limit.NONE

    repository: RepositoryName
    digests: tuple[Digest, ...]
    before_ms: TimeMs


class DropBlobLocations(Command, frozen=True):
    """A command that removes `store` from the locations of blobs that the store is about to delete.

    Normally it skips blobs that are linked to any repository. If `denied` is true, meaning that a residency rule
    forbids the blobs in the store's region or that the copies are surplus, it instead skips blobs that have no other
    known location. The store must keep every blob that was skipped.
    """

    cost = COSTLY
    limits = Limit.NONE

    store: Store
    digests: tuple[Digest, ...]
    denied: bool
