"""The commands that open and end write intents, and that record the blobs which were acknowledged under one."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.names import RepositoryName
from consensus.state.commands.base import CHEAP, COSTLY, Command, CommandItem, Cost, Index, Label, Limit, Store
from consensus.state.commands.blobs import BlobDescriptor, MountBlob, RecordBlobs
from consensus.version import FIRST_BLOB_VERSION

MAX_ENDED_INTENTS = 500  # Per command.

IntentId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class OpenIntent(Command, frozen=True):
    """A command that opens an intent of `member`, whose blobs are in `store`. The member chooses a random id.

    It does nothing if the member does not belong to the cluster, or is leaving it. Only 1.0.0rc2 proposes it.
    """

    cost = CHEAP
    limits = Limit.NONE

    intent: IntentId
    repository: RepositoryName
    member: Label
    store: Store


class RecordFirstBlob(Command, frozen=True):
    """A command that applies `first`, and if that succeeds opens an intent on its repository as `OpenIntent` does.

    A standalone node can hold such an intent too.
    """

    since = FIRST_BLOB_VERSION
    cost = CHEAP
    limits = Limit.QUOTAS | Limit.DISK_SPACE

    first: RecordBlobs | MountBlob
    intent: IntentId
    member: Label
    store: Store

    @property
    def repository(self) -> RepositoryName:
        """The repository of the blob and of the intent."""
        return self.first.repository


class EndIntents(Command, frozen=True):
    """A command that ends intents. Their member has recorded every blob that it acknowledged under them."""

    cost = COSTLY
    limits = Limit.NONE

    intents: Annotated[tuple[IntentId, ...], Meta(max_length=MAX_ENDED_INTENTS)]


class PendingBlob(CommandItem, frozen=True):
    """The record of an upload to `store`, or of a mount from `source`, that has already been acknowledged.

    The member had applied the log up to `after_index` when it accepted the blob. The record is superseded if the blob
    has been deleted from the repository since then, or if the intent has ended. It is therefore safe to repeat.
    """

    intent: IntentId
    after_index: Index
    repository: RepositoryName
    store: Store
    blob: BlobDescriptor
    source: RepositoryName | None = None

    def ordinary_command(self) -> RecordBlobs | MountBlob:
        """Return the command that makes the same change without an intent."""
        if self.source:
            return MountBlob(self.repository, self.blob.digest, self.source)
        return RecordBlobs(self.repository, self.store, (self.blob,))


class RecordPendingBlobs(Command, frozen=True):
    """A command that applies all of the records, or none. After a failure, the member proposes each one by itself."""

    limits = Limit.QUOTAS

    pending: Annotated[tuple[PendingBlob, ...], Meta(min_length=1)]

    @property
    def cost(self) -> Cost:
        """One unit for each record."""
        return Cost(len(self.pending), is_cheap=True)

    def charged_repositories(self) -> set[RepositoryName]:
        """Return the repositories of the records."""
        return {record.repository for record in self.pending}
