"""The results of finished transfers, as metrics and traces name them."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from consensus.model.names import StoreId
from replication.fetch.sources import (
    BlobLost,
    BlobRequest,
    SourcesUnreachable,
    TransferAborted,
    TransferCorrupt,
    TransferError,
)
from replication.stores import BlobDenied, StoreError, StoreFull, StoreUnavailable


@dataclass(frozen=True, slots=True)
class BytesBySource:
    """The bytes of one transfer, by the store that sent them or would have sent them."""

    received: Counter[StoreId] = field(default_factory=Counter)
    reused: Counter[StoreId] = field(default_factory=Counter)
    chunk_lists: Counter[StoreId] = field(default_factory=Counter)

    def count_reuse(self, source: StoreId, *, reused_bytes: int = 0, chunk_list_bytes: int = 0) -> None:
        """Count bytes that were copied from a local blob, and bytes of the list of chunks that `source` sent."""
        self.reused[source] += reused_bytes
        self.chunk_lists[source] += chunk_list_bytes


@dataclass(frozen=True, slots=True)
class TransferRecord:
    """The result of a finished transfer.

    `outcome` is one of:

    - "stored".
    - "passthrough": the blob was streamed to a client without being stored.
    - "suspended": the transfer had no readers and made way for others.
    - The name that `failure_outcome` returns for the error.

    `source_errors` counts the failed range requests by cause. `lag_seconds` is the lag of a stored blob, as
    `LagReport` defines it. `request` is None for a pass-through. `was_requested` means that the blob had a reader.
    """

    outcome: str
    seconds: float
    received_bytes: int
    source_errors: Mapping[str, int]
    lag_seconds: float | None = None
    request: BlobRequest | None = None
    by_source: BytesBySource = field(default_factory=BytesBySource)
    was_requested: bool = False


TransferObserver = Callable[[TransferRecord], None]

# The first match applies, so a subclass comes before its base class.
_FAILURE_OUTCOMES = {
    SourcesUnreachable: "sources_unreachable",
    BlobLost: "blob_lost",
    TransferCorrupt: "transfer_corrupt",
    TransferAborted: "transfer_aborted",
    BlobDenied: "blob_denied",
    StoreFull: "store_full",
    StoreUnavailable: "store_unavailable",
    StoreError: "store_failed",
}
OUTCOMES = ("stored", "passthrough", "suspended", "failed", *_FAILURE_OUTCOMES.values())  # Of a `TransferRecord`.


def failure_outcome(error: TransferError | StoreError) -> str:
    """Return the fixed name of the outcome of a failed transfer, for use as a metric label."""
    return next((name for kind, name in _FAILURE_OUTCOMES.items() if isinstance(error, kind)), "failed")
