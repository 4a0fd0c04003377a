"""The part of a migration to etcd that runs while the cluster is still on Raft.

A migration starts when the membership gets an `EtcdTarget`. Every member then writes its key `ready/<member id>`. When
the leader finds the keys of all members in its own etcd, they have all reached the same etcd and may write to it. The
leader then appends the cut-over entry, which is the last entry of the Raft log. No step keeps any state of its own, so
each can be interrupted and repeated.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from itertools import cycle

from msgspec.structs import replace

from consensus.errors import LogError
from consensus.etcd import api_pb2 as api
from consensus.etcd.client import EtcdAccess, EtcdConnection, delete, put
from consensus.etcd.keys import KeySpace
from consensus.model.members import EtcdTarget, Membership
from consensus.raft.engine import RaftLog
from consensus.system import clock
from consensus.transport.log_throttle import ThrottledLogger

POLL_SECONDS = 0.1
RETRY_SECONDS = 0.5

_logger = logging.getLogger(__name__)


class Migration:
    """One member's part in one attempt to migrate. `committed` returns the committed membership.

    `problem` is the reason why this member is not ready for the cut-over, or "".
    """

    def __init__(
        self, target: EtcdTarget, access: EtcdAccess, raft: RaftLog, committed: Callable[[], Membership | None]
    ) -> None:
        self.problem = "this node is connecting to etcd"
        self._target = target
        self._keys = KeySpace(target)
        self._access = access
        self._raft = raft
        self._committed = committed
        self._log = ThrottledLogger(_logger)

    async def run(self, member_id: str) -> None:
        """Keep this member ready, and cut over if it leads. Return after the cut-over, or once it is abandoned."""
        own_key = self._keys(f"ready/{member_id}")
        endpoints = cycle(self._access.endpoints or self._target.endpoints)
        while self._pending():
            connection = EtcdConnection(self._access, next(endpoints))
            try:
                await connection.open()
                await self._prepare(connection, own_key)
                current = self._committed()
                if not (current and current.uses_etcd):
                    await connection.write([], [delete(own_key)])
            except LogError as error:
                self.problem = str(error)
                self._log.warning(
                    "etcd_unavailable", connection.endpoint, endpoint=connection.endpoint, reason=str(error)
                )
                await asyncio.sleep(RETRY_SECONDS)
            finally:
                await connection.close()

    def _pending(self) -> Membership | None:
        """Return the committed membership, if it still asks for this migration."""
        membership = self._committed()
        if membership is None or membership.etcd is None or membership.uses_etcd:
            return None
        return membership if membership.etcd.id == self._target.id else None

    async def _prepare(self, connection: EtcdConnection, own_key: bytes) -> None:
        start, end = self._keys.under("ready")
        while membership := self._pending():
            assert membership.etcd
            reply = await connection.get(api.RangeRequest(key=start, range_end=end))
            ready = {stored.key for stored in reply.kvs}
            if own_key not in ready:
                await connection.write([], [put(own_key)])
                continue
            missing = ", ".join(
                member.name for member in membership.members if self._keys(f"ready/{member.id}") not in ready
            )
            self.problem = missing and f"it has reached etcd, but {missing} has not, or uses a different etcd"
            # The Raft logs of the voters must hold the entries up to the cut-over, so wait for all promotions.
            may_cut_over = not membership.etcd.hold and not any(member.promote for member in membership.members)
            if not missing and may_cut_over and self._raft.status.is_leader:
                with suppress(LogError):
                    await self._raft.change_membership(_cut_over(membership))
            await asyncio.sleep(RETRY_SECONDS if membership.etcd.hold else POLL_SECONDS)


def _cut_over(membership: Membership) -> Membership:
    """Return the cut-over entry. The leader fills in its index and term when it appends the entry."""
    assert membership.etcd
    target = replace(membership.etcd, term=1)
    return replace(membership, version=membership.version + 1, etcd=target, time_ms=clock.cluster_ms())
