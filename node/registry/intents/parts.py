"""The assembly of one process's parts of the write intent protocol."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from consensus.proposer import Proposer
from node.cluster.client import ClusterClient
from node.config.schema import Config
from node.metadata.growth import require_space
from node.registry.checks import ContentChecks
from node.registry.intents.holder import IntentHolder
from node.registry.intents.lookup import IntentLookup
from node.registry.intents.pending import PendingRecords
from node.registry.intents.writer import IntentWriter
from replication.stores import BlobStore


class WriteIntents(NamedTuple):
    """The parts of the protocol. A gateway must close them."""

    holder: IntentHolder
    lookup: IntentLookup
    writer: IntentWriter

    async def close(self) -> None:
        """Finish or stop the work in the background."""
        await self.lookup.close()
        await self.writer.close()


def create_intents(
    config: Config,
    blobs: BlobStore,
    proposer: Proposer,
    cluster: ClusterClient,
    checks: ContentChecks,
    *,
    is_busy: Callable[[str], bool] = lambda _: False,
) -> WriteIntents:
    """Create the parts, which read the state as `checks` does."""
    confirm = checks.confirm or checks.read_local
    holder = IntentHolder(
        config.node.name, config.node.region, PendingRecords(config.data), blobs, proposer, checks.read_local
    )
    writer = IntentWriter(holder, checks, confirm, partial(require_space, config), partial(is_busy, ""))
    return WriteIntents(holder, IntentLookup(holder, cluster, confirm, is_busy), writer)
