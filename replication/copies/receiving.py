"""Has a member's fetcher get the blobs of one request for copies, and reports the progress."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.system.timeouts import wait_for_event
from replication.fetch.fetcher import Fetcher
from replication.fetch.sources import BlobRequest, Priority, TransferError
from replication.stores import StoreFailed, StoreFull
from replication.timing import RETRY_SECONDS


class CopyProgress(NamedTuple):
    """The blobs that were stored since the last update, and the state of the others, as in `KeepResponse`."""

    stored: list[Digest]
    received_bytes: int
    is_queued: bool
    reason: str
    has_store_failed: bool


async def fetch_copies(fetcher: Fetcher, requests: Sequence[BlobRequest]) -> AsyncGenerator[CopyProgress]:
    """Yield an update at once and after each change. Blobs are fetched like those of a pull, or queued for POLICY."""
    missing = {request.digest for request in requests}
    stored: list[Digest] = []
    failures: list[Exception] = []
    all_ended = asyncio.Event()

    def on_finished(digest: Digest, failure: Exception | None) -> None:
        if digest not in missing:
            return
        missing.remove(digest)
        if failure:
            failures.append(failure)
        else:
            stored.append(digest)
        if not missing:
            all_ended.set()

    with ExitStack() as stack:
        fetcher.listeners.add(on_finished)
        stack.callback(fetcher.listeners.remove, on_finished)
        fetcher.enqueue([request for request in requests if request.priority is Priority.POLICY])
        for request in requests:
            try:
                if request.priority is not Priority.POLICY:  # An empty range at the end needs the stored blob.
                    stack.callback(fetcher.subscribe(request, request.size_bytes, request.size_bytes).unsubscribe)
            except TransferError as error:
                on_finished(request.digest, error)

        last = None
        while True:
            is_last = not missing
            reason = f"{type(failures[0]).__name__}: {failures[0]}" if failures else ""
            has_store_failed = any(isinstance(failure, StoreFull | StoreFailed) for failure in failures)
            progress = CopyProgress(stored.copy(), *fetcher.progress_of(missing), reason, has_store_failed)
            stored.clear()
            if progress != last:
                yield progress
            if is_last:
                return
            last = progress._replace(stored=[])
            await wait_for_event(all_ended, RETRY_SECONDS)
