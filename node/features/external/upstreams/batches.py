"""Calls to another member's jobs that share a few connections.

A call waits for its job, and takes a connection meanwhile. A rollout waits for thousands of jobs, which is more than a
gateway can open connections for. Its calls therefore travel in batches. The member keeps each one running, and the
reply to any batch carries the results that are ready.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, islice

import msgspec
from cachetools import TTLCache

from consensus.system import clock, entropy
from consensus.system.timeouts import wait_in_steps
from node.cluster.client import UnreachableMember
from node.features.external.upstreams.messages import POLL_SECONDS, JobBatch, JobBatchReply, JobReply, JobRequest
from replication.timing import RESPONSE_SECONDS

MAX_SINGLE_CALLS = 16  # Of one gateway to one member. Further calls wait for a batch.
BATCH_SECONDS = 0.05  # The time between two batches.
MAX_BATCH_REQUESTS = 100
MAX_BATCH_REPLY_BYTES = 200 * 1024  # A reply that is larger travels alone.
MAX_CALLERS = 4096
CALLER_SECONDS = 60.0  # How long results wait for a gateway that sends no more batches.


class MemberCalls:
    """One gateway's calls to the jobs of one other member. Call `close` last."""

    def __init__(
        self,
        send_one: Callable[[JobRequest], Awaitable[JobReply | UnreachableMember]],
        send_batch: Callable[[JobBatch], Awaitable[JobBatchReply | UnreachableMember]],
    ) -> None:
        self._send_one = send_one
        self._send_batch = send_batch
        self._caller = entropy.new_uuid()
        self._numbers = count()
        self._single_calls = 0
        self._unsent: dict[int, JobRequest] = {}
        self._results: dict[int, asyncio.Future[JobReply | None]] = {}
        self._sender: asyncio.Task[None] | None = None
        self._batches: set[asyncio.Task[None]] = set()

    async def call(self, request: JobRequest) -> JobReply | UnreachableMember:
        """Start or join a job. If a batch fails or its result is lost, the request is sent by itself."""
        if self._single_calls >= MAX_SINGLE_CALLS and (reply := await self._call_in_batch(request)):
            return reply

        self._single_calls += 1
        try:
            return await self._send_one(request)
        finally:
            self._single_calls -= 1

    async def close(self) -> None:
        """Cancel the batches in progress."""
        tasks = [*self._batches, *filter(None, [self._sender])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _call_in_batch(self, request: JobRequest) -> JobReply | None:
        number = next(self._numbers)
        result = self._results[number] = asyncio.get_running_loop().create_future()
        self._unsent[number] = request
        if self._sender is None or self._sender.done():
            self._sender = asyncio.create_task(self._send_batches())
        try:
            await wait_in_steps(result, request.poll_seconds + 2 * RESPONSE_SECONDS)
            return result.result() if result.done() else None
        finally:
            self._results.pop(number, None)
            self._unsent.pop(number, None)

    async def _send_batches(self) -> None:
        """Send the new requests, and keep one batch open for as long as results are expected."""
        while self._results:
            while self._unsent or not self._batches:
                numbers = list(islice(self._unsent, MAX_BATCH_REQUESTS))
                requests = {number: self._unsent.pop(number) for number in numbers}
                task = asyncio.create_task(self._exchange(JobBatch(caller=self._caller, requests=requests)))
                self._batches.add(task)
                task.add_done_callback(self._batches.discard)
            await asyncio.sleep(BATCH_SECONDS)

    async def _exchange(self, batch: JobBatch) -> None:
        reply = await self._send_batch(batch)
        results = dict.fromkeys(batch.requests) if isinstance(reply, UnreachableMember) else reply.replies
        for number, job_reply in results.items():
            if result := self._results.pop(number, None):
                result.set_result(job_reply)


@dataclass(slots=True)
class _Caller:
    ready: dict[int, JobReply] = field(default_factory=dict)
    changed: asyncio.Event = field(default_factory=asyncio.Event)  # Of its latest batch.


class BatchedPolls:
    """The other side of `MemberCalls`. `poll` answers one request. Call `close` last."""

    def __init__(self, poll: Callable[[JobRequest], Awaitable[JobReply]]) -> None:
        self._poll = poll
        self._callers = TTLCache[str, _Caller](MAX_CALLERS, CALLER_SECONDS, clock.monotonic)
        self._tasks: set[asyncio.Task[None]] = set()

    async def exchange(self, batch: JobBatch) -> dict[int, JobReply]:
        """Start the requests of a batch, and return results as soon as its caller has any or sends another batch."""
        caller = self._callers[batch.caller] = self._callers.get(batch.caller) or _Caller()
        caller.changed.set()
        changed = caller.changed = asyncio.Event()
        for number, request in batch.requests.items():
            task = asyncio.create_task(self._answer(caller, number, request))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        if not caller.ready:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await changed.wait()
        return _take_some(caller.ready)

    async def close(self) -> None:
        """Cancel the requests in progress."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _answer(self, caller: _Caller, number: int, request: JobRequest) -> None:
        caller.ready[number] = await self._poll(request)
        caller.changed.set()


def _take_some(ready: dict[int, JobReply]) -> dict[int, JobReply]:
    """Remove and return the oldest results that fit into one reply."""
    taken: dict[int, JobReply] = {}
    size_bytes = 0
    for number in list(ready):
        size_bytes += len(msgspec.json.encode({number: ready[number]}))
        if taken and size_bytes > MAX_BATCH_REPLY_BYTES:
            break
        taken[number] = ready.pop(number)
    return taken
