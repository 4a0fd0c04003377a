"""Compare pulls and pushes on a node with 1,000 projects with those on an empty one. Both have authentication.

Each project has 10 members, 3 robots, 3 rules and a webhook for its releases. The clients are the robots of 20
projects. On the empty node they are cluster-wide robots with one role binding each, and nothing else exists. Both nodes
run at the same time, and the rounds alternate between them. The pushes are builds, so the webhooks examine their events
but send none.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness import load
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, InvalidOption
from chaos.harness import access, oci, procfs
from chaos.harness.images import build_manifest, descriptor_of
from chaos.harness.node import PRODUCTION_SETTINGS, NodeProcess
from consensus.system import clock

GOAL = 0.9
ACTIVE_PROJECTS = 20
MEMBERS = 10
ROBOTS = 3
USERS = 2000  # Each is a member of several projects.
PROJECTS_PER_REQUEST = 25
PULL_CONNECTIONS = 32
PUSH_CLIENTS = 4
CHANGES = 50  # In each round.
PULLS = "manifest pulls"
PUSHES = "image pushes"
BINDING_CHANGES = "changes of one binding, each with a pull"

_CONFIG = b"{}"
_PULL_SCRIPT = """
local pulls, last = {%s}, 0
init = function()
  for number, pull in ipairs(pulls) do pulls[number] = wrk.format("GET", pull[1], {Authorization = pull[2]}) end
end
request = function()
  last = last %% #pulls + 1
  return pulls[last]
end
"""

Document = dict[str, Any]


class Client(NamedTuple):
    """A robot's repository, and the Authorization header with its token."""

    repository: str
    authorization: str

    def call(self, connection: HTTPConnection, request: oci.Request) -> None:
        """Send a request that must succeed."""
        oci.call(connection, request.with_headers({"authorization": self.authorization}))


class Sample(NamedTuple):
    """One round: the operations per second, and the CPU time of all of the node's processes for each one."""

    rate: float
    cpu_ms: float


@dataclass
class Case:
    """A running node, its clients, and the samples of each load."""

    node: NodeProcess
    has_projects: bool
    clients: list[Client] = field(default_factory=list)
    samples: defaultdict[str, list[Sample]] = field(default_factory=lambda: defaultdict(list))
    serials: Iterator[int] = field(default_factory=count)


def project_name(number: int) -> str:
    """Return the name of a project."""
    return f"team-{number}"


def project_documents(number: int) -> Iterator[Document]:
    """Yield a project and its resources. Every tenth project is public."""
    project = project_name(number)

    def owned(kind: str, name: str, **spec: object) -> Document:
        return {"kind": kind, "project": project, "name": name, "spec": spec}

    yield {"kind": "Project", "name": project, "spec": {"public": number % 10 == 5}}
    for member in range(MEMBERS):
        user = f"user:person-{(number * MEMBERS + member) % USERS}"
        yield owned("RoleBinding", f"member-{member}", subjects=[user], role="writer" if member else "maintainer")
    for robot in range(ROBOTS):
        yield owned("Robot", f"ci-{robot}")
        yield owned("RoleBinding", f"robot-{robot}", subjects=[f"robot:{project}/ci-{robot}"], role="writer")
    yield owned("TagRule", "releases", immutable=["v*"], except_tags=["*-rc"])
    yield owned("TagRule", "names", allow=["build-*", "latest"], allow_versions=True)
    yield owned("RetentionPolicy", "builds", tags=["build-*"], keep_last=10_000)
    yield owned("Webhook", "releases", url="https://ci.example.com/hook", events=["tag.*"], tags=["v*"])


def create_projects(node: NodeProcess, projects: int) -> None:
    """Create the projects, their resources and their members' accounts."""
    users = min(USERS, projects * MEMBERS)
    access.apply(node, *({"kind": "User", "name": f"person-{number}", "spec": {}} for number in range(users)))
    for first in range(0, projects, PROJECTS_PER_REQUEST):
        numbers = range(first, min(first + PROJECTS_PER_REQUEST, projects))
        access.apply(node, *(document for number in numbers for document in project_documents(number)))


def log_in(case: Case, project: str) -> Client:
    """Create a key for a project's robot, and get a token with it."""
    if case.has_projects:
        key = access.call(case.node, "POST", "/robots/ci-0/keys", project=project)
        credentials = key["username"], key["secret"]
    else:
        credentials = access.create_robot(case.node, project, "writer", [f"{project}/**"])

    repository = f"{project}/app"
    with case.node.client() as http:
        response = http.get("/token", params={"scope": f"repository:{repository}:pull,push"}, auth=credentials)
    return Client(repository, f"Bearer {response.raise_for_status().json()['token']}")


def start_case(stack: ExitStack, directory: Path, projects: int, active: list[str]) -> Case:
    """Start a node with a number of projects, and push the image that each client pulls."""
    node = NodeProcess(directory, {**PRODUCTION_SETTINGS, **access.RBAC, "auth.token_seconds": 3600})
    stack.callback(node.kill)
    node.start_and_wait()
    create_projects(node, projects)

    case = Case(node, has_projects=projects > 0)
    case.clients = [log_in(case, project) for project in active]
    with closing(load.connect(node.address)) as connection:
        for client in case.clients:
            client.call(connection, oci.post_blob(client.repository, _CONFIG))
            push_image(connection, client, "latest")
    return case


def push_image(connection: HTTPConnection, client: Client, tag: str) -> None:
    """Push a new layer of about 4 kB, and a manifest."""
    layer = f"{client.repository}:{tag} ".encode() * 160
    manifest = build_manifest(descriptor_of(_CONFIG), [descriptor_of(layer)])
    client.call(connection, oci.post_blob(client.repository, layer))
    client.call(connection, oci.put_manifest(client.repository, tag, manifest))


def pull_manifests(case: Case, seconds: float) -> int:
    """Pull with all clients in turn, and return the number of pulls."""
    pulls = ([oci.manifest_path(client.repository, "latest"), client.authorization] for client in case.clients)
    script = _PULL_SCRIPT % ", ".join("{" + ", ".join(map(json.dumps, pull)) + "}" for pull in pulls)
    url = f"http://{case.node.address}/"
    return load.get(url, connections=PULL_CONNECTIONS, seconds=seconds, extra_script=script).requests


def push_images(case: Case, seconds: float) -> int:
    """Push with all clients in turn, and return the number of images."""
    deadline = clock.monotonic() + seconds

    def keep_pushing(_: int) -> int:
        pushed = 0
        with closing(load.connect(case.node.address)) as connection:
            while clock.monotonic() < deadline:
                serial = next(case.serials)
                push_image(connection, case.clients[serial % len(case.clients)], f"build-{serial}")
                pushed += 1
        return pushed

    with ThreadPoolExecutor(PUSH_CLIENTS) as pool:
        return sum(pool.map(keep_pushing, range(PUSH_CLIENTS)))


def change_binding(case: Case) -> int:
    """Change one binding repeatedly, pull in another project after each change, and return the number of changes."""
    project = project_name(0)
    client = case.clients[-1]
    with closing(load.connect(case.node.address)) as connection, case.node.api_client() as api:
        for _ in range(CHANGES):
            guest = access.binding("guest", f"group:guest-{next(case.serials)}", "reader", f"{project}/**")
            guest["project"] = project if case.has_projects else ""
            api.post("/apply", json={"resources": [guest]}).raise_for_status()
            client.call(connection, oci.get_manifest(client.repository, "latest"))
    return CHANGES


def measure(case: Case, work: Callable[[Case], int]) -> Sample:
    """Run one round of a load."""
    pids = case.node.pids()
    cpu_before = sum(map(procfs.process_cpu_seconds, pids))
    started = clock.monotonic()
    operations = work(case)
    seconds = clock.monotonic() - started
    cpu_seconds = sum(map(procfs.process_cpu_seconds, pids)) - cpu_before
    return Sample(operations / seconds, 1000 * cpu_seconds / operations)


def rate_ratio(empty: Case, full: Case, name: str) -> float:
    """Return the median of the ratios between the rates of adjacent rounds."""
    pairs = zip(empty.samples[name], full.samples[name], strict=True)
    return statistics.median(with_projects.rate / without.rate for without, with_projects in pairs)


def format_results(empty: Case, full: Case) -> str:
    """Return a table with the medians of each load."""
    rows = []
    for name in empty.samples:
        rates = [statistics.median(sample.rate for sample in case.samples[name]) for case in (empty, full)]
        cpu_ms = [statistics.median(sample.cpu_ms for sample in case.samples[name]) for case in (empty, full)]
        ratio = f"{rate_ratio(empty, full, name):.2f}x"
        rows.append([name, *(f"{rate:,.0f}" for rate in rates), ratio, *(f"{value:.3f}" for value in cpu_ms)])
    columns = ["load", "per second, empty", "with projects", "ratio", "CPU ms each, empty", "with projects"]
    return f"The goal for pulls and pushes is a ratio of {GOAL}x.\n\n{table(columns, rows)}"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--projects", type=int, default=1000, help="number of projects (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=9, help="rounds of each load on each node (default: %(default)s)")
    parser.add_argument("--seconds", type=int, default=3, help="duration of each round (default: %(default)s)")


def main(run: BenchmarkRun) -> None:
    options = run.options
    if options.projects < ACTIVE_PROJECTS or min(options.rounds, options.seconds) < 1:
        raise InvalidOption(f"--projects must be at least {ACTIVE_PROJECTS}, and --rounds and --seconds at least 1")

    active = [project_name(number * (options.projects // ACTIVE_PROJECTS)) for number in range(ACTIVE_PROJECTS)]
    loads: dict[str, Callable[[Case], int]] = {
        PULLS: partial(pull_manifests, seconds=options.seconds),
        PUSHES: partial(push_images, seconds=options.seconds),
        BINDING_CHANGES: change_binding,
    }
    with ExitStack() as stack:
        full = start_case(stack, run.directory / "full", options.projects, active)
        empty = start_case(stack, run.directory / "empty", 0, active)
        for name, work in loads.items():
            for case in (empty, full):
                work(case)  # A round to warm up.
            for number in range(options.rounds):
                for case in (full, empty) if number % 2 else (empty, full):
                    case.samples[name].append(measure(case, work))

    run.report(f"{options.projects:,} projects", format_results(empty, full))
    for name in (PULLS, PUSHES):
        ratio = rate_ratio(empty, full, name)
        if ratio < GOAL:
            run.failures.append(f"{name} ran at {ratio:.2f}x of the empty node's rate, and the goal is {GOAL}x")
