"""Sends pushes and pulls from simulated machines, and records their outcomes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address

from bench.harness.load import LoadFailed
from bench.harness.servers import unverified_tls
from bench.overload.sites import BUSY_PROJECTS, PULLED_PROJECT, Site
from chaos.drills.load_clients import BadResponse, Containerd, Docker, LoadClient, TransferFailed
from chaos.drills.load_images import LoadImage, cheap_layer, new_image
from chaos.drills.load_transport import HttpTransport
from consensus.system import clock

PUSHES = "pushes"
PULLS = "pulls"
SMALL_LAYERS = (10_000, 50_000, 200_000, 800_000)
CYCLE = 20  # The mix repeats after this many images.
LARGE_LAYERS = {4: 20_000_000, 13: 30_000_000}  # The fifth layer of the images at these positions of a cycle.
MIX = "four layers of 10 to 800 kB, and one image in ten has a fifth layer of 20 or 30 MB"
PULLS_PER_SECOND = 5.0
CAPACITY_CLIENTS = 6
GIVE_UP_SECONDS = 300.0  # Docker would wait for ever.

_REPOSITORIES_PER_PROJECT = 5
_FIRST_SOURCE = IPv4Address("127.1.0.1")
_MACHINE_NUMBERS = itertools.count()
_TLS = unverified_tls()
_TLS.set_ecdh_curve("X25519")  # A post-quantum key exchange would take much of the generator's time.

Work = Callable[[int], Coroutine[None, None, object]]  # Makes the push or the pull with this number.


@dataclass
class Outcome:
    """One push or pull of a group. Times are seconds since the start of the traffic.

    `ended` stays None if the scenario has stopped the client. `error` is empty unless the client has failed.
    """

    group: str
    arrived: float
    ended: float | None = None
    error: str = ""
    warning: str = ""
    image: LoadImage | None = None
    source: str = ""

    @property
    def is_completed(self) -> bool:
        return self.ended is not None and not self.error

    @property
    def seconds(self) -> float:
        assert self.ended is not None
        return self.ended - self.arrived


@dataclass(frozen=True)
class Machine:
    """A kind of client, the URL that it uses, its own address, and a limit on its uploads in bytes per second."""

    client: type[LoadClient]
    url: str
    source: str
    upload_rate: int = 0


def mixed_image(repository: str, number: int) -> LoadImage:
    """Return a new image with the layers of this position in the mix."""
    large = LARGE_LAYERS.get(number % CYCLE)
    sizes = (*SMALL_LAYERS, large) if large else SMALL_LAYERS
    return new_image(repository, [cheap_layer(size) for size in sizes])


def arrival_times(phases: Iterable[tuple[float, float]]) -> Iterator[float]:
    """Yield evenly spaced times for consecutive phases, each of which is (seconds, requests per second)."""
    start = 0.0
    for seconds, rate in phases:
        for number in range(round(seconds * rate)):
            yield start + number / rate
        start += seconds


class Traffic:
    """The load of one measurement, whose time starts when this object is created."""

    def __init__(self, site: Site, warm_image: LoadImage | None = None) -> None:
        self.site = site
        self.warm_image = warm_image
        self.outcomes: list[Outcome] = []
        self.bad_responses: list[BadResponse] = []
        self.max_lateness_seconds = 0.0  # How far the generator has been behind its schedule.
        self._started = clock.monotonic()
        self._transports: dict[HttpTransport, str] = {}  # Those of the running clients, with their groups.

    def now(self) -> float:
        return clock.monotonic() - self._started

    def group(self, name: str) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.group == name]

    def count_sending(self, group: str) -> int:
        """Return the number of clients of a group that are in the middle of sending a blob."""
        return sum(transport.uploads > 0 for transport, name in self._transports.items() if name == group)

    def machine(self, number: int) -> Machine:
        """Return a machine with a new loopback address. Consecutive numbers alternate between clients and regions."""
        url = self.site.urls[number % len(self.site.urls)]
        return Machine((Containerd, Docker)[number % 2], url, str(_FIRST_SOURCE + next(_MACHINE_NUMBERS)))

    async def transfer(self, group: str, machine: Machine, image: LoadImage, *, is_push: bool) -> Outcome:
        """Push or pull an image on new connections."""
        outcome = Outcome(group, self.now(), image=image, source=machine.source)
        self.outcomes.append(outcome)
        transport = HttpTransport(
            machine.url,
            _TLS,
            source=machine.source,
            upload_rate=machine.upload_rate,
        )
        self._transports[transport] = group
        client = machine.client(transport, image, self.site.account_for(image.repository))
        try:
            async with asyncio.timeout(GIVE_UP_SECONDS):
                if is_push:
                    outcome.warning = await client.push()
                else:
                    await client.pull()
        except TransferFailed as error:
            outcome.error = str(error)
        except TimeoutError:
            outcome.error = f"{client.name}: not finished after {GIVE_UP_SECONDS:.0f} s"
        finally:
            self.bad_responses += client.bad_responses
            del self._transports[transport]
            transport.close()
        outcome.ended = self.now()
        return outcome

    async def push(self, number: int, group: str = PUSHES, repository: str = "") -> Outcome:
        """Push the next image of the mix. By default, the busy projects and their repositories take turns."""
        project = BUSY_PROJECTS[(number + number // CYCLE) % len(BUSY_PROJECTS)]
        repository = repository or f"{project}/app-{number % _REPOSITORIES_PER_PROJECT}"
        return await self.transfer(group, self.machine(number), mixed_image(repository, number), is_push=True)

    async def pull(self, number: int) -> Outcome:
        """Pull the image that every region has."""
        assert self.warm_image
        return await self.transfer(PULLS, self.machine(number), self.warm_image, is_push=False)

    async def send(self, times: Iterable[float], work: Work, until: asyncio.Event | None = None) -> None:
        """Start work at each of the times from now on, or until the event is set. Then wait for all of it to end."""
        start = self.now()
        async with asyncio.TaskGroup() as group:
            for number, due in enumerate(times):
                await asyncio.sleep(start + due - self.now())
                if until and until.is_set():
                    break
                self.max_lateness_seconds = max(self.max_lateness_seconds, self.now() - start - due)
                group.create_task(work(number))

    @asynccontextmanager
    async def meanwhile(self, rate: float, work: Work) -> AsyncIterator[None]:
        """Start work at a steady rate until the block ends, and then wait for all of it."""
        is_over = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.send(itertools.count(0, 1 / rate), work, is_over))
            yield
            is_over.set()


async def in_closed_loop(numbers: Iterable[int], work: Work, clients: int) -> None:
    """Do the work with a few clients, each of which takes the next number when it has finished."""
    remaining = iter(numbers)

    async def run_client() -> None:
        for number in remaining:
            await work(number)

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(run_client())


def require_success(outcomes: Sequence[Outcome], step: str) -> None:
    """Raise LoadFailed if one of the outcomes is a failure."""
    for outcome in outcomes:
        if outcome.error:
            raise LoadFailed(f"{step}: {outcome.error}")


async def warm_up(site: Site) -> LoadImage:
    """Send one cycle of the mix, so that its repositories exist. Return an image that every region has served."""
    image = mixed_image(f"{PULLED_PROJECT}/app", 0)
    traffic = Traffic(site, image)
    await traffic.transfer(PUSHES, traffic.machine(0), image, is_push=True)
    await in_closed_loop(range(4 * len(site.urls)), traffic.pull, 1)
    await in_closed_loop(range(CYCLE), traffic.push, CAPACITY_CLIENTS)
    require_success(traffic.outcomes, "the warm-up failed")
    return image


async def measure_capacity(site: Site, warm_image: LoadImage, seconds: float) -> float:
    """Return the images per second that a few clients push beside the warm pulls, in whole cycles of the mix."""
    traffic = Traffic(site, warm_image)
    numbers = itertools.takewhile(lambda number: number % CYCLE or traffic.now() < seconds, itertools.count())
    async with traffic.meanwhile(PULLS_PER_SECOND, traffic.pull):
        await in_closed_loop(numbers, traffic.push, CAPACITY_CLIENTS)
    require_success(traffic.outcomes, "the measurement of the capacity failed")

    # By Little's law, so that the clients that are idle during the last pushes do not lower the result.
    pushes = traffic.group(PUSHES)
    return CAPACITY_CLIENTS * len(pushes) / sum(push.seconds for push in pushes)
