"""Generates cases, runs each against both registries, and compares the responses."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from email import message_from_bytes
from itertools import count
from random import Random

from tests.differential.flows import FLOWS, REPOSITORIES, TAGS, Exchange, Flow, Session, populate
from tests.differential.manifest_mutations import MANIFEST_MUTATIONS
from tests.differential.mutations import REQUEST_MUTATIONS, Mutation
from tests.differential.wire import Request, Response, send

# Mutations are applied in this order, because those of a manifest encode the body again.
MUTATIONS = (*MANIFEST_MUTATIONS, *REQUEST_MUTATIONS)
THREADS = 4


@dataclass(frozen=True)
class Case:
    """A flow with mutations of some of its steps."""

    flow: Flow
    mutations: Sequence[tuple[str, Mutation]] = ()

    @property
    def names(self) -> list[str]:
        """The names of the flow and of the mutations."""
        return [self.flow.name, *(mutation.name for _, mutation in self.mutations)]

    def __str__(self) -> str:
        return " + ".join([self.flow.name, *(f"{step}: {mutation.name}" for step, mutation in self.mutations)])


@dataclass(frozen=True)
class Difference:
    """The first step of a case at which Meridian did worse than distribution, or returned other content.

    `outcome` is Meridian's status and error, such as `400 NAME_INVALID invalid name`, or `X instead of Y` for content.
    """

    case: Case
    step: str
    outcome: str

    def __str__(self) -> str:
        return f"{self.case} => {self.step}: {self.outcome}"


def _choices(flow: Flow) -> list[tuple[str, Mutation]]:
    return [(step, mutation) for mutation in MUTATIONS for step in flow.steps if step in mutation.steps]


def single_cases() -> list[Case]:
    """Return every flow unchanged, and with each mutation that applies to it."""
    return [Case(flow, chosen) for flow in FLOWS for chosen in ((), *([choice] for choice in _choices(flow)))]


def sampled_cases(rng: Random) -> list[Case]:
    """Return every flow unchanged, and each mutation in one of the places where it applies."""
    places = defaultdict(list)
    for case in single_cases():
        places[case.names[-1]].append(case)
    return [rng.choice(cases) for cases in places.values()]


def paired_cases(rng: Random, total: int) -> list[Case]:
    """Return random cases with two mutations."""
    choices = [(flow, _choices(flow)) for flow in FLOWS if flow.steps]
    return [
        Case(flow, [options[index] for index in sorted(rng.sample(range(len(options)), 2))])
        for flow, options in rng.choices(choices, [len(options) for _, options in choices], k=total)
    ]


class Comparison:
    """Two registries at host:port addresses. They must be empty."""

    def __init__(self, distribution: str, meridian: str) -> None:
        self._addresses = (distribution, meridian)
        self._numbers = count(1)
        for address in self._addresses:
            populate(address)

    def run(self, cases: Iterable[Case]) -> list[Difference]:
        """Run the cases in the order of FLOWS, because distribution's catalog slows down as it grows."""
        ordered = sorted(cases, key=lambda case: FLOWS.index(case.flow))
        with ThreadPoolExecutor(THREADS) as pool:
            return [difference for difference in pool.map(self._run, ordered, self._numbers) if difference]

    def _run(self, case: Case, number: int) -> Difference | None:
        changes = [(step, mutation.change) for step, mutation in case.mutations]
        theirs, ours = (Session(address, number, changes) for address in self._addresses)
        case.flow.run(theirs)
        case.flow.run(ours)
        return _compare(case, theirs, ours)


def _compare(case: Case, theirs: Session, ours: Session) -> Difference | None:
    for (step, _), exchange in ours.exchanges.items():
        if not 0 < exchange.response.status < 500:
            return Difference(case, step, _describe_error(exchange.response))
    for key, their in theirs.exchanges.items():
        our = ours.exchanges.get(key)
        if our is None or not (their.response.is_accepted or our.response.is_accepted):
            continue
        if not their.response.is_accepted:
            return None  # Meridian may accept more. The registries now have different content.
        if not our.response.is_accepted:
            return Difference(case, key[0], _describe_error(our.response))
        if our.request.method in ("GET", "HEAD") and key[0] not in ("ping", "status"):
            (expected, expected_body), (actual, body) = _content(theirs.address, their), _content(ours.address, our)
            if (expected, expected_body) != (actual, body):
                return Difference(case, key[0], f"{actual} instead of {expected}")
    return None


def _describe_error(response: Response) -> str:
    try:
        error = json.loads(response.body)["errors"][0]
    except ValueError:
        return f"{response.status} {response.body[:200]!r}"
    return f"{response.status} {error['code']} {error['message']}"


def _content(address: str, exchange: Exchange) -> tuple[str, object]:
    """Return a description of what a read returned, and the content itself."""
    response, headers = exchange.response, exchange.response.headers
    if response.status == 304:
        return "not modified", None
    if response.status == 206:
        parts = _parts(response)
        return f"bytes {','.join(name for name, _ in parts)[:60]}", parts
    if "docker-content-digest" in headers:
        # Distribution reports a SHA-256 digest even for a blob that was requested by another digest.
        digest = None if "/blobs/sha512:" in exchange.request.path else headers["docker-content-digest"]
        return f"whole {headers.get('content-type')}", (digest, headers.get("content-length"), response.body)
    names = _names(address, exchange.request, response) if response.body else []
    return f"names {names}", names


def _parts(response: Response) -> list[tuple[str, object]]:
    """Return the range and the bytes of each part of a 206 response."""
    parts: list[tuple[str, object]] = [(response.headers.get("content-range", ""), response.body)]
    if "content-range" not in response.headers:
        message = message_from_bytes(f"Content-Type: {response.headers['content-type']}\n\n".encode() + response.body)
        parts = [(part["content-range"], part.get_payload(decode=True)) for part in [*message.walk()][1:]]
    return [(name.removeprefix("bytes "), body) for name, body in parts]


def _names(address: str, request: Request, response: Response) -> list[str]:
    """Return the names in a listing and its following pages, without those that other cases have created."""
    names: list[str] = []
    for _ in TAGS:  # No list has more names that matter.
        page = json.loads(response.body)
        names += page.get("tags") or [name for name in page.get("repositories") or () if name in REPOSITORIES]
        link = re.match("<(.+)>", response.headers.get("link", ""))
        if not link:
            break
        response = send(address, Request("GET", "").at(link[1]))
    return sorted(names)
