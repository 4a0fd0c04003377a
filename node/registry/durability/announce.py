"""Announcements of uploads to the regions that will need their blobs, so that those regions can prefetch them.

Announcements are best effort and run in the background. A failure only costs time: the manifest push then waits for the
missing blobs to be copied.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from consensus.model.names import RepositoryName
from consensus.model.policy import ReplicationPolicy
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import tracing
from node.cluster.candidates import recipients
from node.cluster.client import ClusterClient
from node.cluster.roles import limited_roles
from node.cluster.this_member import ThisMember
from node.metadata.drains import active_drains
from node.registry.durability import replica
from node.schemas.replication import CompletedUpload, UploadPrefetchRequest

MAX_ANNOUNCEMENTS = 64
MAX_TRACKED_UPLOADS = 1024  # Uploads whose recipients are remembered.


class RepositoryAnnouncer:
    """The `node.registry.uploads.UploadListener` for one repository."""

    def __init__(self, announce: Callable[[str, CompletedUpload | None], None]) -> None:
        self._announce = announce

    def on_growing(self, signed_id: str) -> None:
        """Announce an upload that is in progress."""
        self._announce(signed_id, None)

    def on_committed(self, signed_id: str, fact: BlobDescriptor) -> None:
        """Announce that the upload has been committed as the given blob."""
        self._announce(
            signed_id, CompletedUpload(digest=str(fact.digest), size_bytes=fact.size_bytes, parts=fact.parts)
        )


class UploadAnnouncer:
    """One gateway's implementation of `node.registry.service.UploadAnnouncements`."""

    def __init__(self, this_member: ThisMember, cluster: ClusterClient) -> None:
        self._this_member = this_member
        self._cluster = cluster
        self._tasks: set[asyncio.Task[None]] = set()
        self._recipients: OrderedDict[str, tuple[str, ...]] = OrderedDict()

    def listener_for(self, repository: RepositoryName, policy: ReplicationPolicy) -> RepositoryAnnouncer:
        """Return a listener that announces the repository's uploads to the members that the policy selects."""
        return RepositoryAnnouncer(partial(self._announce, repository, policy))

    async def close(self) -> None:
        """Cancel all pending announcements."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _announce(
        self, repository: RepositoryName, policy: ReplicationPolicy, signed_id: str, blob: CompletedUpload | None
    ) -> None:
        if len(self._tasks) < MAX_ANNOUNCEMENTS:
            work = self._announce_to_all(repository, policy, signed_id, blob, tracing.traceparent())
            task = asyncio.get_running_loop().create_task(work)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _announce_to_all(
        self,
        repository: RepositoryName,
        policy: ReplicationPolicy,
        signed_id: str,
        blob: CompletedUpload | None,
        parent: str,
    ) -> None:
        chosen = self._recipients.get(signed_id)
        if chosen is None:
            peers, (drained, limited) = await asyncio.gather(
                self._this_member.other_members(),
                self._this_member.read_local(lambda txn: (active_drains(txn), limited_roles(txn))),
            )
            chosen = recipients(self._this_member, peers, policy, repository.value, drained, limited=limited)
            if chosen:  # Empty if this node has just started and knows no peers yet.
                self._recipients[signed_id] = chosen
            while len(self._recipients) > MAX_TRACKED_UPLOADS:
                self._recipients.popitem(last=False)

        announcement = UploadPrefetchRequest(
            member=self._this_member.member,
            store_id=self._this_member.store_id,
            repository=repository.value,
            upload_id=signed_id,
            blob=blob,
        )
        with tracing.child_span("announce upload", parent):
            await asyncio.gather(*(self._cluster.call(name, replica.upload_mirrors, announcement) for name in chosen))
