"""The `failover` and `pause` benchmarks: kill every process of a follower's or the leader's region under load.

The goal of `failover` is that the other regions keep serving reads, and that their writes are delayed only once.
`pause` kills only the leader, always in the same region, and has a goal for the median time for which pushes stop.
"""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Literal

from bench.harness.load import percentile
from bench.harness.pages import table
from bench.leases.analysis import inconsistent_reads, slow_periods
from bench.leases.bounds import (
    election_limit_seconds,
    failover_limit_seconds,
    write_limit_seconds,
)
from bench.leases.clients import (
    Action,
    RecordingClient,
    RequestHistory,
    background_load,
    open_clients,
    push_blobs_to_all_regions,
    seed_tags,
    wait_until_settled,
)
from chaos.lab.cluster import Lab
from consensus.leases import LEASE_SECONDS
from consensus.system.clock import monotonic

BASELINE_SECONDS = 4.0
# Requests per second in each region.
WRITE_RATE = 5.0
READ_RATE = 10.0

PAUSE_ROUNDS = 10
PAUSE_GOAL_SECONDS = 4.5
PAUSE_LEADER = "eu"

_CHANGING_TAGS = 5
_BLOBS = 10
_EXTRA_SECONDS = 2.0
_PAUSE_BASELINE_SECONDS = 1.5

Victim = Literal["follower", "leader"]


@dataclass(frozen=True, slots=True)
class CrashResult:
    """The effect of one crash on the surviving regions. All times are in seconds.

    `baseline_write` is the median write latency before the crash. `delay_periods` is the number of separate periods in
    which writes were slow. `stale_reads` counts the reads that were marked stale because no leader had been reachable
    for a while. `violations` describes the reads that no ordering of the writes can explain.
    """

    victim: Victim
    region: str
    baseline_write: float
    slowest_write: float
    delay_periods: int
    failed_writes: tuple[str, ...]
    reads: int
    stale_reads: int
    failed_reads: tuple[str, ...]
    slowest_read: float
    violations: tuple[str, ...]

    @property
    def delay(self) -> float:
        """The time that the crash added to the slowest write."""
        return max(0.0, self.slowest_write - self.baseline_write)


@dataclass(frozen=True, slots=True)
class FailoverResults:
    """The results of the `failover` benchmark."""

    max_delay: float
    election: float
    crashes: tuple[CrashResult, ...]

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        messages = []
        for number, crash in enumerate(self.crashes, 1):
            prefix = f"failover, crash {number}, {crash.region} ({crash.victim})"
            if crash.violations:
                messages.append(f"{prefix}: {crash.violations[0]}")
            if failed := crash.failed_reads:
                messages.append(
                    f"{prefix}: {len(failed)} of {crash.reads} reads in other regions failed; first: {failed[0]}"
                )
            if failed := crash.failed_writes:
                messages.append(f"{prefix}: {len(failed)} writes in other regions failed; first: {failed[0]}")
            if crash.delay > self.max_delay:
                messages.append(
                    f"{prefix}: a write was delayed by {crash.delay:.1f} s, the goal is at most {self.max_delay:.1f} s"
                )
            if crash.delay_periods > 1:
                messages.append(f"{prefix}: writes were delayed {crash.delay_periods} times, the goal is once")
        return messages

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        lines = [
            "Every process in one region receives SIGKILL, while each other region handles "
            f"{WRITE_RATE:g} writes and {2 * READ_RATE:g} reads per second. "
            "Writes in those regions may be delayed once, by at most an election "
            f"({self.election:.1f} s at these distances) plus the lease duration and two margins, or "
            f"{self.max_delay:.1f} s in total. Clients read manifests by tag (including tags that are being pushed), "
            "manifests by digest, and blobs that are stored in their region.",
            "",
            "| killed | rounds | reads in other regions | stale reads | failed reads | slowest read, median (s) "
            "| slowest read, max (s) | write delay, median (s) | write delay, max (s) | goal (s) "
            "| rounds with repeated delays | failed writes |",
            "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |",
        ]
        for victim in ("follower", "leader"):
            crashes = [crash for crash in self.crashes if crash.victim == victim]
            if not crashes:
                continue
            reads = [crash.slowest_read for crash in crashes]
            delays = [crash.delay for crash in crashes]
            failed_reads = sum(len(crash.failed_reads) for crash in crashes)
            failed_writes = sum(len(crash.failed_writes) for crash in crashes)
            lines.append(
                f"| a {victim}'s region | {len(crashes)} | {sum(crash.reads for crash in crashes):,} "
                f"| {sum(crash.stale_reads for crash in crashes):,} "
                f"| **{failed_reads}** | {statistics.median(reads):.2f} | {max(reads):.2f} "
                f"| {statistics.median(delays):.2f} | **{max(delays):.2f}** | {self.max_delay:.1f} "
                f"| **{sum(crash.delay_periods > 1 for crash in crashes)}** | **{failed_writes}** |"
            )
        return "\n".join(lines) + "\n"


@dataclass(frozen=True, slots=True)
class PauseResults:
    """The results of the `pause` benchmark. The pause of a crash is the whole duration of its slowest write."""

    crashes: tuple[CrashResult, ...]

    @property
    def median_pause(self) -> float:
        """The median pause, in seconds."""
        return statistics.median(crash.slowest_write for crash in self.crashes)

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        messages = []
        if self.median_pause > PAUSE_GOAL_SECONDS:
            messages.append(f"pause: the median is {self.median_pause:.2f} s, the goal is {PAUSE_GOAL_SECONDS:g} s")
        for number, crash in enumerate(self.crashes, 1):
            if problems := (*crash.violations, *crash.failed_writes, *crash.failed_reads):
                messages.append(f"pause, crash {number}: {len(problems)} wrong or failed responses: {problems[0]}")
        return messages

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        description = (
            f"The leader is in {PAUSE_LEADER}, and every process of that region receives SIGKILL. Each other region "
            f"pushes {WRITE_RATE:g} manifests per second. The pause is the whole duration of the slowest push in any "
            "of these regions, including the time that it takes without a failure."
        )
        pauses = sorted(crash.slowest_write for crash in self.crashes)
        failed_writes = sum(len(crash.failed_writes) for crash in self.crashes)
        columns = ("kills", "pause, median (s)", "goal (s)", "shortest (s)", "longest (s)", "failed writes")
        row = (
            str(len(pauses)),
            f"**{self.median_pause:.2f}**",
            f"{PAUSE_GOAL_SECONDS:g}",
            f"{pauses[0]:.2f}",
            f"{pauses[-1]:.2f}",
            str(failed_writes),
        )
        return f"{description}\n\n{table(columns, [row], text_columns=0)}"


@dataclass(frozen=True, slots=True)
class ReadDataset:
    """The data for clients to read: tags that never change, blobs stored in every region, and manifests."""

    tags: tuple[str, ...]
    blobs: tuple[str, ...]
    manifests: tuple[str, ...]


async def create_dataset(region_clients: Mapping[str, RecordingClient]) -> ReadDataset:
    """Push the data that the clients will read.

    Raises:
        RuntimeError: a request failed.
    """
    tags = tuple(f"still-{number}" for number in range(_BLOBS))
    await seed_tags(region_clients, tags)
    history = next(iter(region_clients.values())).history
    digests = tuple(str(history.writes[tag][-1].value) for tag in tags)
    return ReadDataset(tags, tuple(await push_blobs_to_all_regions(region_clients, _BLOBS)), digests)


async def measure_failover(cluster: Lab, rounds: int) -> FailoverResults:
    """Run the `failover` benchmark, killing a follower and then the leader in each round."""
    crashes = []
    history = RequestHistory()
    async with open_clients(cluster, history) as region_clients:
        dataset = await create_dataset(region_clients)
        initial_history = history.copy()
        for number in range(rounds):
            for victim in ("follower", "leader"):
                history.restore(initial_history)
                crashes.append(await crash_region(cluster, region_clients, dataset, victim=victim, number=number))
                print(
                    f"failover, round {number + 1}, {victim} {crashes[-1].region}: "
                    f"writes delayed by {crashes[-1].delay:.2f} s"
                )
    return FailoverResults(
        failover_limit_seconds(cluster.topology), election_limit_seconds(cluster.topology), tuple(crashes)
    )


async def measure_pause(cluster: Lab, rounds: int) -> PauseResults:
    """Run the `pause` benchmark, killing the leader in PAUSE_LEADER in each round."""
    crashes = []
    history = RequestHistory()
    async with open_clients(cluster, history) as region_clients:
        dataset = await create_dataset(region_clients)
        survivors = [client for name, client in region_clients.items() if name != PAUSE_LEADER]
        for number in range(rounds):
            if number:
                await cluster.start(PAUSE_LEADER)
            await cluster.move_leader(PAUSE_LEADER)
            await wait_until_settled(cluster, region_clients)

            started = monotonic()
            async with background_load(*build_loads(survivors, dataset, dataset.tags[:_CHANGING_TAGS])):
                await asyncio.sleep(_PAUSE_BASELINE_SECONDS)
                killed = monotonic()
                cluster.kill([PAUSE_LEADER])
                await asyncio.sleep(LEASE_SECONDS)  # The end of the block waits for the requests in flight.

            limit = write_limit_seconds(cluster.topology)
            crashes.append(summarize(history, started, killed, limit=limit, victim="leader", region=PAUSE_LEADER))
            print(f"pause, round {number + 1}: {crashes[-1].slowest_write:.2f} s", flush=True)
    return PauseResults(tuple(crashes))


async def crash_region(
    cluster: Lab, region_clients: Mapping[str, RecordingClient], dataset: ReadDataset, *, victim: Victim, number: int
) -> CrashResult:
    """Kill one region under load, restart it, and return the effect on the other regions."""
    await wait_until_settled(cluster, region_clients)
    changing_tags = [f"moving-{number}-{victim}-{index}" for index in range(_CHANGING_TAGS)]
    await seed_tags(region_clients, changing_tags)
    leader = await cluster.leader()
    followers = sorted(name for name in cluster.nodes if name != leader)
    region = leader if victim == "leader" else followers[number % len(followers)]
    others = [client for name, client in region_clients.items() if name != region]
    started = monotonic()
    async with background_load(*build_loads(others, dataset, changing_tags)):
        await asyncio.sleep(BASELINE_SECONDS)
        killed = monotonic()
        cluster.kill([region])
        await asyncio.sleep(failover_limit_seconds(cluster.topology) + _EXTRA_SECONDS)

    await cluster.start(region)
    history = others[0].history
    return summarize(
        history, started, killed, limit=write_limit_seconds(cluster.topology), victim=victim, region=region
    )


def build_loads(
    survivors: Sequence[RecordingClient], dataset: ReadDataset, changing_tags: Sequence[str]
) -> list[tuple[float, Action]]:
    """Return the load for these clients: reads of all kinds, and writes to `changing_tags`."""
    rng = Random()

    def loads_for(client: RecordingClient) -> list[tuple[float, Action]]:
        return [
            (WRITE_RATE, lambda: client.push(rng.choice(changing_tags))),
            (READ_RATE / 2, lambda: client.get_tag(rng.choice(dataset.tags))),
            (READ_RATE / 2, lambda: client.get_tag(rng.choice(changing_tags))),
            (READ_RATE / 2, lambda: client.get_manifest(rng.choice(dataset.manifests))),
            (READ_RATE / 2, lambda: client.get_blob(rng.choice(dataset.blobs))),
        ]

    return [load for client in survivors for load in loads_for(client)]


def summarize(
    history: RequestHistory, started: float, killed: float, *, limit: float, victim: Victim, region: str
) -> CrashResult:
    """Summarize the responses from the surviving regions.

    `started` is the start of the load, and `killed` is the time of the crash.
    """
    responses = [
        response for response in history.responses if response.region != region and response.started >= started
    ]
    writes = [response for response in responses if response.is_write]
    reads = [response for response in responses if not response.is_write]
    writes_after_crash = [response for response in writes if response.ended >= killed]
    return CrashResult(
        victim,
        region,
        baseline_write=percentile([response.seconds for response in writes if response.ended < killed], 0.5),
        slowest_write=max((response.seconds for response in writes_after_crash), default=0.0),
        delay_periods=len(slow_periods(writes_after_crash, limit)),
        failed_writes=tuple(str(response) for response in writes if not response.is_ok),
        reads=len(reads),
        stale_reads=sum(response.age is not None for response in reads),
        failed_reads=tuple(str(response) for response in reads if response.status != 200),
        slowest_read=max((response.seconds for response in reads), default=0.0),
        violations=tuple(inconsistent_reads(history)),
    )
