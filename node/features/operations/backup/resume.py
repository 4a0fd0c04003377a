"""The operation that lets a restored cluster write elsewhere (see `node.cluster.outbound_pause`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.state.commands.resources import WriteResources
from node.access import Action
from node.cluster.outbound_pause import OUTBOUND_PAUSES, PAUSE_NAME, pausing_backup
from node.management.operation import operation
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.schemas.api import ApiRequest
from node.schemas.base import Schema


class OutboundResumption(ApiRequest, frozen=True):
    """A request to end the pause after a restore."""

    dry_run: Annotated[bool, Meta(description="Whether to change nothing.")] = False


class OutboundResumed(Schema, frozen=True):
    """`backup` is the restored backup, or "" if nothing was paused."""

    backup: str


@operation("DELETE", "/outbound-pause", Action.MANAGE)
async def resume_outbound(services: Services, request: OutboundResumption) -> OutboundResumed:
    """Start the mirrors, webhooks, audit exports and schedules of a restored cluster."""
    (backup,) = await services.read(lambda txn: (pausing_backup(txn),))
    if backup and not request.dry_run:
        await propose_or_raise(services.proposer, WriteResources((OUTBOUND_PAUSES.write(PAUSE_NAME, None),)))
    return OutboundResumed(backup)
