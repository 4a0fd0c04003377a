"""Fan-out of download progress. All clients of a gateway that read the same range share one replicator call."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from node.replicator.rpc import RangeProgress
from replication.fetch.sources import BlobRequest

Subscribe = Callable[[BlobRequest, int, int], AsyncGenerator[RangeProgress]]


class _SharedCall:
    """One streaming call to the replicator, and its latest state."""

    def __init__(self, messages: AsyncGenerator[RangeProgress]) -> None:
        self.subscribers = 0
        self.last: RangeProgress | None = None
        self.failure: Exception | None = None
        self.changed = asyncio.Event()
        self.task = asyncio.create_task(self._listen(messages))

    async def _listen(self, messages: AsyncGenerator[RangeProgress]) -> None:
        try:
            async with aclosing(messages):
                async for progress in messages:
                    self.last = progress
                    self.changed.set()
                    self.changed = asyncio.Event()
                    if progress.is_complete:
                        return
        except Exception as error:  # noqa: BLE001  Each subscriber re-raises it.
            self.failure = error
            self.changed.set()


class ProgressFanout:
    """The shared progress calls of one gateway. `subscribe` starts a new call to the replicator."""

    def __init__(self, subscribe: Subscribe) -> None:
        self._subscribe = subscribe
        self._calls: dict[tuple[BlobRequest, int, int], _SharedCall] = {}

    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        """Yield progress and raise errors as a direct call would. Updates in quick succession are merged."""
        key = request, start, stop
        call = self._calls.get(key)
        if call is None or call.task.done():
            call = self._calls[key] = _SharedCall(self._subscribe(request, start, stop))

        call.subscribers += 1
        try:
            while not call.failure:
                changed = call.changed
                if progress := call.last:
                    yield progress
                    if progress.is_complete:
                        return
                await changed.wait()
            raise call.failure.with_traceback(None)  # Otherwise the traceback grows with each subscriber.
        finally:
            call.subscribers -= 1
            if not call.subscribers:
                call.task.cancel()
                if self._calls.get(key) is call:
                    del self._calls[key]
