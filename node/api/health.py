"""The health checks behind `/healthz` on the registry address, which DNS and load balancers probe."""

from __future__ import annotations

import asyncio
import sqlite3
from contextvars import Context

from consensus.errors import StateRejected
from consensus.state.view import ReadTxn
from node.api.admin import OK, Health
from node.cluster.stores import is_leaving
from node.errors import StateUnconfirmed
from node.metadata.consistency import Consistency
from node.metadata.lease_reads import ReadOptions, read_options

READ_WAIT_SECONDS = 0.5  # Probes commonly time out after one or two seconds.


class HealthProbe:
    """The health checks of one gateway. Their results reveal no details, because anyone may request them."""

    def __init__(self, health: Health, consistency: Consistency) -> None:
        self._health = health
        self._consistency = consistency
        self._read_task: asyncio.Task[None] | None = None
        self._can_read = False
        self._is_leaving = False

    async def __call__(self, *, local: bool) -> str:
        """Return the reason why the node is unhealthy, or "" if it is healthy.

        A local check passes while the node can serve pulls, even stale ones. The other check also requires a quorum.
        """
        if self._health.registry != OK:
            return self._health.registry
        if not local:
            status = await self._health.metadata_status()
            if status is None:
                return "the metadata server is not responding"
            if not status.caught_up:
                return "no quorum, or this node has not caught up with the leader"
        # A read can wait for seconds during an election, as pulls do. The result of the previous one applies meanwhile.
        if self._read_task is None or self._read_task.done():
            self._read_task = asyncio.create_task(self._try_read(), context=Context())
        await asyncio.wait([self._read_task], timeout=READ_WAIT_SECONDS)
        if self._is_leaving and not local:
            return "this member is being removed"
        return "" if self._can_read else "cannot serve pulls: the metadata is unreadable or too old"

    def _check_leaving(self, txn: ReadTxn) -> bool:
        return is_leaving(txn, self._health.launch.config.node.name)

    async def _try_read(self) -> None:
        read_options.set(ReadOptions())
        try:
            self._is_leaving = await self._consistency.read(self._check_leaving)
        except (StateUnconfirmed, StateRejected, sqlite3.Error, OSError):
            self._can_read = False
        else:
            self._can_read = True
