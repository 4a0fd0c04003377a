"""A gateway's implementation of `replication.copies.targets.Members`."""

from collections.abc import Collection, Sequence
from contextlib import aclosing, closing, suppress
from functools import partial

import msgspec

from consensus.errors import StateRejected
from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite
from consensus.system.tasks import run_all
from consensus.version import BATCHED_COPIES_VERSION
from node.cluster.client import ClusterClient, decode_reply
from node.cluster.keeping import SENT_BATCH_PATH, keep, keep_reports, require_own_store
from node.cluster.members import read_layout
from replication.copies.messages import KeepRequest, KeepResponse
from replication.copies.targets import Reports
from replication.peers.client import PeerClient
from replication.peers.directory import PeerUnreachable
from replication.peers.link import LinkLimit
from replication.peers.messages import BLOB_OMITTED, BLOB_SENT, BatchedBlob, BlobBatchRequest
from replication.placement.planner import ClusterMember, Layout
from replication.placement.rules import denied_regions
from replication.stores import StoreError


class MemberClient:
    """Sends the requests for copies over the peer API, and those to this member directly to their handler."""

    def __init__(self, cluster: ClusterClient, peers: PeerClient) -> None:
        self._cluster = cluster
        self._this_member = cluster.this_member
        self._peers = peers
        self.own = ClusterMember(self._this_member.member, self._this_member.region, self._this_member.store_id)

    async def layout(self, unreachable: Collection[str]) -> Layout:
        """Return the current layout."""
        probes = {name: dict[str, float]() for name in self._cluster.others if name not in unreachable}
        probes[self.own.name] = await self._this_member.round_trips()
        return self._this_member.read_blocking(partial(read_layout, probes))

    def link(self, member: ClusterMember) -> LinkLimit:
        """Return the limit for the bytes that are sent to a member."""
        return self._peers.links[member.name]

    def can_send(self) -> bool:
        """Return whether all members accept batches."""
        return self._this_member.has_cluster_version(BATCHED_COPIES_VERSION)

    def keep(self, member: ClusterMember, request: KeepRequest) -> Reports:
        """Ask a member for copies."""
        if member.name == self.own.name:
            return self._keep_here(request)
        return self._reports(member, keep.path, msgspec.json.encode(request))

    async def send(self, member: ClusterMember, blobs: Sequence[BatchedBlob]) -> Reports:
        """Send a batch, whose first line lists its blobs."""
        policy = self._this_member.read_blocking(ReadTxn.policy).policy

        async def frame(blob: BatchedBlob) -> bytes:
            if member.region not in denied_regions(policy, blob.reason.repository):
                with (
                    suppress(StoreError),
                    closing(await self._this_member.store.open(Digest.parse(blob.digest))) as reader,
                ):
                    content = await reader.read(0, blob.size_bytes)
                    return BLOB_SENT + content if len(content) == blob.size_bytes else BLOB_OMITTED
            return BLOB_OMITTED

        listing = msgspec.json.encode(BlobBatchRequest(tuple(blobs)))
        body = b"".join([listing, b"\n", *await run_all(map(frame, blobs))])
        async with aclosing(self._reports(member, SENT_BATCH_PATH, body)) as reports:
            async for report in reports:
                yield report

    async def _keep_here(self, request: KeepRequest) -> Reports:
        try:
            async with aclosing(keep_reports(self._this_member, request)) as reports:
                async for report in reports:
                    yield report
        except (StateRejected, sqlite.Error) as error:
            raise PeerUnreachable(str(error)) from error

    async def _reports(self, member: ClusterMember, path: str, body: bytes) -> Reports:
        may_retry = True  # Once, because a pooled connection may have been closed.
        while True:
            try:
                async with aclosing(self._peers.stream_lines(member.name, path, body)) as lines:
                    async for line in lines:
                        may_retry = False
                        yield require_own_store(member, decode_reply(member.name, line, KeepResponse))
            except PeerUnreachable:
                if not may_retry:
                    raise
                may_retry = False
            else:
                return
