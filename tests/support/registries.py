"""Builds a `Registry` on a standalone log and its own state, for tests that do not need HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

from consensus.log.standalone import StandaloneLog
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.proposer import ProposalChannel, Proposer
from consensus.replica import Replica
from consensus.state.machine import StateMachine
from consensus.state.read.view import ReadTxn, StateReader
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.config.schema import Config
from node.errors import StateUnconfirmed
from node.features.security.admission.gate import AdmissionGate
from node.health.table import HealthTable
from node.metadata.consistency import Consistency, LinearizableReader, StandaloneConsistency
from node.metadata.rpc import MetadataClient
from node.metadata.watch import StateWatch
from node.registry.conditions import UNCONDITIONAL, Condition
from node.registry.manifest_push import ManifestPush
from node.registry.service import Registry
from node.registry.upload_ids import UploadIds
from node.storage.base import NodeStore
from replication.peers.messages import PeerRequester
from tests.support.storage.memory_store import MemoryStore, MemoryUploads

APP = RepositoryName("team/app")
V1 = Tag("v1")
STORE_ID = StoreId("a" * 32)
PLAIN_MEDIA_TYPE = "application/vnd.example.plain"


@asynccontextmanager
async def standalone_replica(directory: Path) -> AsyncIterator[tuple[Replica, StateReader]]:
    log, state = StandaloneLog.open(directory / "wal"), StateMachine.open(directory / "state", "c" * 32)
    state_reader = StateReader(directory / "state")
    try:
        async with Replica.open(log, state) as replica:
            yield replica, state_reader
    finally:
        state_reader.close()
        await log.close()
        state.close()


class NoFastReads:
    """A base for fake `Consistency` implementations that never allow a fast-path read."""

    def try_fast_read(self, lookup: object) -> None:
        return None

    def record_fast_read(self) -> None:
        raise AssertionError


class Unconfirmed(NoFastReads):
    """The `Consistency` of a member that has no leader, so that every read fails."""

    async def read[T](self, query: Callable[[ReadTxn], T]) -> T:
        raise StateUnconfirmed("no leader")


def make_registry(
    channel: ProposalChannel,
    state_reader: StateReader,
    consistency: Consistency | None = None,
    config: Config | None = None,
    blobs: MemoryStore | None = None,
    *,
    others: Collection[str] = (),
    peers: PeerRequester | None = None,
    watch: StateWatch | None = None,
) -> Registry:
    """Return a registry that stores its blobs in `blobs`, or in a new, empty in-memory store.

    A test that waits for a write must pass a `watch`, because the default one is never woken or closed.
    """
    blobs = blobs or MemoryStore(STORE_ID)
    proposer = Proposer(channel, "test")
    read = LinearizableReader(consistency or StandaloneConsistency(state_reader))
    this_member = ThisMember("eu-1", "eu", state=state_reader._directory, blobs=cast(NodeStore, blobs), replicator=None)
    watch = watch or StateWatch(MetadataClient(Path("absent.sock")), state_reader._directory)
    return Registry(
        views=state_reader,
        watch=watch,
        proposer=proposer,
        health=HealthTable(),
        admission=AdmissionGate(read, this_member, proposer, watch),
        cluster=ClusterClient(this_member, others, peers),
        blobs=blobs,
        uploads=MemoryUploads(blobs),
        upload_ids=UploadIds("1" * 32, b"s" * 32),
        config=config or Config(),
        consistency=consistency,
    )


def manifest_push(content: bytes, condition: Condition = UNCONDITIONAL, *, tag: Tag = V1) -> ManifestPush:
    return ManifestPush(content, PLAIN_MEDIA_TYPE, None, (tag,), condition)


async def commit_pending_blobs(registry: Registry) -> None:
    """Put all blobs that a node has acknowledged under a write intent into the log."""
    holder = registry.intents.holder
    await holder.commit(await holder.find(list(holder.records.intents())))
