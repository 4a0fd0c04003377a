"""Simulates a cluster with many regions and no faults, and measures write latency and lease traffic.

Each region has one node. Round-trip times follow from the distance between cities. The voters, or the members of etcd,
are in the first regions. CPU time, disk time and bandwidth are not simulated, so the latencies are lower bounds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.leased.world import LeaseWorld
from chaos.simulation.plan import ETCD, SimulationPlan, draw
from chaos.simulation.world import SimulationWorld, open_world
from consensus.raft.core import RaftTiming

_CITIES = {  # (latitude, longitude). A cluster with more regions has several in each city.
    "virginia": (39, -77),
    "oregon": (46, -120),
    "dublin": (53, -6),
    "ohio": (40, -83),
    "frankfurt": (50, 9),
    "tokyo": (36, 140),
    "singapore": (1, 104),
    "sydney": (-34, 151),
    "sao-paulo": (-24, -47),
    "mumbai": (19, 73),
    "cape-town": (-34, 18),
    "stockholm": (59, 18),
    "seoul": (38, 127),
    "dubai": (25, 55),
    "montreal": (46, -74),
    "santiago": (-33, -71),
    "jakarta": (-6, 107),
}
_EARTH_RADIUS_KM = 6371
_KM_PER_SECOND = 200_000 / 1.5  # Light in fiber, on a route that is half as long again as the great circle.
_MIN_DELAY_SECONDS = 0.001
_START_SECONDS = 120.0
_SETTLE_SECONDS = 5.0
_PHASE_SECONDS = 10.0
_SAMPLE_SECONDS = 0.05

TABLE_HEADER = (
    "| writes/s | write p50 | write p99 | grantor receives/s | grantor sends/s | grantor ticks/s | lost leases "
    "| shortest remaining lease |\n" + "| ---: " * 8 + "|"
)


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The measurements at one write rate. Rates are per second, and times are in seconds."""

    write_rate: float
    latencies: list[float]  # Sorted.
    received: float
    sent: float
    ticks: float
    lost_leases: int  # The number of nodes that were without a lease at some time.
    min_lease_seconds: float

    @property
    def markdown_row(self) -> str:
        """The result as a row of the Markdown table."""
        count = len(self.latencies)
        p50, p99 = (f"{1000 * self.latencies[int(share * count)]:.0f} ms" if count else "-" for share in (0.5, 0.99))
        return (
            f"| {self.write_rate:g} | {p50} | {p99} | {self.received:.0f} | {self.sent:.0f} | {self.ticks:.0f} "
            f"| {self.lost_leases} | {self.min_lease_seconds:.2f} s |"
        )


def measure(
    seed: int, engine: str, regions: int, voters: int, write_rates: list[float]
) -> tuple[str, list[LoadResult]]:
    """Return a description of the cluster, and the result of 10 s at each write rate.

    Raises:
        InvariantViolation: an invariant was violated, a node never got a lease, or a write never completed.
    """
    plan = _plan(seed, engine, regions, voters)
    with open_world(plan) as world:
        leases = world.lease_world
        assert leases is not None
        world.network.faults_stopped = True
        world.start_machines()
        deadline = world.now + _START_SECONDS
        while missing := leases.members_without_lease:
            if world.now > deadline:
                raise InvariantViolation("every node gets a lease", f"{missing} have none")
            world.run_until(world.now + 1.0)
        leases.clients[0].propose()  # The first proposal registers the client's session.
        world.run_until(world.now + _SETTLE_SECONDS)
        grantor = next(name for name, server in leases.metadata_servers.items() if server.grantor)
        farthest = max(delay for pair, delay in plan.delays.items() if grantor in pair)
        description = (
            f"{regions} regions on {engine} with {voters} voters. The grantor is {grantor}, and its longest round trip "
            f"takes {2000 * farthest:.0f} ms."
        )
        return description, [_run_load(world, leases, grantor, rate) for rate in write_rates]


def _run_load(world: SimulationWorld, leases: LeaseWorld, grantor: str, rate: float) -> LoadResult:
    rng = Random(f"load/{world.plan.seed}/{rate}")
    latencies = []

    def write(node: str) -> None:
        started_at = world.now
        leases.clients[0].write_on(node, lambda: latencies.append(world.now - started_at))

    writes = round(rate * _PHASE_SECONDS)
    for _ in range(writes):
        world.schedule(_PHASE_SECONDS * rng.random(), "load", partial(write, rng.choice(world.plan.names)))

    messages = leases.lease_network.messages
    server = leases.metadata_servers[grantor]
    messages.clear()
    server.ticks = 0
    remaining = dict.fromkeys(world.plan.names, math.inf)
    for _ in range(round(_PHASE_SECONDS / _SAMPLE_SECONDS)):
        world.run_until(world.now + _SAMPLE_SECONDS)
        for name, member in leases.metadata_servers.items():
            lease_until = member.holder.lease_until if member.holder else 0.0
            remaining[name] = min(remaining[name], max(0.0, lease_until - member.machine.boottime()))

    sent = sum(count for (sender, _), count in messages.items() if sender == grantor) / _PHASE_SECONDS
    received = sum(count for (_, receiver), count in messages.items() if receiver == grantor) / _PHASE_SECONDS
    ticks = server.ticks / _PHASE_SECONDS

    world.run_until(world.now + _SETTLE_SECONDS)
    if len(latencies) < writes:
        raise InvariantViolation("every write completes", f"only {len(latencies)} of {writes} did")
    lost = sum(not seconds for seconds in remaining.values())
    return LoadResult(rate, sorted(latencies), received, sent, ticks, lost, min(remaining.values()))


def _plan(seed: int, engine: str, regions: int, voters: int) -> SimulationPlan:
    cities = list(_CITIES)
    places = {}
    for number in range(regions):
        repetition, position = divmod(number, len(cities))
        places[f"{cities[position]}-{repetition + 1}"] = cities[position]

    names = tuple(places)
    places[ETCD] = cities[0]
    voter_delays = sorted(_delay(cities[0], city) for city in cities[:voters])
    return replace(
        draw(seed, leases=True, engine=engine),
        names=names,
        timing=RaftTiming(),
        idle_intervals=(0.05,) * regions,
        clock_rates=(1.0,) * regions,
        delays={
            (sender, receiver): _delay(places[sender], places[receiver]) for sender in places for receiver in places
        },
        jitter=0.002,
        etcd_commit_seconds=2 * voter_delays[voters // 2],  # One round trip from etcd's leader to a majority.
        segment_bytes=1 << 24,
        cache_bytes=1 << 24,
        batch_entries=4096,
        changes_members=engine != ETCD,
        roles=tuple("voter" if number < voters else "learner" for number in range(regions)),
        migration_seconds=0.0,
    )


def _delay(one: str, other: str) -> float:
    """Return the one-way delay between two cities, in seconds."""
    lat_a, long_a = map(math.radians, _CITIES[one])
    lat_b, long_b = map(math.radians, _CITIES[other])
    cosine = math.sin(lat_a) * math.sin(lat_b) + math.cos(lat_a) * math.cos(lat_b) * math.cos(long_a - long_b)
    return _MIN_DELAY_SECONDS + _EARTH_RADIUS_KM * math.acos(min(1.0, cosine)) / _KM_PER_SECOND
