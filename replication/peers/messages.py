"""Headers, constants and message types for requests between nodes."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Annotated, NamedTuple, Protocol

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.names import Digest
from consensus.model.projects import project_of

FAULTS_PATH = "/meridian/peer/v1/faults/"  # The faults of drills do not affect the calls below this path.
REGION_HEADER = "meridian-region"  # The region of the member that sends a request.
RECIPIENT_HEADER = "meridian-recipient"  # The qualified id of the member for which a request is meant.
WRONG_RECIPIENT = "the node at this address is in another cluster, or is still joining"
REASON_HEADER = "meridian-reason"  # The TransferReason of a request for blob data, as JSON.
SIZE_HEADER = "meridian-size"  # The number of bytes that an upload has received so far.

BLOB_BATCH_PATH = "/meridian/peer/v1/blob-batches"
MAX_BATCH_BLOBS = 64
MAX_BATCHED_BLOB_BYTES = 1024 * 1024
BLOB_SENT = b"\x01"  # In the body of a batch, this precedes the content of a blob.
BLOB_OMITTED = b"\x00"  # This replaces a blob that cannot be sent. A request for that blob alone returns the reason.

_Name = Annotated[str, msgspec.Meta(pattern=r"^[ -~]{0,255}\Z")]


class TransferCause(StrEnum):
    """The cause for which blob data goes from one member to another."""

    SECOND_COPY = auto()  # Any copy for durability, including one that replaces that of a drained or removed member.
    RULE = auto()
    PULL = auto()
    WARMING = auto()
    REPAIR = auto()
    RESIDENCY = auto()
    BACKUP = auto()
    INTERNAL_READ = auto()  # The registry itself reads the blob, for example to scan or mirror an image.
    FORWARDED_UPLOAD = auto()
    UNKNOWN = auto()


CAUSES_FOR_PULLS = (TransferCause.RULE, TransferCause.WARMING, TransferCause.PULL)  # The others need no pull.


class TransferReason(msgspec.Struct, frozen=True, array_like=True):
    """The cause of a transfer, the repository that needs the blob, and the qualified name of the rule, if any.

    `repository` is empty if the transfer serves all repositories that have the blob.
    """

    cause: TransferCause = TransferCause.UNKNOWN
    repository: _Name = ""
    rule: Annotated[str, msgspec.Meta(pattern=r"^[ -~]{0,127}\Z")] = ""

    @classmethod
    def from_headers(cls, headers: Mapping[bytes, bytes]) -> TransferReason:
        """Return the reason that a request states. The cause is unknown if it states none that is valid."""
        with suppress(*DECODE_ERRORS):
            return msgspec.json.decode(headers.get(REASON_HEADER.encode(), b""), type=cls)
        return cls()

    @property
    def project(self) -> str:
        """The project of the repository, or ""."""
        return project_of(self.repository)

    @property
    def headers(self) -> list[tuple[str, str]]:
        """The headers with which a request states this reason."""
        return [(REASON_HEADER, msgspec.json.encode(self).decode())]


NO_REASON = TransferReason()

CHUNK_LIST_PATH = "/meridian/peer/v1/chunk-lists"
MAX_LISTED_RANGES = 32
MIN_AVERAGE_CHUNK_BYTES = 2 * 1024
MAX_AVERAGE_CHUNK_BYTES = 1024 * 1024


class BatchedBlob(msgspec.Struct, frozen=True, array_like=True):
    """One item of a batch, in which several whole blobs travel. `project` is that of the reason."""

    digest: Annotated[str, msgspec.Meta(max_length=160)]
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=MAX_BATCHED_BLOB_BYTES)]
    project: _Name = ""
    reason: TransferReason = NO_REASON

    @classmethod
    def of(cls, digest: Digest, size_bytes: int, reason: TransferReason) -> BatchedBlob:
        """Return the item for a blob."""
        return cls(str(digest), size_bytes, reason.project, reason)


class BlobBatchRequest(msgspec.Struct, frozen=True):
    """The list of the blobs in a batch."""

    blobs: Annotated[tuple[BatchedBlob, ...], msgspec.Meta(max_length=MAX_BATCH_BLOBS)]


def split_batch(blobs: Sequence[BatchedBlob], body: bytearray, offset: int = 0) -> dict[Digest, bytes]:
    """Return the unverified contents of the blobs that are complete in the body of a batch, from `offset` on."""
    contents = {}
    for blob in blobs:
        is_sent = body.startswith(BLOB_SENT, offset)
        start = offset + 1
        offset = start + blob.size_bytes if is_sent else start
        if is_sent and offset <= len(body):
            contents[Digest.parse(blob.digest)] = bytes(memoryview(body)[start:offset])
    return contents


class ChunkListRequest(msgspec.Struct, frozen=True):
    """The body of a request for the chunks in some half-open ranges of a blob (`replication.fetch.chunks`)."""

    digest: Annotated[str, msgspec.Meta(max_length=160)]
    average_bytes: Annotated[int, msgspec.Meta(ge=MIN_AVERAGE_CHUNK_BYTES, le=MAX_AVERAGE_CHUNK_BYTES)]
    ranges: Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=MAX_LISTED_RANGES)]


@dataclass(frozen=True, slots=True)
class PeerRequest:
    """A request to another node.

    `target` is the path and query, exactly as the client sent them. With `expect_continue`, the body is sent only after
    the peer has responded with 100 Continue. `timeout_seconds` limits the wait for the response, measured from the end
    of the body.
    """

    method: str
    target: str
    timeout_seconds: float
    headers: Sequence[tuple[str, str]] = ()
    body: AsyncIterator[bytes] | bytes | None = None
    expect_continue: bool = False


@dataclass(frozen=True, slots=True)
class PeerResponse:
    """A complete response from another node. Header names are in lower case."""

    status: int
    headers: Sequence[tuple[str, str]]
    body: bytes


class PeerRequester(Protocol):
    """A client that sends requests to the other members."""

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        """Send a request and return its response, within a bounded time after the body ends. Raises PeerError."""


@dataclass(frozen=True, slots=True)
class RemoteUpload:
    """An in-progress upload to a repository on another member. `token` is that member's ID for the upload."""

    member: str
    repository: str
    token: str
    cause: TransferCause = field(default=TransferCause.SECOND_COPY, compare=False)


class RangeResponse(NamedTuple):
    """The size of a whole blob, and the bytes of a requested range. `chunks` raises PeerError if the stream fails."""

    size_bytes: int
    chunks: AsyncIterator[bytes]
