"""Storage interfaces for content-addressed blobs, and for the uploads and downloads that become blobs.

The implementations are in `node.storage`. All of them must pass the shared tests in `tests/support/storage/suite.py`.
Every method that reads or writes can raise StoreFailed, and every one that adds bytes can raise StoreFull. The
docstrings name only the other errors.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from typing import NamedTuple, Protocol

from consensus.model.names import Digest, StoreId
from consensus.state.commands.blobs import BlobDescriptor
from replication.pieces import Pieces

NO_OWNER = "0" * 8  # The owner ID of uploads that have no particular owner.
MAX_GAP_BYTES = 128 * 1024  # Each request to a bucket or a member takes a round trip.
MAX_RECEIVED_BODIES = 1024  # The longest list of request bodies that an upload can store.

# Blocks while it makes a durable record of a blob, and returns whether it did.
RecordBlob = Callable[[BlobDescriptor], bool]


def owner_of(upload_id: str) -> str:
    """Return the owner ID that is embedded in an upload ID."""
    return upload_id[: len(NO_OWNER)]


class StoreError(Exception):
    """Base class for storage errors."""


class BlobNotFound(StoreError):
    """The store does not have the blob."""


class BlobDenied(StoreError):
    """A residency rule does not allow the blob in this region. This also stops a download in progress."""


class UploadNotFound(StoreError):
    """The upload was never started in this store, or has finished, been aborted or expired."""


class UploadBusy(StoreError):
    """Another request is currently writing to the upload."""


class DigestMismatch(StoreError):
    """The received content has the digest `actual` instead of `expected`."""

    def __init__(self, expected: Digest, actual: Digest) -> None:
        super().__init__(f"digest mismatch: the content has digest {actual}, expected {expected}")
        self.expected = expected
        self.actual = actual


class StoreFull(StoreError):
    """The store has no space, or is below its watermark. No partial data was left behind, and reads still work."""


class StoreFailed(StoreError):
    """The disk or service returned an error, which is chained as the cause. No partial data is visible."""


class StoreUnavailable(StoreFailed):
    """The storage service or the whole disk does not work. This does not show that any data is lost."""


class InvalidStore(StoreError):
    """At startup: the location belongs to another store (such as a swapped disk), or cannot be used as one."""


class ReceivedBody(NamedTuple):
    """The body of one request to an upload, which equals the upload's bytes [start, stop).

    Bodies overlap if a client has sent bytes again. `acknowledged` is false if the request did not get a 202 response.
    """

    start: int
    stop: int
    acknowledged: bool


class BlobReader(Protocol):
    """An open blob. It stays readable until it is closed, even if the blob is deleted in the meantime.

    Every reader implements this class, whether its bytes come from a file, a bucket, a download or another member.
    """

    @property
    def is_remote(self) -> bool:
        """Whether it waits for another node, and must read the range for which it was opened in order."""
        return False

    @property
    def max_gap_bytes(self) -> int:
        """The largest gap between two ranges that is cheaper to read than to skip. A file reads none."""
        return MAX_GAP_BYTES

    @property
    def size_bytes(self) -> int:
        """The size of the blob."""

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes, starting at `offset`.

        The result is shorter only at the end of the blob, and has at least one byte if `offset` is before the end. This
        never blocks the event loop on the disk: data that is not in the page cache is read in a thread.
        """

    def expect(self, stop: int, *, may_end_early: bool = False) -> None:
        """Announce that the reads continue in order up to `stop`, although perhaps only for a small part of that."""
        return

    def read_cached(self, offset: int, length: int) -> bytes:
        """Return the prefix of a range that can be read without any wait. Raises StoreFailed."""
        return b""

    async def find_cached(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return a file descriptor, and how many of its bytes at `offset` are sendable from the page cache, or None."""
        return None

    def close(self) -> None:
        """Close the reader. This is idempotent."""


class BlobStore(Protocol):
    """A store of immutable, verified blobs, addressed by digest."""

    @property
    def store_id(self) -> StoreId:
        """The random ID assigned when the store was created. The metadata records blob locations by this ID."""

    async def stat(self, digest: Digest) -> int:
        """Return the size of the blob in bytes. Raises BlobNotFound."""

    async def retain(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is stored with this size, and no deletion that has already begun will remove it."""

    async def open(self, digest: Digest) -> BlobReader:
        """Open the blob for reading. Raises BlobNotFound."""

    async def delete(self, digest: Digest) -> None:
        """Delete the blob durably. Deleting a blob that does not exist is not an error."""

    def digests(self) -> AsyncIterator[Digest]:
        """Yield the digest of every stored blob, in no particular order. Unrelated files are skipped."""


class Upload(Protocol):
    """An upload, locked exclusively from `begin` or `resume` until `suspend`, `commit` or `abort`.

    Memory use does not grow with the size of the upload. Hashing and disk I/O run in threads.
    """

    @property
    def upload_id(self) -> str:
        """The ID of the upload, a UUID."""

    @property
    def offset(self) -> int:
        """The number of bytes received so far."""

    @property
    def bodies(self) -> list[ReceivedBody]:
        """The requests so far. The caller appends to this list, and `suspend` and `commit` save it.

        After `resume`, it is empty only if the upload is. If the list was lost, it has one item for all bytes.
        """

    @property
    def is_committed(self) -> bool:
        """Whether an earlier request has committed the upload. Its bytes can then be neither read nor extended."""

    def is_contended(self) -> bool:
        """Return whether any process has failed to `resume` the upload within the last second because it is locked."""

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` of the received bytes, or fewer at their end. Errors are as for `write`."""

    async def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes received so far have the digest. Errors are as for `write`."""

    async def write(self, chunk: bytes) -> None:
        """Append `chunk` to the upload. After an error, only `abort` and `suspend` are useful."""

    async def suspend(self) -> None:
        """Release the lock if it is held, so that any gateway of the node can later `resume` the upload at `offset`.

        An interrupted request also calls this. It raises the error of any accepted bytes that `write` has not reported.
        The lock is then still released, and `offset` is the number of bytes that remain.
        """

    async def commit(self, digest: Digest, record: RecordBlob | None = None) -> BlobDescriptor:
        """Verify the upload, make the blob durable and visible, and return the facts to record in the log.

        The upload remembers a successful commit until `abort`, so repeating the commit after `resume` is cheap. The
        lock is released whatever the result. `record` is called next in the same thread, and its errors propagate. If
        it returns true, the upload is removed.

        Raises:
            DigestMismatch: the content does not match `digest`. The upload is removed.
            StoreFull, StoreFailed: the blob could not be stored. The upload is kept, unless the disk lost part of it.
            UploadNotFound: the blob was deleted between two commits.
        """

    async def abort(self) -> None:
        """Remove the upload and its data, also after a commit or without the lock. This is idempotent."""


class UploadStore(Protocol):
    """Storage for uploads between requests."""

    async def begin(self, algorithm: str = "sha256", owner: str = NO_OWNER, *, on_disk: bool = False) -> Upload:
        """Start a new, empty upload.

        `algorithm` is the expected digest algorithm; a correct hint avoids a second hashing pass. `owner` is eight
        hexadecimal digits that identify the client, and becomes the prefix of the upload ID. A hyphen and four more
        digits may follow, which `owner_of` ignores. With `on_disk`, the upload gets its files at once, which reveals a
        disk that reports free space and refuses writes.
        """

    async def resume(self, upload_id: str) -> Upload:
        """Lock an existing upload and return it. The bytes up to its `offset` are the acknowledged ones.

        Raises UploadBusy, and UploadNotFound also if the upload lost some of its bytes in a power failure.
        """

    async def require_space(self, size_bytes: int) -> None:
        """Check that an upload can grow by this many bytes. Raises StoreFull and StoreFailed."""

    async def remove_expired(self, idle_seconds: float, owner: str = "") -> int:
        """Remove the uploads that have been idle for `idle_seconds`, or only `owner`'s, and return their number."""

    async def count(self) -> Counter[str]:
        """Return the number of open uploads per owner, for enforcing limits. Do not modify the result."""


class Download(Protocol):
    """A blob that is being downloaded from other stores.

    Pieces fill in any order, each from its first byte. A piece may be split into spans that are downloaded in parallel.
    A span that arrives early counts towards its piece only once the spans before it are complete. Verified bytes can be
    read before the download finishes.

    The download is locked exclusively until `suspend` or `discard`, and must be used from a single event loop.
    """

    @property
    def download_id(self) -> str:
        """The ID of the download. Bytes that were verified under this ID never change."""

    @property
    def pieces(self) -> Pieces:
        """The progress of each piece, counting only contiguous bytes."""

    @property
    def spans(self) -> Pieces:
        """The progress of each span, including spans that arrived out of order."""

    def split(self, span_bytes: int) -> None:
        """Divide the pieces into spans of `span_bytes`, which must be a power of two.

        Bytes that arrived out of order are discarded. Initially each piece is a single span. No other call may run
        concurrently.
        """

    async def write(self, span: int, chunk: bytes) -> bool:
        """Append `chunk` to a span, and return False if a part failed verification. Raises BlobDenied.

        After a failed verification, the piece's bytes from the start of that part onwards are discarded. Only one call
        may run at a time for all the spans of a piece.
        """

    def drop_unverified(self, piece: int) -> None:
        """Discard the piece's unverified bytes. Do not call this while the piece is being written."""

    async def discard_part_digests(self) -> None:
        """Rely only on the digest of the whole blob, and discard the unverified bytes. No other call may run."""

    async def hash_up_to(self, end: int) -> int:
        """Continue hashing the whole blob up to offset `end`, and return the offset reached. Raises BlobDenied.

        All bytes before `end` must have been received and, if the blob has verifiable parts, verified.
        """

    def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes that `hash_up_to` has hashed have the digest."""

    async def commit(self, digest: Digest) -> int:
        """Verify the download, store the blob durably, and return its size. Raises DigestMismatch and BlobDenied."""

    async def suspend(self) -> None:
        """Release the lock and keep the data, so that the download can be resumed."""

    async def discard(self) -> None:
        """Remove whatever remains of the download."""


class DownloadStore(Protocol):
    """Storage for partly downloaded blobs."""

    async def open_download(
        self, digest: Digest, size_bytes: int, parts: bytes = b"", *, is_for_cache: bool = False
    ) -> Download:
        """Lock and return an earlier partial download of the blob, or start a new one. Raises BlobDenied.

        The space must suffice for the whole blob, and for what the active downloads still need. A download for the
        cache must leave more space free than others, so that the cache does not prevent pushes.
        """

    async def find_missing(self, sizes: Mapping[Digest, int]) -> set[Digest]:
        """Return those of the blobs that are not stored, given their sizes. The errors are those of `open_download`."""

    async def store_whole(self, digest: Digest, content: bytes, is_wanted: Callable[[Digest], bool]) -> None:
        """Verify a small blob and store it durably, or protect the stored copy as `BlobStore.retain` does.

        `is_wanted` is called when the blob's file exists, so a later purge finds that file. If it returns False, the
        error is BlobDenied. The other errors are those of `Download.commit`.
        """

    async def remove_expired(self, idle_seconds: float) -> int:
        """Remove the unlocked downloads that have been idle for `idle_seconds`, and return how many."""
