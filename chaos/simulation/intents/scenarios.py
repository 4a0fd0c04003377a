"""Scripted sequences that random faults would rarely produce. Each run starts with one, on random members."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from chaos.simulation.intents.member import MemberWorld
from chaos.simulation.intents.workload import Workload, other_repository


class IntentScenario:
    """The three members and the blob that a scenario uses. Uploads go to the `gateway` of the `holder`."""

    def __init__(self, world: MemberWorld, workload: Workload) -> None:
        self._events = world.events
        self._rng = world.events.rng
        self._workload = workload
        self._holder, second, third = self._rng.sample(list(world.members.values()), 3)
        self._gateway, self._other_gateway = self._holder.gateways
        self._second = second.gateways[0]
        self._third = third.gateways[0]
        self._repository = workload.choose_repository()
        self._key = workload.new_blob(self._repository)

    async def run(self) -> None:
        """Run a random scenario, once the members have their leases."""
        scenarios: tuple[Callable[[], Awaitable[None]], ...] = (
            self._unstable_intent,
            self._unstable_deletion,
            self._crash_before_record,
            self._late_record,
            self._erasure_before_record,
            self._upload_while_intent_ends,
            self._stop_with_pending_record,
            self._stop_without_leader,
        )
        scenario = self._rng.choice(scenarios)
        await asyncio.sleep(0.6)
        self._events.record("scenario", scenario.__name__.strip("_"), self._holder.name)
        await scenario()

    async def _unstable_intent(self) -> None:
        """A second blob arrives while a lease holder has not applied the intent."""
        send = self._workload.send
        await send(self._workload.upload, self._second, self._workload.new_blob(self._repository))
        self._third.member.replica.cut_off_until = self._events.now + 2.5
        opening = asyncio.create_task(self._open_intent())
        await asyncio.sleep(0.7)
        await self._upload(held_seconds=1.0)
        await send(self._workload.get, self._third, self._key)
        await opening

    async def _unstable_deletion(self) -> None:
        """The blob is uploaded again while a lease holder has not applied its deletion."""
        send = self._workload.send
        # No intent is used for a known blob that no repository has.
        await send(self._workload.upload, self._second, self._key._replace(repository=other_repository(self._key)))
        await self._open_intent()
        await self._upload()
        await send(self._workload.get, self._third, self._key)
        self._third.member.replica.cut_off_until = self._events.now + 1.5
        deleting = asyncio.create_task(send(self._workload.delete, self._second, self._key))
        await asyncio.sleep(0.6)
        with self._held(3.0):
            await send(self._workload.upload, self._gateway, self._key)
            await send(self._workload.delete, self._third, self._key)
        await deleting

    async def _crash_before_record(self) -> None:
        """The holder loses power before it can propose a record, and restarts before it can catch up."""
        await self._open_intent()
        self._holder.replica.cut_off_until = self._events.now + 2.0
        await self._upload()
        self._events.later(0.0, self._holder.lose_power)
        self._events.later(self._rng.uniform(0.01, 1.0), self._holder.restart_killed_processes)
        for _ in range(2):
            await asyncio.sleep(0.4)
            await self._workload.send(self._workload.get, self._second, self._key)

    async def _late_record(self) -> None:
        """A record reaches the log long after its blob has been deleted, and perhaps after its intent has ended."""
        send = self._workload.send
        await self._upload()
        held_seconds = self._rng.uniform(1.0, 6.0)
        await self._upload(held_seconds)
        await send(self._rng.choice((self._workload.delete, self._workload.purge)), self._second, self._key)
        await send(self._workload.head, self._gateway, self._key)
        await asyncio.sleep(held_seconds)
        await send(self._workload.get, self._third, self._key)

    async def _erasure_before_record(self) -> None:
        """Members erase the blob, perhaps from the holder's store, while its record is on the way."""
        await self._open_intent()
        with self._held(4.0):
            await self._workload.send(self._workload.upload, self._gateway, self._key)
            for gateway in (self._second, self._third):
                await self._workload.send(self._workload.erase, gateway, self._key)
            await asyncio.sleep(2.0)

    async def _upload_while_intent_ends(self) -> None:
        """One gateway accepts a blob while the other one is ending the intent."""
        await self._open_intent()
        self._holder.replica.proposal_delay_seconds = 0.5
        self._other_gateway.spawn(self._other_gateway.registry.intents.close)
        await asyncio.sleep(self._rng.choice((0.001, 0.1)))
        await self._upload(held_seconds=1.0)

    async def _stop_with_pending_record(self) -> None:
        """One gateway stops while the other one has a pending record."""
        await self._open_intent()
        await self._upload(held_seconds=2.0)
        await self._other_gateway.run(self._other_gateway.registry.intents.close)

    async def _stop_without_leader(self) -> None:
        """A stopping gateway closes the directory of an intent, but cannot end the intent."""
        await self._open_intent()
        self._holder.replica.cut_off_until = self._events.now + 3.5
        await self._gateway.run(self._gateway.registry.intents.close)

    async def _open_intent(self) -> None:
        await self._workload.send(self._workload.upload, self._gateway, self._workload.new_blob(self._repository))

    async def _upload(self, held_seconds: float = 0.0) -> None:
        with self._held(held_seconds):
            await self._workload.send(self._workload.upload, self._gateway, self._key)

    @contextmanager
    def _held(self, seconds: float) -> Iterator[None]:
        """Delay the proposals that the holder makes during the block."""
        self._holder.replica.proposal_delay_seconds = seconds
        yield
        self._holder.replica.proposal_delay_seconds = 0.0
