"""The request that makes copies at a member, and the reports with which the member responds."""

from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct

from consensus.model.parts import valid_part_digests
from consensus.model.residency import DeniedRegions
from consensus.state.commands.blobs import BlobDescriptor
from replication.peers.messages import TransferCause

MAX_KEPT_BLOBS = 1000  # In one request.
MAX_STREAM_SECONDS = 3600.0

type CopyPriority = Literal["none", "background", "demand"]
_Digest = Annotated[str, Meta(max_length=160)]
_Size = Annotated[int, Meta(ge=0)]


class PushWait(NamedTuple):
    """The copies that a push waits for. If it changes during the wait, the push waits again.

    Attributes:
        is_required: Whether a rule has `wait_on_push`. The copies must then be in distinct regions, and the push is
            refused without them. Otherwise it returns with a warning.
        is_project_rule: Whether that rule belongs to a project.
        denied: The regions that may not store the copies.
    """

    copies: int
    deadline_seconds: int
    is_required: bool
    is_project_rule: bool
    denied: DeniedRegions


class UnrecordedBlob(Struct, frozen=True):
    """A blob that the log may not have yet, with the digests of its parts."""

    digest: _Digest
    size_bytes: _Size
    parts: bytes

    def __post_init__(self) -> None:
        if not valid_part_digests(self.parts, self.size_bytes):
            raise ValueError("the part digests do not match the size of the blob")

    @classmethod
    def of(cls, blob: BlobDescriptor) -> UnrecordedBlob:
        """Return the message for a committed upload."""
        return cls(str(blob.digest), blob.size_bytes, blob.parts)


class FollowedUpload(Struct, frozen=True):
    """An upload at the requesting member."""

    member: Annotated[str, Meta(max_length=63)]
    upload_id: Annotated[str, Meta(pattern=r"^[0-9a-f.-]{1,256}\Z")]


class KeepRequest(Struct, frozen=True):
    """A request to confirm the blobs that a member stores, and to fetch the others.

    Attributes:
        blobs: Pairs of digest and size in bytes.
        priority: "none" fetches nothing. "background" queues the blobs behind those of the policy, and under the same
            bandwidth limits. "demand" has the priority of a pull.
        repository: The repository of a push, which the member checks against the residency rules, or "".
        wait_seconds: How long the member waits for the fetches.
        is_streamed: Whether the member reports its progress meanwhile, at least once a second.
        verify: Whether the member first reads the stored blobs, and discards the corrupt ones.
        unrecorded: Those of the blobs that the member fetches from `source_store`, whether or not the log has them.
        upload: An upload that has become the only blob. Without a blob, the member follows it while it grows.
        cause: The cause under which the usage report counts the bytes.
    """

    blobs: Annotated[tuple[tuple[_Digest, _Size], ...], Meta(max_length=MAX_KEPT_BLOBS)]
    priority: CopyPriority
    repository: Annotated[str, Meta(max_length=255)] = ""
    wait_seconds: Annotated[float, Meta(ge=0, le=MAX_STREAM_SECONDS)] = 0.0
    is_streamed: bool = False
    verify: bool = False
    unrecorded: Annotated[tuple[UnrecordedBlob, ...], Meta(max_length=MAX_KEPT_BLOBS)] = ()
    source_store: Annotated[str, Meta(max_length=32)] = ""
    upload: FollowedUpload | None = None
    cause: TransferCause = TransferCause.SECOND_COPY


class KeepResponse(Struct, frozen=True):
    """A report on a `KeepRequest` or on a batch that was sent.

    Attributes:
        stored: The blobs that are durably stored at the member, and that no earlier report has listed.
        received_bytes: The number of bytes received so far of the remaining blobs.
        reason: The reason why one of the remaining blobs cannot be stored. Empty if none is known.
        denied: Whether copies at this member do not count, in which case it has done nothing.
        has_store_failed: Whether the reason is the member's own store, which may be full.
        is_queued: Whether a blob waits behind other transfers.
    """

    member: str
    region: str
    store_id: str
    stored: tuple[str, ...] = ()
    received_bytes: int = 0
    reason: str = ""
    denied: bool = False
    has_store_failed: bool = False
    is_queued: bool = False
    is_last: bool = True
