"""The operations that offer and start the built-in live drills. The runner makes all checks of the cluster's safety."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import Meta
from msgspec.structs import replace

from consensus.system.locks import flock
from node.access import Action
from node.auth.principal import Principal
from node.client.logins import is_loopback_url, may_send_secrets
from node.cluster.calls import peer_call
from node.errors import Conflict, InvalidRequest, Problem
from node.features.operations.drills.process import MAX_RUN_SECONDS, DrillJob, PlannedDrill, launch
from node.features.operations.drills.runs import new_run_id, why_no_new_run
from node.features.operations.regions.api import list_regions
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from node.supervisor.handles import runtime_directory

LOCK_FILE = "drill.lock"
# The drills in `chaos/drills/builtin` that may run on a live cluster. A test compares the two.
SCENARIOS = {
    "region-loss": "A region goes offline",
    "leader-loss": "The leader's region goes offline",
    "data-center-loss": "One of two data centers goes offline",
    "partition": "A region loses its links to the others",
    "silent-region": "A region stops responding",
    "slow-link": "A region's links become slow",
    "store-outage": "A region's blob store fails",
    "disk-full": "A region's disk is full",
    "hung-process": "A metadata server hangs",
    "planned-failover": "A region is drained",
    "rolling-restart": "Each region in turn is drained and goes offline",
}
DRAINING_SCENARIOS = ("planned-failover", "rolling-restart")


class DrillOptions(Schema, frozen=True):
    """The scenarios with their descriptions, the regions, and the reason why the caller can start no drill, or ""."""

    scenarios: dict[str, str]
    regions: tuple[str, ...]
    refusal: str


class StartDrillRequest(ApiRequest, frozen=True):
    """A request to run a built-in drill.

    Attributes:
        region: The region of the fault. By default, the scenario chooses it.
        fault_seconds: The duration of the fault, if not that of the scenario.
        dry_run: Whether to only check the cluster and return the plan.
        plan_hash: The value from a dry run. The request is then refused if the plan has changed.
    """

    scenario: Annotated[str, Meta(max_length=63)]
    region: Annotated[str, Meta(max_length=63)] = ""
    fault_seconds: Annotated[int, Meta(ge=1, le=120)] | None = None
    dry_run: bool = False
    plan_hash: Annotated[str, Meta(max_length=64)] = ""


class ListenerCertificate(Schema, frozen=True):
    """The PEM certificate of a member's registry listener, without its chain, or "" if it has none."""

    member: str
    region: str
    certificate: str


@operation("GET", "/drill-options", Action.INSPECT)
async def get_drill_options(services: Services, _: ApiRequest) -> DrillOptions:
    """List the scenarios and regions with which a drill can be started. Only a dry run checks the cluster's health."""
    return DrillOptions(SCENARIOS, _regions(services), await _refusal(services))


@operation("POST", "/drill-runs", Action.DRILL, Conflict)
async def start_drill(services: Services, request: StartDrillRequest) -> PlannedDrill:
    """Run a built-in drill from this member, with the caller's permissions. The drill continues after the response.

    The caller also needs `inspect`, `manage` for a drain, and the permissions to list, pull, push and delete in
    `meridian-drill/canary`. The request is refused unless the cluster is healthy and no other drill is running.
    """
    services.caller.authorize(Action.INSPECT)
    if request.scenario not in SCENARIOS:
        raise InvalidRequest(Problem(f"expected one of {', '.join(SCENARIOS)}", "scenario"))
    if reason := await _refusal(services):
        raise Conflict(reason)
    if request.region not in ("", *_regions(services)):
        raise InvalidRequest(Problem(f"expected one of {', '.join(_regions(services))}", "region"))

    job = DrillJob(
        id=new_run_id(),
        scenario=request.scenario,
        region=request.region,
        fault_seconds=request.fault_seconds,
        dry_run=request.dry_run,
        plan_hash=request.plan_hash,
    )
    principal = services.caller if isinstance(services.caller, Principal) else None
    with planning_lock(services):
        return await launch(services, await complete_job(services, job, principal))


@peer_call("listener-certificate")
async def listener_certificate(services: Services, request: NoArguments) -> ListenerCertificate:
    """Return the certificate that the member presents to clients."""
    config = services.config
    certificate = ""
    if config.listen.tls_certificate:
        with suppress(OSError, ValueError):  # The runner then reports that it cannot verify this member.
            chain = await asyncio.to_thread(Path(config.listen.tls_certificate).read_bytes)
            certificate = x509.load_pem_x509_certificates(chain)[0].public_bytes(Encoding.PEM).decode()
    return ListenerCertificate(config.node.name, config.node.region, certificate)


def why_unusable(url: str, *, has_authentication: bool) -> str:
    """Return the reason why a runner must not or cannot use the management API at a member's URL, or ""."""
    if not has_authentication and not is_loopback_url(url):
        return (
            f"the runner cannot use {url}, because the management API serves only local clients without "
            'authentication. Set auth.mode to "rbac".'
        )
    if not may_send_secrets(url):
        return (
            f"the runner would send your token to {url} without TLS. Set listen.tls_certificate, or set "
            "MERIDIAN_ALLOW_PLAINTEXT=1 for the nodes if their network is trusted, or use `meridian drill run`."
        )
    return ""


def _regions(services: Services) -> tuple[str, ...]:
    membership = services.members.membership
    members = membership.members if membership else ()
    return tuple(sorted({member.region for member in members if member.region}))


async def _refusal(services: Services) -> str:
    caller = services.caller
    if not caller.allows(Action.DRILL):
        return f"{caller.name} lacks the permission drill. Ask an administrator for a role that has it."
    if len(_regions(services)) < 2:
        return "this registry has only one region, so no other could take over. Add regions first."
    if services.logins and not isinstance(caller, Principal):
        return "a drill runs with the permissions of an account, and the node's socket has none. Log in first."
    return await services.read(why_no_new_run)


@contextmanager
def planning_lock(services: Services) -> Iterator[None]:
    """Allow one child that has no run yet for all gateways of the node, which bounds their memory. Raises Conflict."""
    with (runtime_directory(services.config) / LOCK_FILE).open("w") as file:
        try:
            flock(file.fileno(), wait=False)
        except BlockingIOError:
            raise Conflict("another drill is being planned. Retry in a few seconds.") from None
        yield


async def complete_job(services: Services, job: DrillJob, principal: Principal | None) -> DrillJob:
    """Add what the runner needs to reach the members as `principal`. Raises Conflict if it must not use them."""
    regions, own_certificate, other_certificates = await asyncio.gather(
        list_regions.handler(services, ApiRequest()),
        listener_certificate.handler(services, NoArguments()),
        services.cluster.call_others(listener_certificate, NoArguments()),
    )
    replies = [reply for reply in (own_certificate, *other_certificates) if isinstance(reply, ListenerCertificate)]

    urls = {}
    for region in regions.regions:
        urls.update({member.member: member.url for member in region.members})
    for url in urls.values():
        if reason := why_unusable(url, has_authentication=services.logins is not None):
            raise Conflict(reason)

    token = ""
    if services.logins and principal:
        token = await services.logins.issue_for_job(principal, MAX_RUN_SECONDS)
    return replace(
        job,
        server=urls[services.config.node.name],
        token=token,
        certificates="".join({reply.certificate for reply in replies}),
        ca_file=services.config.outbound.ca_file,
    )
