"""The limits on the management requests that one listener of a gateway serves at the same time."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Literal

from consensus.model.shares import is_limited
from consensus.system.fair_queue import FairQueue
from node.errors import TooManyRequests

MAX_REQUESTS = 64
MAX_STREAMS = 256
MAX_BODIES_BYTES = 96 * 1024 * 1024
MAX_WAIT_SECONDS = 10.0

Pool = Literal["requests", "streams", "logins"]


class RequestSlots:
    """The slots and the memory of requests. Administrators have pools of their own, so that they can always revoke."""

    def __init__(self) -> None:
        self._queues: dict[tuple[str, bool], FairQueue] = {}

    async def take(self, pool: Pool, share: str, cleanup: ExitStack) -> bool:
        """Hold a slot until `cleanup` is closed, and return whether the request had to wait for it.

        Raises:
            TooManyRequests: the share got no slot within MAX_WAIT_SECONDS.
        """
        queue = self._queue(pool, share, MAX_STREAMS if pool == "streams" else MAX_REQUESTS)
        must_wait = not queue.try_acquire(share)
        if must_wait and not await queue.acquire(share, seconds=MAX_WAIT_SECONDS):
            raise TooManyRequests(f"too many management {pool} of {share} are open; retry shortly")

        cleanup.callback(queue.release, share)
        return must_wait

    def body_memory(self, share: str, cleanup: ExitStack) -> Callable[[int], None]:
        """Return a function that counts more bytes of one request's body until `cleanup` is closed.

        It raises TooManyRequests if the share's bodies take too much memory.
        """
        queue = self._queue("bodies", share, MAX_BODIES_BYTES)
        reserved_bytes = 0

        def reserve(size_bytes: int) -> None:
            nonlocal reserved_bytes
            if not queue.try_acquire(share, size_bytes):
                raise TooManyRequests(f"too many large management requests of {share} are open; retry shortly")
            reserved_bytes += size_bytes

        cleanup.callback(lambda: queue.release(share, reserved_bytes))
        return reserve

    def _queue(self, pool: str, share: str, capacity: int) -> FairQueue:
        key = pool, is_limited(share)
        if key not in self._queues:
            # One share can use only two thirds of a queue, and administrators are one share.
            self._queues[key] = (
                FairQueue(capacity, capacity // 2) if is_limited(share) else FairQueue(capacity * 3 // 2)
            )
        return self._queues[key]
