"""The runner as the child of a gateway. `node.features.operations.drills.process` describes their exchange."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import signal
import ssl
import sys

import msgspec
from msgspec.structs import asdict, replace

from chaos.drills.plan import DrillPlan, make_plan, require_healthy
from chaos.drills.publisher import RunPublisher, published_run
from chaos.drills.report import LABELS, format_value
from chaos.drills.routing import ClientSite, Route, open_clients
from chaos.drills.runner import FAILURES
from chaos.drills.session import run_published
from chaos.drills.spec import CANARY_REPOSITORY, ClusterNotReady, built_in_files, load_drill, with_overrides
from chaos.drills.targets import LiveOptions, Target
from node import network
from node.client.api import ApiClient, Password
from node.config.outbound import OutboundConfig
from node.features.operations.drills.process import DrillJob, DrillJobReply, PlannedDrill
from node.features.operations.members.status import get_cluster_status
from node.features.operations.regions.api import list_regions
from node.schemas.api import ApiRequest

EXIT_SECONDS = 20  # The time that is left for the cleanup once the gateway has gone.


class _MemberTarget(Target):
    """A live cluster whose client reaches the runner's own member, which DNS does not replace during a fault."""

    def _prefers_regional(self) -> bool:
        return bool(self.avoid)


def main() -> None:
    """Run the job on standard input. The exit code is 0 unless a run may be left without a result."""
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=DrillJob)
    network.configure(OutboundConfig(ca_file=job.ca_file))
    password = Password("", job.token) if job.token else None
    client = ApiClient(job.server, password=password, tls=members_context(job.certificates))
    options = LiveOptions(job.dns.url, job.dns.nameserver, job.dns.subnets) if job.dns else None
    with contextlib.closing(_MemberTarget(client, options)) as target:
        is_complete = asyncio.run(_run(job, target))
    sys.exit(0 if is_complete else 1)


def members_context(certificates: str) -> ssl.SSLContext:
    """Return a TLS context that trusts only these PEM certificates, under any host name.

    A member's certificate usually has the registry's public name, and not the address at which other members reach it.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if certificates:
        context.load_verify_locations(cadata=certificates)
    return context


async def _run(job: DrillJob, target: Target) -> bool:
    async with contextlib.AsyncExitStack() as stack:
        try:
            plan, description = await _plan(job, target)
            publisher = None if job.dry_run else await stack.enter_async_context(published_run(plan, target, job.id))
        except FAILURES as error:
            _reply(DrillJobReply(refusal=str(error)))
            return False

        _reply(DrillJobReply(description))
        if publisher is None:
            return True
        asyncio.get_running_loop().add_reader(sys.stdin, _on_gateway_exit, publisher)
        await run_published(publisher, CANARY_REPOSITORY, directory=None)
        return publisher.is_finished


def _reply(reply: DrillJobReply) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(reply) + b"\n")
    sys.stdout.buffer.flush()


def _on_gateway_exit(publisher: RunPublisher) -> None:
    asyncio.get_running_loop().remove_reader(sys.stdin)
    signal.alarm(EXIT_SECONDS)
    publisher.interrupt("the gateway that started the runner has stopped")


async def _plan(job: DrillJob, target: Target) -> tuple[DrillPlan, PlannedDrill]:
    drill = with_overrides(load_drill(built_in_files()[job.scenario]), job.region, {})
    warnings = []
    if job.fault_seconds:
        usual_seconds = max(fault.seconds for fault in drill.faults)
        drill = replace(drill, faults=tuple(replace(fault, seconds=job.fault_seconds) for fault in drill.faults))
        if job.fault_seconds < usual_seconds:
            warnings.append(f"a fault of less than the usual {usual_seconds:g} s can end before the cluster reacts")

    await _require_reachable_regions(target)
    plan = await make_plan(drill, target, CANARY_REPOSITORY, is_scheduled=bool(job.schedule))
    steps = plan.describe_steps()
    plan_hash = hashlib.sha256(msgspec.json.encode([job.scenario, *steps])).hexdigest()
    if job.plan_hash not in ("", plan_hash):
        raise ClusterNotReady("the plan has changed since it was shown, as it does with a new leader. Review it again.")

    limits = {name: limit for name, limit in asdict(drill.objectives).items() if limit is not None}
    return plan, PlannedDrill(
        id="" if job.dry_run else job.id,
        steps=tuple(steps),
        repository=CANARY_REPOSITORY,
        check_seconds=plan.check_seconds,
        objectives={LABELS[name]: format_value(name, limit) for name, limit in limits.items()},
        warnings=(*plan.warnings, *warnings),
        plan_hash=plan_hash,
    )


async def _require_reachable_regions(target: Target) -> None:
    """Raise ClusterNotReady unless each region responds. Otherwise the runner might be unable to revert its fault."""
    status, regions = await asyncio.gather(
        target.call(get_cluster_status, ApiRequest()), target.call(list_regions, ApiRequest())
    )
    try:
        require_healthy(status, regions)
    except ClusterNotReady as error:
        raise ClusterNotReady(f"{error}. Retry when `meridian status` shows no problem.") from error

    sites = []
    for region in regions.regions:
        routes = tuple(Route(member.url, region.region) for member in region.members)
        sites.append(ClientSite(region.region, routes=routes))
    try:
        async with open_clients(sites, target.client.tls):
            pass
    except ClusterNotReady as error:
        raise ClusterNotReady(
            f"{error}. Allow the members to connect to each other's listen.address, or use `meridian drill run`."
        ) from error
