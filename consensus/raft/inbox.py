"""The queue of messages that peers have sent and the Raft thread has not yet processed.

The queue is bounded per peer, so that no peer can exhaust memory or use another peer's share.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

from consensus.system import clock
from consensus.transport.log_throttle import ThrottledLogger
from consensus.transport.port import Message

MAX_BYTES = 32 * 1024 * 1024
MAX_MESSAGES = 4096
BLOCK_TIMEOUT_SECONDS = 0.1
_CONTAINER_BYTES = 64  # The approximate size of a small Python list or dict.

log = logging.getLogger(__name__)


class RaftInbox:
    """A message queue between the transport and the Raft thread.

    `put` is the transport's `receive` callback. Each peer may queue `max_messages` messages that total about
    `max_bytes`. A single message always fits. When a peer's share is full, `put` blocks for up to
    `block_timeout_seconds`, which applies backpressure to the peer. If the queue has not been drained by then, that
    peer's messages are dropped until it is. This keeps the link alive while the Raft thread is stuck. `wake` is called
    after each queued message.
    """

    def __init__(
        self,
        wake: Callable[[], None],
        *,
        max_bytes: int = MAX_BYTES,
        max_messages: int = MAX_MESSAGES,
        block_timeout_seconds: float = BLOCK_TIMEOUT_SECONDS,
    ) -> None:
        self._wake = wake
        self._max_bytes = max_bytes
        self._max_messages = max_messages
        self._block_timeout = block_timeout_seconds
        self._changed = threading.Condition()
        self._queue: deque[tuple[str, Message]] = deque()
        self._usage: defaultdict[str, tuple[int, int]] = defaultdict(lambda: (0, 0))
        self._full_since: dict[str, float] = {}
        self._closed = False
        self._dropped = 0
        self._throttled_log = ThrottledLogger(log)

    @property
    def dropped(self) -> int:
        """The number of messages dropped so far."""
        return self._dropped

    def put(self, peer: str, message: Message) -> None:
        """Queue a message. If the peer's share is full, block briefly, and drop the message if it stays full."""
        size = _estimate_size(message)
        with self._changed:
            if not self._wait_for_capacity(peer, size):
                self._dropped += 1
                if not self._closed:
                    self._throttled_log.warning("raft_inbox_full", peer, peer=peer)
                return
            count, queued_bytes = self._usage[peer]
            self._usage[peer] = count + 1, queued_bytes + size
            self._queue.append((peer, message))
        self._wake()

    def _wait_for_capacity(self, peer: str, size: int) -> bool:
        while not self._closed:
            count, queued_bytes = self._usage[peer]
            if not count or (count < self._max_messages and queued_bytes + size <= self._max_bytes):
                return True
            since = self._full_since.setdefault(peer, clock.monotonic())
            remaining_seconds = since + self._block_timeout - clock.monotonic()
            if remaining_seconds <= 0:
                return False
            self._changed.wait(remaining_seconds)
        return False

    def take(self) -> list[tuple[str, Message]]:
        """Remove and return all queued (peer, message) pairs in the order received, without blocking."""
        with self._changed:
            messages = list(self._queue)
            self._queue.clear()
            self._usage.clear()
            self._full_since.clear()
            self._changed.notify_all()
        return messages

    def close(self) -> None:
        """Discard the queued messages, drop all future ones, and release any blocked callers."""
        with self._changed:
            self._closed = True
            self._queue.clear()
            self._changed.notify_all()


def _estimate_size(value: Any) -> int:
    """Return the approximate size of a message in bytes.

    The transport has already limited its nesting depth.
    """
    size = 0
    stack = [value]
    while stack:
        match stack.pop():
            case bytes() | str() as text:
                size += len(text)
            case dict() as fields:
                size += _CONTAINER_BYTES
                stack += fields.values()
            case tuple() | list() as items:
                size += _CONTAINER_BYTES
                stack += items
            case _:
                size += 8
    return size
