"""Turns the blob data that crosses a link between regions into counts for a project and for a repository.

The figures by link and the figures by cause come from the same bytes, so they have the same total.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.state.commands.usage import DAY_MS, UsageCount, UsageKind
from consensus.state.read.view import ReadTxn
from consensus.version import PULLS_AND_TRANSFERS_VERSION
from node.cluster.traffic import LinkTraffic, PeerLink, TrafficCounter, current_link
from node.features.lifecycle.usage.transfers import TransferDetail
from node.replicator.incoming import IncomingChange
from replication.peers.messages import REGION_HEADER
from replication.placement.rules import denied_regions
from replication.placement.scan import FIRST_REPOSITORIES

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

MAX_UNATTRIBUTED_BLOBS = 100_000  # In memory, which fills only while the file cannot be written.

_REGION = re.compile(r"[!-~]{1,64}")


class TrafficBuffer:
    """The bytes that a gateway has counted and not yet written to the usage file."""

    def __init__(self) -> None:
        self._moved_bytes = Counter[LinkTraffic]()

    def __bool__(self) -> bool:
        return bool(self._moved_bytes)

    def add(self, traffic: LinkTraffic, size_bytes: int) -> None:
        """Count bytes that have crossed a link."""
        if traffic.reason.repository:
            self._moved_bytes[traffic._replace(blob=None)] += size_bytes
        elif traffic in self._moved_bytes or len(self._moved_bytes) < MAX_UNATTRIBUTED_BLOBS:
            self._moved_bytes[traffic] += size_bytes

    def merge(self, other: TrafficBuffer) -> None:
        """Add the bytes of another buffer."""
        for traffic, size_bytes in other._moved_bytes.items():
            self.add(traffic, size_bytes)

    def counts(self, txn: ReadTxn, day: int) -> Iterator[UsageCount]:
        """Attribute the bytes to projects and repositories."""
        for traffic, size_bytes in self._moved_bytes.items():
            yield from _counts(txn, day, traffic, {UsageKind.TRANSFERRED_BYTES: size_bytes})


def incoming_counts(txn: ReadTxn, region: str, change: IncomingChange) -> Iterator[UsageCount]:
    """Return the counts for a change to a transfer in `region`. They belong to the day of the transfer."""
    transfer = change.transfer
    amounts = {}
    if change.is_new:
        amounts[UsageKind.TRANSFERRED_BYTES] = transfer.chunk_list_bytes
        amounts[UsageKind.EARLY_BYTES] = transfer.early_bytes
        amounts[UsageKind.SAVED_BYTES] = max(0, transfer.reused_bytes - transfer.chunk_list_bytes)
    if change.is_pulled:
        amounts[UsageKind.EARLY_PULLED_BYTES] = transfer.early_bytes

    traffic = LinkTraffic(transfer.source, region, transfer.reason, Digest.parse(transfer.digest))
    return _counts(txn, transfer.started_ms // DAY_MS, traffic, amounts)


def _counts(txn: ReadTxn, day: int, traffic: LinkTraffic, amounts: dict[UsageKind, int]) -> Iterator[UsageCount]:
    repository = _charged_repository(txn, traffic)
    if not repository:
        return
    project = project_of(repository)
    if moved_bytes := amounts.get(UsageKind.TRANSFERRED_BYTES):
        yield UsageCount(day, UsageKind.MOVED_BYTES, project, traffic.source, traffic.destination, moved_bytes)

    if txn.cluster_version >= PULLS_AND_TRANSFERS_VERSION:
        detail = TransferDetail(traffic.destination, traffic.reason.cause, traffic.reason.rule).encode()
        yield from (UsageCount(day, kind, project, repository, detail, size) for kind, size in amounts.items() if size)


def _charged_repository(txn: ReadTxn, traffic: LinkTraffic) -> str:
    """Return the repository that needed the blob, or else the oldest one that may have it in the destination, or ""."""
    if traffic.reason.repository or traffic.blob is None:
        return traffic.reason.repository
    policy = txn.policy().policy
    names = txn.repositories_with(traffic.blob, FIRST_REPOSITORIES)
    return min(names, key=lambda name: traffic.destination in denied_regions(policy, name), default="")


def with_traffic_counts(count: TrafficCounter, own_region: str, app: ASGIApp) -> ASGIApp:
    """Return a peer API application whose handlers count the blob data that they exchange with other regions."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        region = dict(scope["headers"]).get(REGION_HEADER.encode(), b"").decode("latin-1")
        is_other_region = region != own_region and _REGION.fullmatch(region)
        current_link.set(PeerLink(own_region, region, count) if is_other_region else None)
        await app(scope, receive, send)

    return serve
