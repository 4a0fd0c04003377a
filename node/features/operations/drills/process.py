"""Runs `meridian drill job` as a child of the gateway.

The gateway writes one line with a `DrillJob` to the child, which answers with one line with a `DrillJobReply`. The
child then uses only the registry's public APIs. It aborts its drill when its standard input is closed.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import subprocess
import sys
from contextlib import suppress
from functools import partial
from ipaddress import ip_network
from typing import Annotated
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta

from consensus.errors import LogError
from consensus.model.globs import END
from consensus.model.policy import MAX_REGIONS
from consensus.model.spec import ResourceSpec
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.system import clock
from node.config.loader import environment
from node.errors import Conflict, ManagementError, StateUnconfirmed
from node.features.operations.drills.interruption import ACTOR, interrupt
from node.features.operations.drills.runs import find_run
from node.management.services import Services
from node.schemas.base import Schema

COMMAND = (sys.executable, "-P", "-m", "node.cli", "drill", "job")
REPLY_SECONDS = 45.0
MAX_RUN_SECONDS = 3600
POLL_SECONDS = 0.25
INTERRUPT_ATTEMPTS = 5

# The node's other variables can hold credentials.
_INHERITED = (
    "LANG",
    "LD_LIBRARY_PATH",
    "MERIDIAN_ALLOW_PLAINTEXT",
    "PYTHONDONTWRITEBYTECODE",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
)
_watchers: set[asyncio.Task[None]] = set()  # They outlive their requests, and the event loop does not keep them.


class ProbeDns(ResourceSpec, frozen=True):
    """The global name through which the probes find a region. The members must serve it with their own certificates."""

    url: Annotated[
        str,
        Meta(
            pattern=f"^https://[A-Za-z0-9.-]{{1,253}}(:[0-9]{{1,5}})?{END}", examples=["https://registry.example.com"]
        ),
        Meta(description="The URL with the global name.", title="URL"),
    ]
    subnets: Annotated[
        dict[str, str],
        Meta(min_length=1, max_length=MAX_REGIONS),
        Meta(description="For each region, a subnet that DNS sends to it, such as `eu: 10.1.0.0/16`."),
    ]
    nameserver: Annotated[
        str,
        Meta(max_length=260, description="The HOST or HOST:PORT of an authoritative server. By default, the member's."),
    ] = ""

    def __post_init__(self) -> None:
        try:
            for address in (self.url, f"//{self.nameserver}"):
                urlsplit(address).port  # noqa: B018
            for subnet in self.subnets.values():
                ip_network(subnet)
        except ValueError as error:
            raise ValueError(f"dns has an invalid port or subnet: {error}") from None


class DrillJob(Schema, frozen=True, kw_only=True):
    """The input of the child. The fields that are not described are those of `StartDrillRequest`.

    Attributes:
        server: The URL of this member's registry listener.
        token: The user's bearer token, or "" without authentication.
        certificates: The PEM certificates of all members' registry listeners.
        ca_file: The setting `outbound.ca_file`, for redirects to an object store.
        schedule: The name of the schedule that starts the run, or "".
        dns: The name that the probes follow, or None if they use their own health checks.
    """

    id: str
    scenario: str
    region: str
    fault_seconds: int | None = None
    dry_run: bool = False
    plan_hash: str = ""
    server: str = ""
    token: str = ""
    certificates: str = ""
    ca_file: str = ""
    schedule: str = ""
    dns: ProbeDns | None = None


class PlannedDrill(Schema, frozen=True, kw_only=True):
    """The steps and objectives of a drill.

    Attributes:
        id: The id of the run, or "" after a dry run.
        steps: A phrase for each fault.
        repository: The repository of the canary images.
        check_seconds: About the longest time for which a fault is extended while the pushes are checked.
        objectives: The limit of each objective, with its unit.
        plan_hash: A hash of the steps.
    """

    id: str
    steps: tuple[str, ...]
    repository: str
    check_seconds: float
    objectives: dict[str, str]
    warnings: tuple[str, ...]
    plan_hash: str


class DrillJobReply(Schema, frozen=True):
    """The output of the child: the plan, or else the reason why the drill cannot run."""

    plan: PlannedDrill | None = None
    refusal: str = ""


async def launch(services: Services, job: DrillJob) -> PlannedDrill:
    """Start the child, and return once it has planned the drill and, unless this is a dry run, begun its run.

    Raises:
        Conflict: the child has refused the drill, or has failed.
    """
    process = _spawn()
    # The request's context would let the watcher read the state as of the request.
    watcher = asyncio.create_task(_watch(services, process, job.id), context=contextvars.Context())
    _watchers.add(watcher)
    watcher.add_done_callback(_watchers.discard)

    reply = DrillJobReply(
        refusal=f"the runner on {services.config.node.name} has exited, or made no plan within {REPLY_SECONDS:g} s. "
        "Check the node's load and memory, or use `meridian drill run`."
    )
    try:
        with suppress(TimeoutError, OSError, ValueError, msgspec.DecodeError):
            async with asyncio.timeout(REPLY_SECONDS):
                reply = await asyncio.to_thread(_exchange, process, job)
    finally:
        if reply.plan is None:
            process.kill()

    if reply.plan is None:
        raise Conflict(reply.refusal)
    return reply.plan


def _spawn() -> subprocess.Popen[bytes]:
    """Start the child. Unlike the event loop's own function, Popen does not copy this process, which has threads."""
    variables = {name: value for name, value in environment().items() if name in _INHERITED}
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))
    return subprocess.Popen(
        COMMAND,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=variables,
        start_new_session=True,
    )


def _exchange(process: subprocess.Popen[bytes], job: DrillJob) -> DrillJobReply:
    assert process.stdin
    assert process.stdout
    with process.stdout:
        process.stdin.write(msgspec.json.encode(job) + b"\n")
        process.stdin.flush()
        return msgspec.json.decode(process.stdout.readline(), type=DrillJobReply)


async def _watch(services: Services, process: subprocess.Popen[bytes], run_id: str) -> None:
    """Wait for the child, and interrupt its run if it fails. If that is impossible, the leader does it later."""
    assert process.stdin
    deadline = clock.monotonic() + MAX_RUN_SECONDS
    with suppress(BrokenPipeError), process.stdin:
        while process.poll() is None:
            if services.stopping.is_set():
                return
            if clock.monotonic() > deadline or _is_interrupted(services, run_id):
                process.kill()
            await asyncio.sleep(POLL_SECONDS)

    if process.returncode == 0:
        return
    cause = "was killed" if process.returncode < 0 else "could not record its result. Its login may have ended"
    current_actor.set(Actor(ACTOR))
    with suppress(ManagementError):  # The child has not begun a run.
        await _interrupt(services, run_id, f"the runner on {services.config.node.name} {cause}")


def _is_interrupted(services: Services, run_id: str) -> bool:
    """Return whether the run was interrupted. A child that hangs must then not resume during the next drill."""
    with suppress(ManagementError):
        return services.state.read_blocking(partial(find_run, run_id)).state == "interrupted"
    return False


async def _interrupt(services: Services, run_id: str, reason: str) -> None:
    for _ in range(INTERRUPT_ATTEMPTS):
        run = services.state.read_blocking(partial(find_run, run_id))
        if run.state != "running":
            return
        with suppress(StateUnconfirmed, LogError):  # An isolated member needs a moment to find the leader again.
            await interrupt(services, run, reason)
        await asyncio.sleep(1)
