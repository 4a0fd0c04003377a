"""Finds the members that have not confirmed a request's revocations. The block of an image counts as one.

A write is acknowledged once every lease holder has applied it. Any other member may be cut off and still serve its old
state, and so may a stopped one if it starts without reaching a quorum. Every member is therefore asked, whatever its
role, and one that does not respond counts as unconfirmed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from consensus.proposer import before_proposal
from consensus.state.commands.base import Command
from consensus.state.commands.manifests import BlockImage
from consensus.state.commands.resources import WriteResources
from node.auth.ending_access import is_revocation
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.management.services import Services
from node.schemas.base import NoArguments

CONFIRM_SECONDS = 3.0  # With the wait for an expiring lease, this stays within the timeout of the CLI.
POLL_SECONDS = 0.1


class Revocations:
    """The revocations of one request."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._has_any = False

    @contextmanager
    def detecting(self) -> Iterator[None]:
        """Examine the commands that the block proposes."""
        token = before_proposal.set(self._examine)
        try:
            yield
        finally:
            before_proposal.reset(token)

    async def unconfirmed_members(self) -> list[str]:
        """Wait briefly for the other members, and return those that may not have applied the revocations."""
        if not self._has_any:
            return []

        index = self._services.state.read_blocking(lambda txn: txn.applied)
        members = self._services.cluster.others
        confirmations = await asyncio.gather(*(self._confirms(member, index) for member in members))
        return [member for member, confirms in zip(members, confirmations, strict=True) if not confirms]

    def _examine(self, command: Command) -> None:
        if self._has_any or not self._services.cluster.others:
            return
        if isinstance(command, BlockImage):
            self._has_any = True
        elif isinstance(command, WriteResources) and self._services.logins is not None:
            with self._services.state.snapshot() as txn:
                self._has_any = any(is_revocation(txn, write) for write in command.writes)

    async def _confirms(self, member: str, index: int) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(CONFIRM_SECONDS):
                while True:
                    reply = await self._services.cluster.call(member, calls.leases, NoArguments())
                    if isinstance(reply, UnreachableMember):
                        return False
                    if reply.leases and reply.leases.applied >= index:
                        return True
                    await asyncio.sleep(POLL_SECONDS)
        return False
