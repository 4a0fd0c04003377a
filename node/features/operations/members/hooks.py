"""The gateway hook with which a witness refuses registry clients."""

from __future__ import annotations

from consensus.system.tasks import in_background
from node.management.hooks import GatewayHooks, HookContext
from node.metadata.jobs import run_with_restarts
from node.metadata.watch import MEMBERSHIP


class _WitnessRefusal:
    """Keeps the refusal in memory, because every request needs it."""

    def __init__(self, context: HookContext) -> None:
        self._context = context
        self._reason = ""

    def reason(self) -> str:
        return self._reason

    async def start(self) -> None:
        if self._context.replicator is None:  # A standalone node has no role.
            return
        self._update()
        await self._context.stack.enter_async_context(in_background(run_with_restarts("role", self._follow)))

    async def _follow(self) -> None:
        await self._context.state_watch.until_state_exists()
        async for _ in self._context.state_watch.subscribe(MEMBERSHIP):
            self._update()

    def _update(self) -> None:
        name = self._context.this_member.member
        membership = self._context.services().members.membership
        member = membership.get(name) if membership else None
        is_witness = member is not None and not member.stores_blobs
        self._reason = f"{name} is a witness, which serves no images: use another member" if is_witness else ""


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Refuse all registry clients while this member is a witness."""
    refusal = _WitnessRefusal(context)
    return GatewayHooks(on_start=refusal.start, refusal=refusal.reason)
