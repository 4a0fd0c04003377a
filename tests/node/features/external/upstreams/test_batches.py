"""Any number of calls to another member's jobs need only a few connections."""

from __future__ import annotations

import asyncio

import msgspec

from consensus.system import clock
from node.cluster.client import UnreachableMember
from node.features.external.upstreams.batches import MAX_SINGLE_CALLS, BatchedPolls, MemberCalls
from node.features.external.upstreams.messages import MAX_CONTENT_BYTES, JobBatch, JobBatchReply, JobReply, JobRequest
from replication.peers.client import MAX_RESPONSE_BYTES
from tests.support.virtual_time import on_virtual_time

ONE_WAY_SECONDS = 0.1


class Member:
    """A distant member whose job number n takes n milliseconds."""

    def __init__(self, content: bytes = b"") -> None:
        self.content = content
        self.has_batches = True
        self.replies_to_lose = 0
        self.connections = 0
        self.most_connections = 0
        self.polls = 0
        self._batches = BatchedPolls(self._poll)

    async def call_all(self, count: int) -> list[str]:
        calls = MemberCalls(self._send_one, self._send_batch)
        requests = [JobRequest(type="blob", upstream="up", reference=str(number)) for number in range(count)]
        replies = await asyncio.gather(*map(calls.call, requests))
        await calls.close()
        await self._batches.close()
        return [reply.job for reply in replies]

    async def _poll(self, request: JobRequest) -> JobReply:
        self.polls += 1
        await asyncio.sleep(int(request.reference) / 1000)
        return JobReply(member="us", region="us", job=request.reference, content=self.content)

    async def _over_the_link(self, handler):
        self.connections += 1
        self.most_connections = max(self.most_connections, self.connections)
        await asyncio.sleep(ONE_WAY_SECONDS)
        result = await handler()
        await asyncio.sleep(ONE_WAY_SECONDS)
        self.connections -= 1
        return result

    async def _send_one(self, request: JobRequest) -> JobReply:
        return await self._over_the_link(lambda: self._poll(request))

    async def _send_batch(self, batch: JobBatch) -> JobBatchReply | UnreachableMember:
        if not self.has_batches:
            return UnreachableMember("us", "us", "responded with HTTP status 404")
        replies = await self._over_the_link(lambda: self._batches.exchange(batch))
        if replies and self.replies_to_lose:
            self.replies_to_lose -= 1
            return UnreachableMember("us", "us", "the connection was reset")
        reply = JobBatchReply(member="us", region="us", replies=replies)
        assert len(msgspec.json.encode(reply)) <= MAX_RESPONSE_BYTES
        return reply


def numbers(count: int) -> list[str]:
    return [str(number) for number in range(count)]


@on_virtual_time
async def test_a_thousand_calls_share_a_few_connections() -> None:
    member = Member()
    started_at = clock.monotonic()

    assert await member.call_all(1000) == numbers(1000)

    assert member.most_connections == MAX_SINGLE_CALLS + 10
    assert member.polls == 1000
    assert clock.monotonic() - started_at < 1 + 5 * ONE_WAY_SECONDS


@on_virtual_time
async def test_large_results_are_divided_among_replies() -> None:
    member = Member(bytes(MAX_CONTENT_BYTES))

    assert await member.call_all(24) == numbers(24)

    assert member.polls == 24


@on_virtual_time
async def test_a_call_is_sent_by_itself_to_a_member_without_batches() -> None:
    member = Member()
    member.has_batches = False

    assert await member.call_all(40) == numbers(40)


@on_virtual_time
async def test_a_call_whose_result_is_lost_is_repeated() -> None:
    member = Member()
    member.replies_to_lose = 2

    assert await member.call_all(300) == numbers(300)

    assert member.polls > 300
