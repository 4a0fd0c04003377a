"""A gateway's calls to the jobs of the member that fetches from an upstream.

One member at a time fetches from an upstream, so that the upstream sees each request once. Every gateway ranks the
members in the same way, and uses the first one that responds and can store the content. All the requests of a gateway
that wait for the same job share one call.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from consensus.model.names import Digest
from consensus.proposer import current_actor
from consensus.system import clock
from consensus.system.turns import may_take_more
from node.cluster.client import UnreachableMember
from node.errors import NodeBusy, UpstreamUnavailable
from node.features.external.upstreams.batches import MemberCalls
from node.features.external.upstreams.jobs import MAX_JOBS, call_jobs
from node.features.external.upstreams.kinds import UpstreamRoute
from node.features.external.upstreams.messages import JobReply, JobRequest
from node.management.services import Services
from node.registry.upstreams import pull_share
from node.runtime.ipc import IpcClient
from node.telemetry.waits import WaitReason, waiting
from replication.fetch.sources import TransferAborted

AVOID_SECONDS = 5.0  # How long an unreachable member is asked last.
MAX_MISSED_REPLIES = 4  # Failed calls in a row, to a busy member or for a blob that is being served.


class CallKey(NamedTuple):
    """A request to one version of an upstream."""

    upstream: str
    stored_spec: bytes
    request: JobRequest

    @property
    def subject(self) -> CallKey:
        """The key of the same content, however it is fetched."""
        return self._replace(request=replace(self.request, is_lazy=False))


class StillFetching(NodeBusy, UpstreamUnavailable):
    """A job has no result yet, or could not be queued. `reply` is its last known state."""

    def __init__(self, reason: str, reply: JobReply | None = None) -> None:
        super().__init__(reason)
        self.reply = reply


def current_share() -> str:
    """Return the share that a job uses if the current request starts it."""
    return pull_share.get() or current_actor.get().share


class _SharedCall:
    """The calls for one job. `follow` makes them, and passes each reply without a result to `update`."""

    def __init__(self, share: str, follow: Callable[[_SharedCall], Coroutine[Any, Any, JobReply]]) -> None:
        self.share = share  # Of the first caller.
        self.callers = 0
        self.reply: JobReply | None = None
        self._changed = asyncio.Event()
        self.task = asyncio.create_task(follow(self))
        self.task.add_done_callback(lambda _: self._changed.set())

    @property
    def _is_queued(self) -> bool:
        return self.reply is not None and self.reply.is_queued

    def update(self, reply: JobReply) -> None:
        was_queued = self._is_queued
        self.reply = reply
        if reply.is_queued != was_queued:
            self._changed.set()
            self._changed = asyncio.Event()

    async def wait(self) -> None:
        while not self.task.done():
            with waiting(WaitReason.UPSTREAM) if self._is_queued else nullcontext():
                await self._changed.wait()


class JobCalls:
    """One gateway's calls. `jobs` reaches this member's jobs, and `connect` those of another member.

    `on_success` receives each job that has succeeded, even if its callers have left.
    """

    def __init__(
        self,
        services: Callable[[], Services],
        jobs: IpcClient,
        connect: Callable[[str], MemberCalls],
        on_success: Callable[[CallKey, JobReply], None],
    ) -> None:
        self._services = services
        self._jobs = jobs
        self._connect = connect
        self._members: dict[str, MemberCalls] = {}
        self._on_success = on_success
        self._calls: dict[CallKey, _SharedCall] = {}
        self._calls_by_share = Counter[str]()
        self._tasks: set[asyncio.Task[JobReply]] = set()  # Includes those that have just been cancelled.
        self._unreachable_until: dict[str, float] = {}
        self._replied_at: dict[str, float] = {}

    async def fetch(self, route: UpstreamRoute, key: CallKey, seconds: float, *, accepts_early: bool) -> JobReply:
        """Return the reply of a job that has succeeded or has early content.

        Raises:
            StillFetching: the job has no result after `seconds`.
            UpstreamUnavailable: the job has failed.
        """
        request = replace(key.request, accepts_early=accepts_early)
        call_key = key._replace(request=request)
        call = self._calls.get(call_key) or self._start(route, key, call_key)
        call.callers += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await call.wait()
            is_done = call.task.done()
        finally:
            call.callers -= 1
            if not call.callers and request.type == "blob":  # A download that has not started then leaves its queue.
                call.task.cancel()
                self._forget(call_key, call)

        if not is_done:
            name = request.repository or "a response"
            raise StillFetching(f"{name} is still being fetched from upstream {route.name}. Retry shortly.", call.reply)
        reply = call.task.result()
        if reply.failure:
            raise reply.failure.error()
        return reply

    async def follow(
        self, member: str, request: JobRequest, on_reply: Callable[[JobReply], None] = lambda _: None
    ) -> JobReply | UnreachableMember:
        """Call a member until its job is done or has early content. `on_reply` receives the replies before that.

        Raises:
            UpstreamUnavailable: this member's jobs do not respond.
        """
        while True:
            reply = await self._call_while_busy(member, request)
            if isinstance(reply, UnreachableMember) or reply.is_done or reply.early:
                return reply
            if request.accepts_early and reply.size_bytes and (request.is_partial or reply.is_queued):
                return reply  # Ranges and the head of the response need no download slot.
            on_reply(reply)
            request = replace(request, job=reply.job, is_queued=reply.is_queued)

    async def poll_served_blob(self, member: str, request: JobRequest) -> JobReply:
        """Call the job of a blob that is being served. A late reply does not mean that its download has failed.

        Raises:
            TransferAborted: the job has failed or restarted, or MAX_MISSED_REPLIES calls have failed.
        """
        digest = Digest.parse(request.reference)
        for _ in range(MAX_MISSED_REPLIES):
            try:
                reply = await self._call(member, request)
            except UpstreamUnavailable as error:
                reason = str(error)
                continue

            if isinstance(reply, UnreachableMember):
                reason = f"member {member} is unreachable ({reply.reason})"
            elif reply.failure:
                raise TransferAborted(reply.failure.message, digest)
            elif reply.job != request.job:  # Another download cannot verify the bytes that have been sent.
                raise TransferAborted("the download from the upstream has restarted", digest)
            else:
                return reply
        raise TransferAborted(reason, digest)

    async def close(self) -> None:
        """Cancel the calls in progress."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*(calls.close() for calls in self._members.values()))

    def _start(self, route: UpstreamRoute, key: CallKey, call_key: CallKey) -> _SharedCall:
        share = current_share()
        if not may_take_more(self._calls_by_share[share], len(self._calls), MAX_JOBS):
            raise StillFetching("too many requests are waiting for upstreams. Retry shortly.")

        def on_done(task: asyncio.Task[JobReply]) -> None:
            self._tasks.discard(task)
            self._forget(call_key, call)
            if not task.cancelled() and not task.exception():
                reply = task.result()
                if reply.is_done and not reply.failure:
                    self._on_success(key, reply)

        call = _SharedCall(share, partial(self._follow_any_member, route, replace(call_key.request, share=share)))
        self._calls[call_key] = call
        self._calls_by_share[share] += 1
        self._tasks.add(call.task)
        call.task.add_done_callback(on_done)
        return call

    def _forget(self, call_key: CallKey, call: _SharedCall) -> None:
        if self._calls.get(call_key) is not call:
            return
        del self._calls[call_key]
        share = call.share
        self._calls_by_share[share] -= 1
        if not self._calls_by_share[share]:
            del self._calls_by_share[share]

    async def _follow_any_member(self, route: UpstreamRoute, request: JobRequest, call: _SharedCall) -> JobReply:
        services = self._services()
        members = services.state.read_blocking(lambda txn: route.members(txn, request.repository))
        if members is None:
            members = [services.this_member.member]

        reason = "its regions have no member that may store this repository"
        own_reason = ""  # If this member has no quorum, that also explains why the others are unreachable.
        now = clock.monotonic()
        for member in sorted(members, key=lambda name: self._unreachable_until.get(name, 0) > now):
            try:
                reply = await self.follow(member, request, call.update)
            except UpstreamUnavailable as error:
                reason = f"member {member}: {error}"
            else:
                if isinstance(reply, UnreachableMember):
                    reason = f"member {member} is unreachable ({reply.reason})"
                elif reply.failure and reply.failure.is_member_fault:
                    reason = f"member {member}: {reply.failure.message}"
                else:
                    return reply

            self._unreachable_until[member] = clock.monotonic() + AVOID_SECONDS
            if member == services.this_member.member:
                own_reason = reason
        raise UpstreamUnavailable(f"no member can fetch from upstream {route.name}: {own_reason or reason}")

    async def _call_while_busy(self, member: str, request: JobRequest) -> JobReply | UnreachableMember:
        """Repeat a failed call if the member has answered others meanwhile. Another one would fetch it all again."""
        for _ in range(MAX_MISSED_REPLIES - 1):
            started_at = clock.monotonic()
            try:
                reply = await self._call(member, request)
            except UpstreamUnavailable:
                if not self._has_replied(member, since=started_at):
                    raise
            else:
                if isinstance(reply, JobReply) or not self._has_replied(member, since=started_at):
                    return reply
        return await self._call(member, request)

    def _has_replied(self, member: str, *, since: float) -> bool:
        return self._replied_at.get(member, -math.inf) > since

    async def _call(self, member: str, request: JobRequest) -> JobReply | UnreachableMember:
        services = self._services()
        reply: JobReply | UnreachableMember
        if member == services.this_member.member:
            reply = await call_jobs(self._jobs, request)
        else:
            if member not in self._members:
                self._members[member] = self._connect(member)
            reply = await self._members[member].call(request)
        if isinstance(reply, JobReply):
            self._replied_at[member] = clock.monotonic()
        return reply
