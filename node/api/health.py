"""The answers of `/healthz` on the registry address, which DNS and load balancers probe."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import Context

from consensus.errors import StateRejected
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock, sqlite
from node.api.node_health import OK, Health
from node.cluster.members import is_leaving
from node.cluster.roles import edge_names
from node.errors import StateUnconfirmed
from node.health.checks import Check
from node.health.effects import failures, public_reason
from node.metadata.consistency import Consistency
from node.metadata.drains import active_drains
from node.metadata.lease_reads import ReadOptions, read_options

READ_WAIT_SECONDS = 0.5  # Probes commonly time out after one or two seconds.
MIN_VALID_SECONDS = 3.0  # A successful read shows for at least this long that the node can serve pulls.
_UNREADABLE = "cannot serve pulls: the metadata is unreadable or too old"


class HealthProbe:
    """The probe of one gateway. Its results reveal no details, because anyone may request them.

    Args:
        refusal: Returns the reason why the node refuses all clients, or "" (see `AccessControl.refusal`).
        withdrawal: Returns the reason why clients are better served by another member, or "".
        has_peers: Returns whether there are other members, from which the node can stream layers.
    """

    def __init__(
        self,
        health: Health,
        consistency: Consistency,
        state: StateReader,
        *,
        refusal: Callable[[], str] = lambda: "",
        withdrawal: Callable[[], str] = lambda: "",
        has_peers: Callable[[], bool] = lambda: False,
    ) -> None:
        self._health = health
        self._consistency = consistency
        self._state = state
        self._refusal = refusal
        self._withdrawal = withdrawal
        self._has_peers = has_peers
        self._read_task: asyncio.Task[None] | None = None
        self._has_read_failed = False
        self._readable_until = -math.inf

    async def __call__(self, *, local: bool) -> str:
        """Return the reason why the node is unhealthy, or "" if it is healthy.

        A local check passes while the node can serve pulls, even stale ones. The other check passes while DNS should
        send clients here.
        """
        if self._health.registry != OK:
            return self._health.registry
        if reason := self._refusal() or self._check_reported():
            return reason

        if self._read_task is None or self._read_task.done():
            self._read_task = asyncio.create_task(self._try_read(), context=Context())
        if not local:
            try:
                return (
                    await self._check_quorum()
                    or self._state.read_blocking(self._check_maintenance)
                    or self._withdrawal()
                )
            except StateRejected, sqlite.Error, OSError:
                return _UNREADABLE

        # A read can wait for seconds during an election, as pulls do. The last result or the quorum decides meanwhile.
        await asyncio.wait([self._read_task], timeout=READ_WAIT_SECONDS)
        if self._has_read_failed:
            return _UNREADABLE
        if clock.monotonic() < self._readable_until:
            return ""
        return _UNREADABLE if await self._check_quorum() else ""

    def _check_reported(self) -> str:
        needed_for_pulls = [Check.STATE] if self._has_peers() else [Check.STATE, Check.STORE]
        failed = failures(self._health.reported_checks(), needed_for_pulls)
        return public_reason(failed[0]) if failed else ""

    async def _check_quorum(self) -> str:
        status = await self._health.metadata_status(fresh=True)
        return status.unhealthy if status else "the metadata server is not responding"

    def _check_maintenance(self, txn: ReadTxn) -> str:
        node = self._health.launch.config.node
        if is_leaving(txn, node.name):
            return "this member is being removed"
        if node.name in edge_names(txn):
            return "this member is an edge, which is not in DNS: probe /healthz?scope=local"
        return "this region is drained" if node.region in active_drains(txn) else ""

    async def _try_read(self) -> None:
        options = ReadOptions()
        read_options.set(options)
        try:
            await self._consistency.read(self._check_maintenance)
        except StateUnconfirmed, StateRejected, sqlite.Error, OSError:
            self._has_read_failed = True
        else:
            self._has_read_failed = False
            # Until the state that was read is too old, a read that has to wait can still end as a stale read.
            age_seconds = max((trace.age_seconds for trace in options.traces), default=0.0)
            stale_seconds = self._health.launch.config.registry.max_staleness_seconds - age_seconds
            self._readable_until = clock.monotonic() + max(MIN_VALID_SECONDS, stale_seconds)
