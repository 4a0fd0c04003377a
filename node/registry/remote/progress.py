"""Fan-out of download progress. All clients of a gateway that read the same range share one replicator call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from node.replicator.rpc import DownloadStarted, RangeComplete, RangeProgress, RangeReadable
from replication.fetch.sources import BlobRequest

Subscribe = Callable[[BlobRequest, int, int], AsyncGenerator[RangeProgress]]


class _SharedCall:
    """One streaming call to the replicator, and its latest state. `on_done` is called when the call ends."""

    def __init__(self, messages: AsyncGenerator[RangeProgress], on_done: Callable[[], None]) -> None:
        self.subscribers = 0
        self._download: DownloadStarted | None = None  # The current download, updated with its latest readable limit.
        self._last: RangeProgress | None = None
        self._failure: Exception | None = None
        self._changed = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._listen(messages, on_done))

    def cancel(self) -> None:
        """Cancel the call, because it has no subscribers left."""
        self._task.cancel()

    async def messages(self) -> AsyncGenerator[RangeProgress]:
        """Yield the current state and then each update. If the call fails, raise its error."""
        last_sent: DownloadStarted | None = None
        while True:
            changed = self._changed
            if isinstance(self._last, RangeComplete):
                # The range is complete, but the blob may not be stored yet, so the reader still needs the download.
                if self._download and not _is_same_download(last_sent, self._download):
                    yield self._download
                yield self._last
                return
            if self._failure:
                raise self._failure.with_traceback(None)  # Otherwise the traceback grows with each subscriber.
            if self._download:
                is_same = _is_same_download(last_sent, self._download)
                last_sent = self._download
                yield RangeReadable(last_sent.limit) if is_same else last_sent
            elif self._last:  # No download has started yet.
                yield self._last
            if changed is self._changed:
                await changed.wait()

    async def _listen(self, messages: AsyncGenerator[RangeProgress], on_done: Callable[[], None]) -> None:
        try:
            async with aclosing(messages):
                async for message in messages:
                    self._last = message
                    if isinstance(message, DownloadStarted):
                        self._download = message
                    elif isinstance(message, RangeReadable) and self._download:
                        self._download = DownloadStarted(self._download.download_id, message.limit)
                    self._notify()
                    if isinstance(message, RangeComplete):
                        return
        except Exception as error:  # noqa: BLE001  Each subscriber re-raises it.
            self._failure = error
        finally:
            on_done()
            self._notify()

    def _notify(self) -> None:
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()


def _is_same_download(first: DownloadStarted | None, second: DownloadStarted) -> bool:
    return first is not None and first.download_id == second.download_id


class ProgressFanout:
    """The shared progress calls of one gateway. `subscribe` starts a new call to the replicator."""

    def __init__(self, subscribe: Subscribe) -> None:
        self._subscribe = subscribe
        self._calls: dict[tuple[BlobRequest, int, int], _SharedCall] = {}

    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        """Yield progress messages and raise errors as a direct call would. Updates in quick succession are merged."""
        key = request, start, stop
        call = self._calls.get(key)
        if call is None:
            messages = self._subscribe(request, start, stop)
            call = self._calls[key] = _SharedCall(messages, lambda: self._remove(key, call))
        call.subscribers += 1
        try:
            async with aclosing(call.messages()) as messages:
                async for message in messages:
                    yield message
        finally:
            call.subscribers -= 1
            if not call.subscribers:
                self._remove(key, call)
                call.cancel()

    def _remove(self, key: tuple[BlobRequest, int, int], call: _SharedCall | None) -> None:
        if self._calls.get(key) is call:
            del self._calls[key]
