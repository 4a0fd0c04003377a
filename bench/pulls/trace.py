"""Generates a synthetic trace of pushes and pulls in several regions from `parameters`.

The generator does no I/O, and the same seed gives the same trace on any machine. README.md in this directory lists the
sources of the numbers.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import NormalDist

from bench.pulls.parameters import PARAMETERS, PullPattern, TraceParameters

# The generator works in seconds. Only the finished events use milliseconds.
DAY = 86_400.0
HOUR = 3600.0
MINUTE = 60.0
_NORMAL = NormalDist()


@dataclass(frozen=True, slots=True)
class TraceImage:
    """One image. `blobs` holds indexes into `Trace.sizes`, with the config blob first."""

    repository: str
    tag: str
    blobs: tuple[int, ...]


@dataclass(frozen=True, slots=True, order=True)
class TraceEvent:
    """One event in the trace.

    `kind` is "push", "pull" or "check". In a pull, a client gets the manifest and the blobs that it lacks, which always
    include the config blob. In a check, a client gets only the manifest and finds that it already has the image.
    """

    at_ms: int
    kind: str
    region: str
    image: int


@dataclass(frozen=True, slots=True)
class Trace:
    """The events in time order, the images that they refer to, and the size of each blob."""

    parameters: TraceParameters
    patterns: dict[str, PullPattern]  # The pull pattern of each repository.
    images: tuple[TraceImage, ...]
    sizes: tuple[int, ...]
    events: tuple[TraceEvent, ...]

    @property
    def content_hash(self) -> str:
        """A hash of everything that affects a replay."""
        hasher = hashlib.sha256(f"{self.sizes}\n".encode())
        for repository, pattern in sorted(self.patterns.items()):
            hasher.update(f"{repository} {pattern.value}\n".encode())
        for image in self.images:
            hasher.update(f"{image.repository} {image.tag} {image.blobs}\n".encode())
        for event in self.events:
            hasher.update(f"{event.at_ms} {event.kind} {event.region} {event.image}\n".encode())
        return hasher.hexdigest()


class StableRandom:
    """Random sampling built only on `random()`, whose output Python keeps stable across versions."""

    def __init__(self, *seed: object) -> None:
        self._random = random.Random(" ".join(map(str, seed))).random

    def uniform(self) -> float:
        """Return a uniform random number in [0, 1)."""
        return self._random()

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self._random() < probability

    def randint(self, low: int, high: int) -> int:
        """Return a uniform random integer from `low` to `high`, inclusive."""
        return low + int(self._random() * (high - low + 1))

    def lognormal(self, median: float, sigma: float) -> float:
        """Return a sample from the lognormal distribution with this median and sigma."""
        return median * math.exp(sigma * _NORMAL.inv_cdf(max(self._random(), 1e-12)))

    def poisson_times(self, rate_per_second: float, start: float, stop: float) -> Iterator[float]:
        """Yield the event times of a Poisson process between `start` and `stop`."""
        at = start
        while rate_per_second > 0 and (at := at - math.log(1 - self._random()) / rate_per_second) < stop:
            yield at

    def weighted_choice[T](self, items: Sequence[T], weights: Sequence[float]) -> T:
        """Return one of the items, with a probability proportional to its weight."""
        drawn = self._random() * sum(weights)
        return next(
            (item for item, cumulative in zip(items, accumulate(weights), strict=True) if drawn < cumulative), items[-1]
        )

    def shuffled[T](self, items: Sequence[T]) -> list[T]:
        """Return the items in random order."""
        return [item for _, item in sorted(((self._random(), item) for item in items), key=lambda pair: pair[0])]


class BlobPool:
    """The blobs of all images, including the base images that repositories share."""

    def __init__(self, parameters: TraceParameters) -> None:
        self.sizes: list[int] = []
        self._params = parameters
        rng = StableRandom(parameters.seed, "bases")
        self._bases = [[*self._versions(rng)] for _ in range(parameters.base_images)]

    def new_blob(self, rng: StableRandom, median: float, sigma: float) -> int:
        """Create a blob with a random size and return its index."""
        self.sizes.append(int(min(rng.lognormal(median, sigma), self._params.max_layer_bytes)) + 100)
        return len(self.sizes) - 1

    def medians(self, rng: StableRandom, count: int) -> list[float]:
        """Return the median sizes for `count` related layers."""
        params = self._params
        common = rng.lognormal(params.layer_bytes, params.repository_sigma)
        sigma = math.sqrt(params.layer_sigma**2 - params.repository_sigma**2)
        return [rng.lognormal(common, sigma) for _ in range(count)]

    def base(self, number: int, at: float) -> tuple[int, ...]:
        """Return the layers of the version of a base image that was the newest at the given time."""
        return [layers for since, layers in self._bases[number] if since <= at][-1]

    def _versions(self, rng: StableRandom) -> Iterator[tuple[float, tuple[int, ...]]]:
        params = self._params
        sizes = self.medians(rng, rng.randint(*params.base_layers))
        for since in (0.0, *rng.poisson_times(1 / (params.days_between_base_versions * DAY), 0, params.days * DAY)):
            yield since, tuple(self.new_blob(rng, size, 0.05) for size in sizes)


@dataclass(frozen=True, slots=True)
class TracePush:
    """One push of an image, which is the newest in its repository from `at` to `until`."""

    at: float
    until: float
    image: int
    is_branch: bool


class RepositoryGenerator:
    """Generates the pushes to one repository, and each region's pulls and checks of it."""

    def __init__(self, number: int, parameters: TraceParameters) -> None:
        self._params = params = parameters
        self.name = f"team-{number % 12}/app-{number}"
        self._rng = rng = StableRandom(params.seed, "repository", number)
        self.pattern = rng.weighted_choice([*params.pattern_weights], [*params.pattern_weights.values()])
        self.home = rng.weighted_choice(params.regions, params.home_region_weights)
        self._hosts = max(1, round(params.hosts * number**-params.popularity_exponent))
        self._regions = rng.shuffled(params.regions)
        self._tag_format = rng.weighted_choice(("v1.{}.0", "{}", "main"), (0.4, 0.3, 0.3))

    def pushes(self, layers: BlobPool, images: list[TraceImage]) -> list[TracePush]:
        """Generate all pushes to the repository, and append their images to `images`."""
        params = self._params
        rng = self._rng
        per_day = min(rng.lognormal(params.pushes_per_day, params.pushes_sigma), params.max_pushes_per_day)
        peak_rate = per_day / DAY / self._mean_activity
        times = [at for at in rng.poisson_times(peak_rate, 0, params.days * DAY) if rng.chance(self._activity(at))]
        base = rng.randint(0, params.base_images - 1)
        medians = layers.medians(rng, rng.randint(*params.own_layers))
        own_layers = [layers.new_blob(rng, median, 0.1) for median in medians]
        pushes = []
        for number, (at, until) in enumerate(pairwise([*times, params.days * DAY])):
            for position, median in enumerate(medians):
                if position == len(own_layers) - 1 or rng.chance(params.layer_change_probability):
                    own_layers[position] = layers.new_blob(rng, median, 0.1)
            is_branch = self.pattern is PullPattern.BRANCHES and rng.chance(params.branch_build_fraction)
            config = layers.new_blob(rng, params.config_bytes, 0.3)
            images.append(
                TraceImage(self.name, self._tag(number, is_branch), (config, *layers.base(base, at), *own_layers))
            )
            pushes.append(TracePush(at, until, len(images) - 1, is_branch))
        return pushes

    def events(self, pushes: Sequence[TracePush]) -> Iterator[tuple[float, str, str, int]]:
        """Yield the repository's events as (time, kind, region, image)."""
        rng = self._rng
        params = self._params
        for push in pushes:
            yield push.at, "push", self.home, push.image

        # Maps each region to the time of its first pull and its number of hosts.
        first_use: dict[str, tuple[float, int]] = {}
        for at, region, image, hosts in self._rollouts(pushes):
            first_use.setdefault(region, (at, self._hosts))
            for _ in range(hosts):
                yield at + rng.uniform() * 5 * MINUTE, "pull", region, image

        for region, (since, hosts) in first_use.items():
            yield from self._checks(pushes, region, hosts * params.checks_per_day, since)
        if rng.chance(params.scanned_fraction) and (
            others := [candidate for candidate in self._regions if candidate not in first_use]
        ):
            yield from self._checks(pushes, others[0], 24, 0)

    def _activity(self, at: float) -> float:
        """Return the push rate at this time, relative to working hours in the repository's home region."""
        local = at + HOUR * self._params.utc_offsets[self._params.regions.index(self.home)]
        day = self._params.weekend_factor if int(local // DAY) % 7 >= 5 else 1.0
        return day * (1.0 if 8 <= local % DAY / HOUR < 19 else self._params.night_factor)

    @property
    def _mean_activity(self) -> float:
        return (5 + 2 * self._params.weekend_factor) / 7 * (11 + 13 * self._params.night_factor) / 24

    def _tag(self, number: int, is_branch: bool) -> str:
        if is_branch:
            return f"pr-{100 + number // 4}"
        commit = hashlib.sha256(f"{self.name} {number}".encode()).hexdigest()[:8]
        tag_format = "v1.{}.0" if self.pattern is PullPattern.BRANCHES else self._tag_format
        return tag_format.format(commit if tag_format == "{}" else number)

    def _rollouts(self, pushes: Sequence[TracePush]) -> Iterator[tuple[float, str, int, int]]:
        """Yield (time, region, image, number of hosts) each time a region starts to pull an image."""
        match self.pattern:
            case PullPattern.EVERYWHERE:
                yield from self._deployments(pushes, self._regions)
            case PullPattern.ONE_REGION:
                yield from self._deployments(pushes, self._regions[:1])
            case PullPattern.MOVES:
                middle = self._params.days * DAY / 2
                yield from self._deployments([push for push in pushes if push.at < middle], self._regions[:1])
                yield from self._deployments([push for push in pushes if push.at >= middle], self._regions[1:2])
            case PullPattern.BRANCHES:
                builds = [push for push in pushes if push.is_branch]
                yield from ((at, region, image, 1) for at, region, image, _ in self._deployments(builds, [self.home]))
                yield from self._deployments([push for push in pushes if not push.is_branch], self._regions)
            case PullPattern.NIGHTLY:
                yield from self._nightly(pushes)
            case PullPattern.BURSTS:
                yield from self._bursts(pushes)
            case PullPattern.RARELY:
                for push in pushes:
                    for region in self._regions:
                        if self._rng.chance(self._params.rare_pull_probability):
                            yield push.at + self._rng.uniform() * 5 * DAY, region, push.image, 1

    def _deployments(
        self, pushes: Sequence[TracePush], regions: Sequence[str]
    ) -> Iterator[tuple[float, str, int, int]]:
        """Roll each deployed image out to one region after another, until a newer image is pushed."""
        params = self._params
        rng = self._rng
        for push in pushes:
            if not rng.chance(params.deployed_fraction):
                continue
            at = push.at + rng.lognormal(params.minutes_to_first_pull, params.minutes_sigma) * MINUTE
            for region in regions:
                if at < push.until:
                    yield at, region, push.image, self._hosts
                at += rng.lognormal(params.minutes_between_regions, params.minutes_sigma) * MINUTE

    def _nightly(self, pushes: Sequence[TracePush]) -> Iterator[tuple[float, str, int, int]]:
        for region in self._regions[: self._rng.randint(1, 2)]:
            for day in range(self._params.days):
                at = day * DAY + HOUR * (26 - self._params.utc_offsets[self._params.regions.index(region)])
                yield from self._newest(pushes, at, region, self._hosts)

    def _bursts(self, pushes: Sequence[TracePush]) -> Iterator[tuple[float, str, int, int]]:
        for at in self._rng.poisson_times(1 / (self._params.days_between_bursts * DAY), 0, self._params.days * DAY):
            for region in self._regions[: self._rng.randint(1, 2)]:
                yield from self._newest(pushes, at, region, 5 * self._hosts)

    def _newest(
        self, pushes: Sequence[TracePush], at: float, region: str, hosts: int
    ) -> Iterator[tuple[float, str, int, int]]:
        for push in pushes:
            if push.at < at <= push.until:
                yield at, region, push.image, hosts

    def _checks(
        self, pushes: Sequence[TracePush], region: str, per_day: float, since: float
    ) -> Iterator[tuple[float, str, str, int]]:
        """Yield manifest checks at random times, each for the newest image at that time."""
        for push in pushes:
            for at in self._rng.poisson_times(per_day / DAY, max(since, push.at), push.until):
                yield at, "check", region, push.image


def generate_trace(parameters: TraceParameters = PARAMETERS) -> Trace:
    """Generate the trace for these parameters."""
    layers = BlobPool(parameters)
    images = list[TraceImage]()
    patterns = dict[str, PullPattern]()
    events = list[TraceEvent]()
    for number in range(1, parameters.repositories + 1):
        repository = RepositoryGenerator(number, parameters)
        patterns[repository.name] = repository.pattern
        generated = repository.events(repository.pushes(layers, images))
        events += (TraceEvent(int(at * 1000), kind, region, image) for at, kind, region, image in generated)
    stop_ms = int(parameters.days * DAY * 1000)
    within = sorted(event for event in events if event.at_ms < stop_ms)
    return Trace(parameters, patterns, tuple(images), tuple(layers.sizes), tuple(within))
