"""The scenarios whose load is a multiple of the capacity C: a burst, a lasting overload, a stall and slow uploads."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean

import httpx

from bench.overload import records, verdicts
from bench.overload.monitor import highest_metrics, monitoring
from bench.overload.real_clients import RealPusher
from bench.overload.report import Result, format_details
from bench.overload.sites import BUSY_PROJECTS, QUIET_PROJECT, Site
from bench.overload.traffic import MIX, PULLS, PULLS_PER_SECOND, PUSHES, Outcome, Traffic, arrival_times, mixed_image
from bench.overload.verdicts import Verdict, arrived_between, duration, none_fails
from chaos.drills.load_images import LoadImage, cheap_layer, new_image
from chaos.harness.node import KILL_ON_PARENT_EXIT

CALM_SECONDS = 15.0
BURST_SECONDS = 15.0
AFTER_BURST_SECONDS = 60.0
LASTING_SECONDS = 180.0
MATRIX_IMAGES = 200
STALL_SECONDS = 10.0
BUSY_LOOPS = 6
RECOVERY_SECONDS = 120.0
BACKLOG_SECONDS = 5.0  # Work that has waited for longer than this is a backlog.
RECOVERED_SECONDS = 10.0  # The time without a backlog after which it counts as gone.
SLOW_UPLOADS = 200
SLOW_BYTES_PER_SECOND = 10_000
SLOW_SECONDS = 30.0  # Before the slow uploads, and again while all of them are in progress.
MAX_SLOWDOWN = 1.5  # The medians of two calm periods can differ by almost this much.

_OTHER = "other pushes"
_BACKLOG_AGES = ("meridian_single_copy_age_seconds", "meridian_policy_backlog_age_seconds")


@dataclass(frozen=True)
class Load:
    """A warmed-up site and its capacity in images per second. `scale` multiplies durations and counts.

    `speed` is that of the machine while the capacity was measured, or 0 if it was not.
    """

    site: Site
    warm_image: LoadImage
    capacity: float
    scale: float
    speed: float = 0.0

    def describe(self, scenario: str) -> str:
        return (
            f"{scenario} C is {self.capacity:.2f} images a second, beside {PULLS_PER_SECOND:.0f} warm pulls a second. "
            f"Each image has {MIX}. Half of the simulated clients act like containerd, and half like Docker."
        )


async def burst(load: Load, real_clients: Sequence[RealPusher]) -> tuple[Result, float]:
    """Return the result, and the share of the simulated pushes that was completed."""
    start, length, after = (load.scale * seconds for seconds in (CALM_SECONDS, BURST_SECONDS, AFTER_BURST_SECONDS))
    phases = [(start, 0.6 * load.capacity), (length, 4 * load.capacity), (after, 0.6 * load.capacity)]
    traffic = Traffic(load.site, load.warm_image)
    with monitoring(load.site) as seen:
        async with traffic.meanwhile(PULLS_PER_SECOND, traffic.pull), asyncio.TaskGroup() as group:
            group.create_task(traffic.send(arrival_times(phases), traffic.push))
            for client in real_clients:
                times = [start + length * share for share in client.START_SHARES]
                group.create_task(traffic.send(times, partial(client.push_and_pull, traffic)))

    pushes, pulls = traffic.group(PUSHES), traffic.group(PULLS)
    share = verdicts.completed_share(pushes)
    description = load.describe(f"Pushes arrive at 0.6 C, at 4 C from {start:g} s for {length:g} s, and at 0.6 C.")
    description += f" {share:.1%} of the pushes were completed."
    if not load.site.nodes:
        return Result(description, [], format_details(traffic, seen)), share

    calm_median = duration(arrived_between(pulls, 0, start))
    burst_median = duration(arrived_between(pulls, start, start + length))
    results = [none_fails("push", pushes), none_fails("pull", pulls)]
    results += [none_fails(f"push or pull of {client.name}", traffic.group(client.name)) for client in real_clients]
    results += verdicts.stays_healthy(pushes, seen)
    results.append(
        Verdict(
            "the median of warm pulls stays within ten times its calm value",
            burst_median <= 10 * calm_median,
            f"{calm_median * 1e3:.0f} ms calm, {burst_median * 1e3:.0f} ms during the burst",
            is_target=True,
        )
    )
    return Result(description, results, format_details(traffic, seen)), share


async def lasting(load: Load) -> Result:
    seconds = load.scale * LASTING_SECONDS
    traffic = Traffic(load.site, load.warm_image)
    push_other = partial(traffic.push, group=_OTHER, repository=f"{QUIET_PROJECT}/app")
    async with records.receiving_webhook(next(iter(load.site.nodes.values()))) as received_tags:
        with monitoring(load.site) as seen:
            end = traffic.now() + seconds
            async with (
                traffic.meanwhile(PULLS_PER_SECOND, traffic.pull),
                traffic.meanwhile(0.1 * load.capacity, push_other),
            ):
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await traffic.send(arrival_times([(seconds, 3 * load.capacity)]), traffic.push)

        others = traffic.group(_OTHER)
        pushes = traffic.group(PUSHES) + others
        webhook = await records.check_webhook(received_tags, pushes, seen)

    rate = sum(push.is_completed and push.arrived + push.seconds <= end for push in pushes) / seconds
    slowest_other = duration(others, 1)
    completed = f"{rate / load.capacity:.2f} C"
    if load.speed:
        completed += f", while the machine ran at {fmean(seen.speeds) / load.speed:.2f} of the speed at which it gave C"
    results = [
        Verdict("at least 0.85 C of images are completed", rate >= 0.85 * load.capacity, completed),
        verdicts.memory_is_level(seen.usage, seconds),
        webhook,
        await asyncio.to_thread(records.check_audit, load.site, pushes, traffic.group(PULLS)),
        *verdicts.refuses_in_order(traffic.bad_responses),
        none_fails("push of the other project", others),
        Verdict(
            "the other project's pushes take at most 5 s",
            slowest_other <= 5,
            f"median {duration(others):.1f} s, longest {slowest_other:.1f} s",
            is_target=True,
        ),
    ]
    scenario = (
        f"Four projects push at 3 C for {seconds:g} s, and then their waiting clients leave. "
        "Another project pushes at 0.1 C."
    )
    return Result(load.describe(scenario), results, format_details(traffic, seen))


async def matrix(load: Load) -> Result:
    count = round(load.scale * MATRIX_IMAGES)
    traffic = Traffic(load.site, load.warm_image)
    source = traffic.machine(0).source
    push_other = partial(traffic.push, group=_OTHER, repository=f"{BUSY_PROJECTS[0]}/second")

    async def push(number: int) -> None:
        machine = replace(traffic.machine(number), source=source)
        await traffic.transfer(PUSHES, machine, mixed_image(f"{BUSY_PROJECTS[0]}/first", number), is_push=True)

    with monitoring(load.site) as seen:
        async with (
            traffic.meanwhile(PULLS_PER_SECOND, traffic.pull),
            traffic.meanwhile(0.1 * load.capacity, push_other),
        ):
            await traffic.send([0.0] * count, push)

    results = [
        none_fails("push to the second repository", traffic.group(_OTHER)),
        *verdicts.refuses_in_order(traffic.bad_responses),
    ]
    scenario = (
        f"One robot pushes {count} images at once to one repository, from one address, and "
        f"{verdicts.completed_share(traffic.group(PUSHES)):.1%} of them were completed. "
        "It also pushes at 0.1 C to a second repository."
    )
    return Result(load.describe(scenario), results, format_details(traffic, seen))


@contextmanager
def _busy_loops() -> Iterator[None]:
    with ExitStack() as stack:
        for _ in range(BUSY_LOOPS):
            # The kernel may divide the CPU between sessions first, and each node has one of its own.
            command = [*KILL_ON_PARENT_EXIT, "sh", "-c", "while :; do :; done"]
            process = stack.enter_context(subprocess.Popen(command, start_new_session=True))
            stack.callback(process.kill)
        yield


async def _backlog_ages(traffic: Traffic) -> dict[str, float]:
    """Return the seconds for which the oldest work of each kind has waited."""
    try:
        ages = await asyncio.to_thread(highest_metrics, traffic.site, *_BACKLOG_AGES)
    except httpx.HTTPError:
        ages = {"a request for the metrics": float("inf")}
    waiting = [outcome.arrived for outcome in traffic.outcomes if outcome.ended is None]
    return {**ages, "a client": traffic.now() - min(waiting, default=traffic.now())}


async def _wait_for_recovery(traffic: Traffic) -> Verdict:
    statement = f"every backlog is gone within {RECOVERY_SECONDS:.0f} s"
    started = last_backlog = traffic.now()
    while traffic.now() - last_backlog < RECOVERED_SECONDS:
        ages = await _backlog_ages(traffic)
        if max(ages.values()) > BACKLOG_SECONDS:
            last_backlog = traffic.now()
        if last_backlog - started > RECOVERY_SECONDS:
            return Verdict(statement, False, ", ".join(f"{name}: {age:.0f} s" for name, age in ages.items()))
        await asyncio.sleep(2)
    return Verdict(statement, True, f"after {last_backlog - started:.0f} s")


async def stall(load: Load) -> Result:
    start, length = load.scale * CALM_SECONDS, load.scale * STALL_SECONDS
    traffic = Traffic(load.site, load.warm_image)
    with monitoring(load.site) as seen:
        async with (
            traffic.meanwhile(PULLS_PER_SECOND, traffic.pull),
            traffic.meanwhile(0.8 * load.capacity, traffic.push),
        ):
            await asyncio.sleep(start)
            with _busy_loops():
                await asyncio.sleep(length)
            recovery = await _wait_for_recovery(traffic)

    scenario = (
        f"Pushes arrive at 0.8 C throughout, and {BUSY_LOOPS} busy loops run from {start:g} s for {length:g} s. "
        f"A backlog is a client, a second copy or a prefetch that has waited for over {BACKLOG_SECONDS:.0f} s."
    )
    # A client that gives up would also shorten the backlog.
    results = [recovery, none_fails("push or pull", traffic.outcomes)]
    return Result(load.describe(scenario), results, format_details(traffic, seen))


async def trickle(load: Load) -> Result:
    count, seconds = round(load.scale * SLOW_UPLOADS), load.scale * SLOW_SECONDS
    start_rate = load.capacity  # Each of these clients also logs in and uploads a config, so more would be a burst.
    ramp_seconds = count / start_rate
    all_started = seconds + ramp_seconds + BACKLOG_SECONDS
    end = all_started + seconds
    traffic = Traffic(load.site, load.warm_image)

    async def push_slowly(number: int) -> Outcome:
        machine = replace(traffic.machine(number), upload_rate=SLOW_BYTES_PER_SECOND)
        layer = cheap_layer(int(end * SLOW_BYTES_PER_SECOND))
        image = new_image(f"{BUSY_PROJECTS[number % len(BUSY_PROJECTS)]}/slow", [layer])
        return await traffic.transfer("slow pushes", machine, image, is_push=True)

    # The slow clients leave before their uploads end, because so many manifests at once would be a burst.
    with monitoring(load.site) as seen:
        async with (
            traffic.meanwhile(PULLS_PER_SECOND, traffic.pull),
            traffic.meanwhile(0.4 * load.capacity, traffic.push),
        ):
            await asyncio.sleep(seconds)
            slow_pushes = asyncio.create_task(traffic.send(arrival_times([(ramp_seconds, start_rate)]), push_slowly))
            await asyncio.sleep(end - seconds)
            sending = traffic.count_sending("slow pushes")
            slow_pushes.cancel()
            await asyncio.wait([slow_pushes])

    pushes = traffic.group(PUSHES)
    before = arrived_between(pushes, 0, seconds)
    during = arrived_between(pushes, all_started, end)
    slowest = duration(arrived_between(pushes, seconds, end), 1)
    results = [
        Verdict("all slow uploads are in progress at once", sending == count, f"{sending} of {count}"),
        none_fails("other push", pushes),
        Verdict(
            "the slow uploads delay no other push",
            duration(during) <= MAX_SLOWDOWN * duration(before) and slowest <= duration(before, 1) + BACKLOG_SECONDS,
            f"median {duration(before):.2f} s before and {duration(during):.2f} s beside them, "
            f"longest {duration(before, 1):.2f} s and {slowest:.2f} s",
        ),
    ]
    scenario = (
        f"Pushes arrive at 0.4 C. From {seconds:g} s on, the same projects start {count} uploads at 1 C, "
        "each of which sends 10 kB a second."
    )
    return Result(load.describe(scenario), results, format_details(traffic, seen))
