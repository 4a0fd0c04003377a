"""The `frozen` benchmark: read from a follower while the other regions are frozen."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from bench.harness.load import percentile
from bench.leases.bounds import format_ms
from bench.leases.clients import (
    RecordedResponse,
    RecordingClient,
    open_clients,
    seed_tags,
    wait_until_settled,
)
from chaos.lab.cluster import Lab
from consensus.leases import LEASE_SECONDS
from consensus.system.clock import monotonic

MAX_READ_SECONDS = 0.020
# The lease is certain to be valid for this long after the freeze, because it was last renewed at most a third of its
# duration plus one round trip earlier.
LEASE_CERTAIN_SECONDS = 1.0
EXPIRY_SLACK_SECONDS = 0.1
FREEZES = 6
TAGS = 100


@dataclass(frozen=True, slots=True)
class FreezeResult:
    """The reads at one follower while the other regions were frozen.

    Each response is paired with the seconds from the freeze to its request.
    """

    region: str
    responses: tuple[tuple[float, RecordedResponse], ...]

    @property
    def under_lease(self) -> list[RecordedResponse]:
        """The responses to requests that began while the lease was certain to be valid."""
        return [response for elapsed, response in self.responses if elapsed < LEASE_CERTAIN_SECONDS]

    @property
    def served_seconds(self) -> float:
        """The seconds from the freeze to the first read that was slow, failed or was marked stale."""
        late = (elapsed for elapsed, response in self.responses if _misses_goal(response))
        return next(late, 2 * LEASE_SECONDS)

    @property
    def fresh_after_expiry(self) -> list[RecordedResponse]:
        """The responses that were not marked stale although every lease must have expired."""
        return [
            response
            for elapsed, response in self.responses
            if response.is_ok and elapsed > LEASE_SECONDS + EXPIRY_SLACK_SECONDS
        ]


@dataclass(frozen=True, slots=True)
class FrozenReadResults:
    """The results of the `frozen` benchmark."""

    freezes: tuple[FreezeResult, ...]

    @property
    def slowest(self) -> float:
        """The duration in seconds of the slowest read under a valid lease."""
        return max((response.seconds for freeze in self.freezes for response in freeze.under_lease), default=0.0)

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        messages = []
        for freeze in self.freezes:
            bad = [response for response in freeze.under_lease if _misses_goal(response)]
            if bad:
                messages.append(
                    f"frozen, {freeze.region}: {len(bad)} of {len(freeze.under_lease)} "
                    f"reads were slow, stale or failed; first: {bad[0]}"
                )
            if unmarked := freeze.fresh_after_expiry:
                messages.append(f"frozen, {freeze.region}: a read without a lease was not marked stale: {unmarked[0]}")
        return messages

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        count = sum(len(freeze.under_lease) for freeze in self.freezes)
        times = [response.seconds for freeze in self.freezes for response in freeze.under_lease]
        served_seconds = [freeze.served_seconds for freeze in self.freezes]
        return f"""\
The two other regions were frozen with SIGSTOP {len(self.freezes)} times. The follower served {count} tag reads within
{LEASE_CERTAIN_SECONDS:g} s of a freeze. Their median latency was {format_ms(percentile(times, 0.5))} ms, and the
slowest took **{format_ms(self.slowest)} ms** (goal: under {MAX_READ_SECONDS * 1e3:g} ms). The follower kept
serving fast, fresh reads for {min(served_seconds):.1f} to {max(served_seconds):.1f} s.
"""


async def measure_frozen(cluster: Lab) -> FrozenReadResults:
    """Run the `frozen` benchmark, alternating between the two followers."""
    freezes = []
    rng = Random(3)
    async with open_clients(cluster) as region_clients:
        tags = [f"{number}" for number in range(TAGS)]
        await seed_tags(region_clients, tags)
        for number in range(FREEZES):
            await wait_until_settled(cluster, region_clients)
            leader = await cluster.leader()
            region = sorted(name for name in cluster.nodes if name != leader)[number % 2]
            freezes.append(await _freeze(cluster, region, region_clients[region], lambda: rng.choice(tags)))
            print(f"frozen, {region}: served fast, fresh reads for {freezes[-1].served_seconds:.2f} s")
    return FrozenReadResults(tuple(freezes))


async def _freeze(cluster: Lab, region: str, client: RecordingClient, choose_tag: Callable[[], str]) -> FreezeResult:
    """Freeze the other regions for two lease durations, and read tags from `region` meanwhile."""
    responses = []
    others = [node for name, node in cluster.nodes.items() if name != region]
    await client.get_tag(choose_tag())
    try:
        for node in others:
            node.freeze()
        frozen_at = monotonic()
        deadline = frozen_at + 2 * LEASE_SECONDS
        while (started := monotonic()) < deadline:
            response = RecordedResponse(region, "tag", "", started, deadline, 0)
            with suppress(TimeoutError):
                async with asyncio.timeout(deadline - started):
                    response = await client.get_tag(choose_tag())
            responses.append((started - frozen_at, response))
            await asyncio.sleep(0.01)
        return FreezeResult(region, tuple(responses))
    finally:
        for node in others:
            node.thaw()


def _misses_goal(response: RecordedResponse) -> bool:
    return not response.is_ok or response.seconds >= MAX_READ_SECONDS
