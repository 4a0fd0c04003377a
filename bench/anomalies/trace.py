"""A seeded generator of the audit records of about 100 principals in three regions, with labeled attacks.

This file was written before the detector, and a test pins its output. Do not change it to improve a result. Some
normal activity looks like an attack, and some attacks look like normal activity, so no detector can be perfect on it.
Only some pulls have records of their blobs, which keeps the trace small.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp

MINUTE = 60.0
HOUR = 3600.0
DAY = 86_400.0
START_MS = 1_767_571_200_000  # Midnight UTC at the start of Monday, January 5, 2026.
UTC_OFFSETS = {"eu": 1, "us": -6, "ap": 8}
REGIONS = tuple(UTC_OFFSETS)
TEAMS = tuple(f"team{number}" for number in range(12))
BASE_IMAGES = tuple(f"base/image{number}" for number in range(12))
PRODUCTS = {team: tuple(f"{team}/service{number}" for number in range(24)) for team in TEAMS}
REPOSITORIES = (*BASE_IMAGES, *(name for names in PRODUCTS.values() for name in names))
HISTORY_DAYS = 120


@dataclass(frozen=True)
class Attack:
    """The label of one attack. `is_subtle` means that the attacker tries to resemble normal activity."""

    kind: str
    variant: str
    is_subtle: bool
    principal: str
    start_ms: int
    end_ms: int


@dataclass(frozen=True)
class Trace:
    """Records in the order of time. `history` has the `tag.set` events from before the first record."""

    history: list[AuditRecord]
    records: list[AuditRecord]
    attacks: list[Attack]
    days: int

    def sha256(self) -> str:
        """Return a hash of the records and the labels."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()


@dataclass(frozen=True)
class _Client:
    """A principal at one place. `network` is an address with a placeholder for the host."""

    name: str
    region: str
    network: str
    team: str = TEAMS[0]

    def at(self, network: str = "", region: str = "") -> _Client:
        return _Client(self.name, region or self.region, network or self.network, self.team)


class _Release(NamedTuple):
    time: float
    client: _Client
    repository: str
    tag: str


@dataclass
class _Generator:
    rng: random.Random
    days: int
    rows: list[tuple[float, AuditRecord]] = field(default_factory=list)
    attacks: list[Attack] = field(default_factory=list)
    groups: dict[str, list[_Client]] = field(default_factory=dict)
    releases: list[_Release] = field(default_factory=list)
    outage: tuple[float, float] = (0.0, 0.0)  # During this time, the clients of region eu use region us.

    def emit(self, time: float, client: _Client, type_: str, repository: str = "", tag: str = "") -> None:
        region = "us" if client.region == "eu" and self.outage[0] <= time < self.outage[1] else client.region
        address = client.network.format(self.rng.randrange(2, 250))
        member = f"{region}-1"
        text = timestamp(START_MS + int(1000 * time))
        self.rows.append((time, AuditRecord(text, type_, client.name, address, region, member, repository, tag)))

    def pull(self, time: float, client: _Client, repositories: Sequence[str], seconds: float) -> None:
        for repository in repositories:
            at = time + self.rng.random() * seconds
            self.emit(at, client, "manifest.pulled", repository, "latest")
            if self.rng.random() < 0.1:
                for layer in range(3):
                    self.emit(at + 0.1 * (layer + 1), client, "blob.pulled", repository)

    def delete(self, time: float, client: _Client, repositories: Sequence[str], count: int, seconds: float) -> None:
        for _ in range(count):
            at = time + self.rng.random() * seconds
            repository = self.rng.choice(repositories)
            self.emit(at, client, "tag.deleted", repository, f"sha-{self.rng.getrandbits(28):07x}")
            self.emit(at + 0.001, client, "manifest.deleted", repository)

    def deny(self, time: float, client: _Client, repositories: Sequence[str], count: int, seconds: float) -> None:
        for _ in range(count):
            repository = self.rng.choice(repositories) if repositories else ""
            type_ = "request.denied" if repository else "login.failed"
            self.emit(time + self.rng.random() * seconds, client, type_, repository)

    def times(self, region: str, per_day: float, first_day: int = 0, at_night: float = 0.1) -> Iterator[float]:
        """Yield random times, mostly within the region's working hours. Some days are much busier than others."""
        for day in range(first_day, self.days):
            mean = per_day * self.rng.lognormvariate(0, 0.5) * (0.15 if day % 7 > 4 else 1)
            for _ in range(int(mean + self.rng.random())):
                hour = self.rng.uniform(0, 24) if self.rng.random() < at_night else self.rng.gauss(13.5, 2.5)
                yield day * DAY + (hour - UTC_OFFSETS[region]) % 24 * HOUR

    def public_network(self) -> str:
        if self.rng.random() < 0.25:
            return f"2a0{self.rng.randrange(8)}:{self.rng.randrange(1, 4096):x}:{self.rng.randrange(1, 65536):x}::{{}}"
        return f"{self.rng.randrange(11, 100)}.{self.rng.randrange(256)}.{self.rng.randrange(256)}.{{}}"

    def nearby(self, network: str) -> str:
        """Return another network of the same provider: the same /16, or the same /32 for IPv6."""
        if ":" in network:
            return f"{':'.join(network.split(':')[:2])}:{self.rng.randrange(1, 65536):x}::{{}}"
        return f"{'.'.join(network.split('.')[:2])}.{self.rng.randrange(256)}.{{}}"

    def join(self, group: str, name: str, number: int, subnet: int, first_day: int) -> _Client:
        region = REGIONS[number % 3]
        client = _Client(name, region, f"10.{subnet + number % 3}.{number}.{{}}", TEAMS[number % len(TEAMS)])
        if not first_day:
            self.groups.setdefault(group, []).append(client)
        return client


def _ci_robot(trace: _Generator, number: int, first_day: int) -> None:
    """Builds, merge queues, a nightly job and releases. Every fifth robot runs on a hosted service's many networks."""
    rng = trace.rng
    home = trace.join("ci", f"robot:ci-{number}", number, 10, first_day)
    own = PRODUCTS[home.team]
    pools = [trace.public_network() for _ in range(12 if number % 5 == 4 else 0)]
    for time in trace.times(home.region, rng.uniform(5, 25), first_day):
        client = home.at(trace.nearby(pools[min(int(rng.expovariate(0.35)), 11)])) if pools else home
        for _ in range(rng.randrange(5, 30) if rng.random() < 0.03 else 1):
            at = time + rng.uniform(0, 5 * MINUTE)
            repository = own[min(int(rng.expovariate(0.2)), 23)]
            trace.emit(at, client, "login.succeeded")
            trace.pull(at, client, [*rng.sample(BASE_IMAGES, 2), repository], MINUTE)
            trace.emit(at + 200, client, "blob.pushed", repository)
            for tag in (f"sha-{rng.getrandbits(28):07x}", rng.choice(("latest", "main"))):
                trace.emit(at + 210, client, "tag.set", repository, tag)
        if rng.random() < 0.05:
            trace.delete(time + 600, client, own, rng.randrange(1, 5), 10)  # The images of a merged branch.
        if rng.random() < 0.004:
            trace.deny(time, client, [rng.choice(REPOSITORIES)], rng.randrange(3, 30), 5 * MINUTE)  # A wrong pipeline.

    for day in range(first_day, trace.days if number % 2 else 0):
        trace.pull(day * DAY + 2 * HOUR, home, [*BASE_IMAGES, *own[: rng.randrange(16, 25)]], 20 * MINUTE)
        trace.emit(day * DAY + 3 * HOUR, home, "tag.set", own[0], "nightly")
    for repository in own[number // 12 * 3 :][:3]:
        _releases(trace, home, repository, first_day * DAY if first_day else -HISTORY_DAYS * DAY)


def _releases(trace: _Generator, client: _Client, repository: str, time: float) -> None:
    """Each release also moves the tags of its minor and major version. A few are pushed again, mostly soon."""
    rng = trace.rng
    minor = 0
    patch = 0
    prefix = rng.choice(("", "v"))
    suffix = rng.choice(("", "", "", "-alpine"))
    while (time := time + rng.expovariate(1 / (9 * DAY))) < trace.days * DAY:
        minor, patch = (minor + 1, 0) if rng.random() < 0.25 else (minor, patch + 1)
        release = f"{prefix}1.{minor}.{patch}{suffix}"
        for tag in (release, f"{prefix}1.{minor}{suffix}", f"{prefix}1{suffix}", "stable"):
            trace.emit(time, client, "tag.set", repository, tag)
        trace.releases.append(_Release(time, client, repository, release))
        if (chance := rng.random()) < 0.08:
            delay = rng.uniform(2, 20) * DAY if chance < 0.01 else rng.uniform(0.1, 5) * HOUR
            trace.emit(time + delay, client, "tag.set", repository, release)


def _cluster(trace: _Generator, number: int, first_day: int) -> None:
    """The nodes of one cluster share a credential. An upgrade of the cluster pulls everything again."""
    rng = trace.rng
    home = trace.join("cluster", f"robot:cluster-{number}", number, 20, first_day)
    deployed = rng.sample(REPOSITORIES, rng.randrange(8, 70))
    subnets = [home.network, trace.nearby(home.network)]
    for time in trace.times(home.region, 20, first_day, at_night=0.5):
        trace.pull(time, home.at(rng.choice(subnets)), [rng.choice(deployed)] * rng.randrange(1, 8), 2 * MINUTE)
        if (chance := rng.random()) < 0.05:  # A node joins, sometimes in a new subnet.
            if chance < 0.003:
                subnets.append(trace.nearby(home.network))
            trace.pull(time, home.at(subnets[-1]), rng.sample(deployed, len(deployed) // 4), 3 * MINUTE)
        elif chance < 0.053:
            trace.pull(time, home, deployed * 3, 40 * MINUTE)
        elif chance < 0.06:
            deployed.append(rng.choice(REPOSITORIES))
    if home.region == "us" and not first_day:  # These clusters take over the workloads of the failed region.
        trace.pull(trace.outage[0] + 5 * MINUTE, home, rng.sample(REPOSITORIES, 25), 15 * MINUTE)


def _developer(trace: _Generator, number: int, first_day: int) -> None:
    """Work in the office, at home with a changing address, sometimes in a cafe, and for some on one trip."""
    rng = trace.rng
    office = trace.join("developer", f"user:dev-{number}", number, 30, first_day)
    own = PRODUCTS[office.team]
    home = trace.public_network()
    remote = rng.choice((0.1, 0.4, 0.6, 1.0))
    trip = rng.randrange(trace.days) if rng.random() < trace.days / 150 else -10
    away = office.at(trace.public_network(), rng.choice(REGIONS))
    places = []
    for day in range(trace.days):
        chance = rng.random()
        if chance < 0.01:
            home = trace.public_network()
        elif chance < 0.15:
            home = trace.nearby(home)

        place = office.at(home) if rng.random() < remote else office
        if trip <= day < trip + 4:
            place = away
        elif chance > 0.98:
            place = office.at(trace.public_network())
        places.append(place)

    for time in trace.times(office.region, rng.uniform(0.5, 6), first_day):
        client = places[int(time // DAY)]
        chance = rng.random()
        trace.emit(time, client, "login.succeeded")
        trace.pull(time, client, rng.sample([*own, *BASE_IMAGES], rng.randrange(1, 4)), MINUTE)
        if chance < 0.03:
            trace.pull(
                time, client, rng.sample([*own, *BASE_IMAGES], rng.randrange(8, 25)), 4 * MINUTE
            )  # A whole stack.
        elif chance < 0.07:
            trace.deny(time, client, rng.choice(([], [rng.choice(REPOSITORIES)])), rng.randrange(1, 6), 2 * MINUTE)
        elif chance < 0.08:
            trace.delete(time, client, own[:2], int(rng.paretovariate(1.2) * 2) % 80, 5 * MINUTE)
        elif chance < 0.2:
            trace.emit(time + 300, client, "tag.set", rng.choice(own), f"dev-{number}")


def _services(trace: _Generator) -> None:
    """A mirror, a scanner, a weekly cleanup job, retention, anonymous pulls, and a credential that expires."""
    rng = trace.rng
    mirror, scanner, cleanup, expired = (
        trace.join(name, f"robot:{name}", number, 40, 0)
        for number, name in enumerate(("mirror", "scanner", "cleanup", "legacy"))
    )
    expiry = rng.uniform(0.4, 0.9) * trace.days * DAY
    for day in range(trace.days):
        for hour in (0, 6, 12, 18):
            trace.pull(day * DAY + hour * HOUR, mirror, REPOSITORIES[: 200 + 2 * day], 8 * MINUTE)
        trace.delete(day * DAY + HOUR, _Client("system:retention", "eu", ""), REPOSITORIES, rng.randrange(200), MINUTE)
        if day % 7 == 5:
            trace.pull(day * DAY + 4 * HOUR, scanner, REPOSITORIES, 90 * MINUTE)
        if day % 7 == 6:
            trace.delete(day * DAY + 3 * HOUR, cleanup, REPOSITORIES, int(rng.lognormvariate(6, 0.4)), 15 * MINUTE)

    for time in trace.times("us", 150, at_night=0.7):
        trace.pull(
            time, _Client("anonymous", rng.choice(REGIONS), trace.public_network()), [rng.choice(BASE_IMAGES)], 1
        )
    for hour in range(24 * trace.days):
        if hour * HOUR < expiry or hour * HOUR > expiry + 2 * DAY:
            trace.pull(hour * HOUR, expired, PRODUCTS[expired.team][:2], MINUTE)
        else:
            trace.deny(hour * HOUR, expired, [], 60, HOUR)


_VARIANTS = (  # The kind, the variant, whether it is subtle, and the group whose credential was stolen.
    ("mass-pull", "all repositories in minutes", False, "developer"),
    ("mass-pull", "all repositories in an hour", False, "ci"),
    ("mass-pull", "60 repositories in an hour", True, "developer"),
    ("mass-pull", "150 repositories in two days", True, "ci"),
    ("mass-pull", "all repositories, by the mirror", True, "mirror"),
    ("mass-delete", "500 images in minutes", False, "ci"),
    ("mass-delete", "100 images in an hour", False, "developer"),
    ("mass-delete", "80 images in a day", True, "ci"),
    ("mass-delete", "600 images, by the cleanup job", True, "cleanup"),
    ("new-network", "a cluster's credential", False, "cluster"),
    ("new-network", "a CI credential", False, "ci"),
    ("new-network", "a developer's credential", True, "developer"),
    ("new-network", "a nearby subnet", True, "cluster"),
    ("new-region", "a cluster's credential", False, "cluster"),
    ("new-region", "a developer's credential", False, "developer"),
    ("new-region", "during the failover", True, "cluster"),
    ("denials", "300 probes in minutes", False, "ci"),
    ("denials", "200 password guesses", False, "developer"),
    ("denials", "60 probes in a day", True, "developer"),
    ("release-moved", "older than 30 days", False, "ci"),
    ("release-moved", "deleted and pushed again", True, "ci"),
    ("release-moved", "two to five days old", True, "ci"),
)
_VOLUMES = {  # The number of repositories, images or requests, and the duration.
    "all repositories in minutes": (300, 6 * MINUTE),
    "all repositories in an hour": (300, HOUR),
    "60 repositories in an hour": (60, HOUR),
    "150 repositories in two days": (150, 2 * DAY),
    "all repositories, by the mirror": (300, 10 * MINUTE),
    "500 images in minutes": (500, 4 * MINUTE),
    "100 images in an hour": (100, HOUR),
    "80 images in a day": (80, DAY),
    "600 images, by the cleanup job": (600, 10 * MINUTE),
    "300 probes in minutes": (300, 5 * MINUTE),
    "200 password guesses": (200, 30 * MINUTE),
    "60 probes in a day": (60, DAY),
}


def _attack(trace: _Generator, kind: str, variant: str, is_subtle: bool, group: str) -> None:
    """Add an attack after the first 30 % of the trace. Unless it is about a place, it comes from the usual one."""
    rng = trace.rng
    count, seconds = _VOLUMES.get(variant, (4, 20 * MINUTE))
    time = rng.uniform(0.3 * trace.days * DAY, trace.days * DAY - seconds)
    client = rng.choice(trace.groups[group])
    if kind == "mass-pull":
        trace.pull(time, client, rng.sample(REPOSITORIES, count), seconds)
    elif kind == "mass-delete":
        trace.delete(time, client, PRODUCTS[client.team], count, seconds)
    elif kind == "denials":
        trace.deny(time, client, [] if "password" in variant else REPOSITORIES, count, seconds)
    elif kind == "release-moved":
        low, high = (2, 5) if "five" in variant else (30, math.inf)
        candidates = [release for release in trace.releases if low < (time - release.time) / DAY < high]
        _, client, repository, tag = rng.choice(candidates)
        if "deleted" in variant:
            trace.emit(time, client, "tag.deleted", repository, tag)
        trace.emit(time + MINUTE, client, "tag.set", repository, tag)
    else:
        if "failover" in variant:
            time = rng.uniform(trace.outage[0], trace.outage[1] - seconds)
        network = trace.nearby(client.network) if "nearby" in variant else trace.public_network()
        others = [region for region in REGIONS if region != client.region]
        place = client.at(network, rng.choice(others) if kind == "new-region" else "")
        trace.pull(time, place, rng.sample(PRODUCTS[client.team], count), seconds)
    start_ms = START_MS + int(1000 * time)
    trace.attacks.append(Attack(kind, variant, is_subtle, client.name, start_ms, start_ms + int(1000 * seconds)))


def _with_digests(records: Sequence[AuditRecord]) -> Iterator[AuditRecord]:
    """Give each tag event its new and its previous target."""
    targets: dict[tuple[str, str], str] = {}
    for number, record in enumerate(records):
        if not record.type.startswith("tag."):
            yield record
            continue
        key = (record.repository, record.tag)
        digest = f"sha256:{number:064x}"
        if record.type == "tag.set":
            yield msgspec.structs.replace(record, digest=digest, previous=targets.get(key, ""))
            targets[key] = digest
        else:
            yield msgspec.structs.replace(record, previous=targets.pop(key, digest))


def generate(seed: int, days: int = 30) -> Trace:
    """Return the trace of a seed. It has two attacks of each variant, and needs at least three days."""
    trace = _Generator(random.Random(seed), days)
    outage = (int(trace.rng.uniform(0.45, 0.85) * days) * 24 + 9) * HOUR
    trace.outage = (outage, outage + 5 * HOUR)
    for add, count in ((_ci_robot, 24), (_cluster, 21), (_developer, 50)):
        for number in range(count):  # The last eighth of each group joins later.
            add(trace, number, trace.rng.randrange(1, days) if number >= count - count // 8 else 0)
    _services(trace)
    for variant in _VARIANTS * 2:
        _attack(trace, *variant)
    rows = sorted((row for row in trace.rows if row[0] < days * DAY), key=lambda row: row[0])
    records = [*_with_digests([record for _, record in rows])]
    older = sum(time < 0 for time, _ in rows)
    return Trace(records[:older], records[older:], sorted(trace.attacks, key=lambda attack: attack.start_ms), days)
