"""The health checks behind `/healthz` on the registry address, which DNS and load balancers probe."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextvars import Context

from consensus.errors import StateRejected
from consensus.state.view import ReadTxn, StateReader
from node.api.admin import OK, Health
from node.cluster.drains import active_drains
from node.cluster.stores import is_leaving
from node.errors import StateUnconfirmed
from node.metadata.consistency import Consistency
from node.metadata.lease_reads import ReadOptions, read_options

READ_WAIT_SECONDS = 0.5  # Probes commonly time out after one or two seconds.
_UNREADABLE = "cannot serve pulls: the metadata is unreadable or too old"


class HealthProbe:
    """The health checks of one gateway. Their results reveal no details, because anyone may request them."""

    def __init__(
        self, health: Health, consistency: Consistency, state: StateReader, refusal: Callable[[], str] = lambda: ""
    ) -> None:
        self._health = health
        self._consistency = consistency
        self._state = state
        self._refusal = refusal  # See `AccessControl.refusal`.
        self._read_task: asyncio.Task[None] | None = None
        self._can_read: bool | None = None  # None until the first read has finished.

    async def __call__(self, *, local: bool) -> str:
        """Return the reason why the node is unhealthy, or "" if it is healthy.

        A local check passes while the node can serve pulls, even stale ones. The other check passes while DNS should
        send clients here. It depends on no state of this gateway, so that all gateways of the node agree.
        """
        if self._health.registry != OK:
            return self._health.registry
        if reason := self._refusal():
            return reason

        if self._read_task is None or self._read_task.done():
            self._read_task = asyncio.create_task(self._try_read(), context=Context())
        if not local:
            try:
                return await self._check_quorum() or self._state.read(self._check_maintenance)
            except (StateRejected, sqlite3.Error, OSError):
                return _UNREADABLE

        # A read can wait for seconds during an election, as pulls do. The result of the previous one applies meanwhile.
        await asyncio.wait([self._read_task], timeout=READ_WAIT_SECONDS)
        can_read = self._can_read
        if can_read is None:
            can_read = not await self._check_quorum()
        return "" if can_read else _UNREADABLE

    async def _check_quorum(self) -> str:
        status = await self._health.metadata_status(fresh=True)
        return status.unhealthy if status else "the metadata server is not responding"

    def _check_maintenance(self, txn: ReadTxn) -> str:
        node = self._health.launch.config.node
        if is_leaving(txn, node.name):
            return "this member is being removed"
        return "this region is drained" if node.region in active_drains(txn) else ""

    async def _try_read(self) -> None:
        read_options.set(ReadOptions())
        try:
            await self._consistency.read(self._check_maintenance)
        except (StateUnconfirmed, StateRejected, sqlite3.Error, OSError):
            self._can_read = False
        else:
            self._can_read = True
