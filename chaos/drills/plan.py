"""Checks that a cluster can bear a drill, and selects the regions of its faults."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from chaos.drills.probes import INTERVAL_SECONDS, verification_seconds
from chaos.drills.routing import ClientSite, open_clients
from chaos.drills.spec import ClusterNotReady, Drill, Fault, InvalidDrill
from chaos.drills.targets import Target, TargetKind
from consensus.model.members import LIMITED_ROLES
from node.features.identity.access.sessions import PermissionQuery, check_permission
from node.features.operations.drills.api import DrillRunQuery, list_drill_runs
from node.features.operations.drills.runs import why_busy
from node.features.operations.faults.api import list_faults
from node.features.operations.members.status import ClusterStatus, get_cluster_status
from node.features.operations.regions.api import RegionList, list_regions
from node.features.placement.copies.api import BlobSafety, get_blob_safety
from node.schemas.api import ApiRequest

_DESCRIPTIONS = {
    "kill": "kill {}",
    "isolate": "isolate {} from the other regions",
    "refuse-clients": "make {} refuse clients",
    "delay": "slow down the links of {}",
    "distance": "move {} far away from the other regions",
    "cut-one-way": "drop the packets from the leader to {}",
    "drain": "drain {}",
    "restart": "drain and restart {}",
    "wipe": "kill {} and delete its data",
    "restore": "restore a backup from {} on a temporary node",
    "store-outage": "make the blob store of {} fail",
    "disk-full": "fill the disk of {}",
    "hang": "freeze the {process} process of {}",
    "clock-jump": "move the clock of {} by {offset_seconds:+d} s",
    "silence": "drop the packets of {}",
    "hook": "run the hook for {}",
}
_SIMULATED_DESCRIPTIONS = {"disk-full": "make {} treat its disk as full", "silence": "make {} stop responding"}
_LIVE_DESCRIPTIONS = {"kill": "take {} offline", "restart": "drain {} and take it offline"}
_LEADER_DRILLS = ("leader-loss", "distant-leader")  # The other drills suit any region.


@dataclass(frozen=True, slots=True)
class Step:
    """A fault with its regions. `title` is a phrase such as "kill eu"."""

    fault: Fault
    regions: tuple[str, ...]
    title: str


@dataclass(frozen=True, slots=True)
class DrillPlan:
    """Everything that a run will do, and the status of the cluster before it."""

    drill: Drill
    steps: tuple[Step, ...]
    sites: tuple[ClientSite, ...]
    cluster: ClusterStatus
    warnings: tuple[str, ...]

    def describe_steps(self) -> list[str]:
        """Return a phrase for each step, with its duration and the commands of a hook."""
        leader_region = _leader_region(self.cluster)
        phrases = []
        for step in self.steps:
            hook = f": `{step.fault.start}`, then `{step.fault.stop}`" if step.fault.start else ""
            leader = f" ({leader_region} has the leader)" if leader_region in step.regions else ""
            phrases.append(f"{step.title}{leader}, for {step.fault.seconds:g} s{hook}")
        return phrases

    @property
    def check_seconds(self) -> float:
        """About the longest time for which a fault stays in effect after its duration, while the pushes are checked."""
        seconds = self.drill.steady_state.seconds + sum(step.fault.seconds for step in self.steps)
        pushes = seconds * len(self.sites) / INTERVAL_SECONDS["push"]
        return verification_seconds(pushes, self.drill.layer_bytes)

    @property
    def routing(self) -> str:
        """A phrase that describes how the probe clients find a region."""
        site = self.sites[0]
        if not site.global_url:
            return "their own health checks, not DNS"
        name = f"the DNS name {urlsplit(site.global_url).hostname}"
        return f"{name} at {site.nameserver}" if site.nameserver else name


async def make_plan(drill: Drill, target: Target, repository: str, *, is_scheduled: bool = False) -> DrillPlan:
    """Inspect the cluster and plan the drill. This changes nothing. The permissions of a schedule need no check.

    Raises:
        InvalidDrill: the drill is destructive and the cluster is live, it does not apply to the log engine, it names
            an unknown region, the caller lacks a permission, or the lab lacks a tool.
        ClusterNotReady: the cluster is not healthy, or would not survive a fault.
    """
    _require_applicable(drill, target)
    status = await target.call(get_cluster_status, ApiRequest())
    regions = await target.call(list_regions, ApiRequest())
    if target.kind == "live" and not is_scheduled and any(member.auth_mode != "none" for member in status.members):
        await _require_permissions(drill, target, repository)

    await _require_no_fault(target)
    runs = await target.call(list_drill_runs, DrillRunQuery())
    if reason := why_busy(runs.items):
        raise ClusterNotReady(reason)
    require_healthy(status, regions)

    blobs = await target.call(get_blob_safety, ApiRequest())
    sites = tuple(target.locate_clients(regions))
    async with open_clients(sites, target.client.tls) as clients:
        probed = {client.route.region for client in clients}

    steps = []
    for fault in drill.faults:
        groups = select_regions(fault.region, status, probed)
        steps += [Step(fault, group, _title(fault, group, target.kind)) for group in groups]

    warnings = leader_warnings(drill, steps, status)
    for step in steps:
        warnings += check_step(step, status, blobs)
        if step.fault.is_partial_failure:
            await target.check_partial_failure(step.regions[0], step.fault)
    _require_probed(steps, probed)
    return DrillPlan(drill, tuple(steps), sites, status, tuple(dict.fromkeys(warnings)))


def leader_warnings(drill: Drill, steps: Sequence[Step], status: ClusterStatus) -> list[str]:
    """Return a warning if a drill is about the leader, but none of its faults goes to the leader's region."""
    leader_region = _leader_region(status)
    regions = [region for step in steps for region in step.regions]
    if drill.name not in _LEADER_DRILLS or leader_region in regions:
        return []
    return [
        f"the leader is in {leader_region} and not in {regions[0]}, so {drill.name} will not test a fault of the "
        f"leader; choose {leader_region}, or no region"
    ]


def _leader_region(status: ClusterStatus) -> str:
    return next((member.region for member in status.members if member.role == "leader"), "")


def _require_applicable(drill: Drill, target: Target) -> None:
    if target.kind == "live" and drill.is_destructive:
        raise InvalidDrill(
            f"the drill {drill.name} is destructive, so it cannot run on a live cluster. Run it on the local cluster "
            "or in the lab."
        )

    if target.kind != "lab" and drill.needs_lab:
        raise InvalidDrill(
            f"the drill {drill.name} runs only in the lab. Elsewhere, it would have to change the clock or the network "
            "of a whole machine, and could not change it back if the runner were killed."
        )

    kills_majority = any(fault.region == "majority" and fault.action == "kill" for fault in drill.faults)
    if target.has_external_etcd and kills_majority:
        raise InvalidDrill(
            f"the drill {drill.name} does not apply to this cluster: its log is in etcd, which keeps its quorum when "
            "nodes are killed. Run it in a lab that was started with `meridian lab up --engine etcd`."
        )


def failed_checks(status: ClusterStatus) -> list[str]:
    """Return a phrase for each health check of a member that is degraded or has failed."""
    problems = []
    for row in status.members:
        problems += [
            f"{row.member} fails its {check.name} check ({check.cause})" for check in row.checks if check.is_fault
        ]
    return problems


async def _require_no_fault(target: Target) -> None:
    active = await target.call(list_faults, ApiRequest())
    if active.faults:
        fault = active.faults[0]
        raise ClusterNotReady(
            f"region {fault.region} has a fault from {fault.actor}, which ends in {fault.remaining_seconds:.0f} s"
        )


def _require_probed(steps: Sequence[Step], probed: set[str]) -> None:
    for step in steps:
        if step.fault.action != "restore" and probed.isdisjoint(step.regions):
            raise InvalidDrill(
                f"cannot {step.title}: the probes reach only {' and '.join(sorted(probed))}, so they would not notice. "
                "Give that region a probe client with --subnet or --no-dns, or choose another with --region."
            )


def _title(fault: Fault, regions: Sequence[str], kind: TargetKind) -> str:
    descriptions = dict(_DESCRIPTIONS)
    if kind != "lab":
        descriptions |= _SIMULATED_DESCRIPTIONS
    if kind == "live":
        descriptions |= _LIVE_DESCRIPTIONS
    names = " and ".join(regions)
    return descriptions[fault.action].format(names, process=fault.process, offset_seconds=fault.offset_seconds)


async def _require_permissions(drill: Drill, target: Target, repository: str) -> None:
    actions = {fault.action for fault in drill.faults}
    needed = [PermissionQuery(action=action, repositories=repository) for action in ("list", "pull", "push", "delete")]
    needed.append(PermissionQuery(action="drill"))
    if actions & {"drain", "restart"}:
        needed.append(PermissionQuery(action="manage"))

    for query in needed:
        answer = await target.call(check_permission, query)
        if not answer.allowed:
            raise InvalidDrill(
                f"{answer.principal} lacks the permission {query.action} on {query.repositories}, which this drill "
                "needs. Ask an administrator for it."
            )


def require_healthy(status: ClusterStatus, regions: RegionList) -> None:
    """Raise ClusterNotReady unless every member is up, passes its checks and is in DNS, as far as its role needs."""
    expected = [row for row in status.members if not row.is_switched_off]
    problems = [f"{row.member} {row.observation}" for row in expected if not row.up]
    problems += [f"{row.member} is {row.role}" for row in status.members if row.role in ("joining", "leaving")]
    problems += [f"region {region.region} is drained" for region in regions.regions if region.drained]
    problems = problems or failed_checks(status)
    if not problems:
        for region in regions.regions:
            problems += [f"{row.member} fails /healthz ({row.reason})" for row in region.members if not row.healthy]

    if problems or not status.has_quorum:
        raise ClusterNotReady(f"a drill needs a healthy cluster, but {'; '.join(problems) or status.quorum_problem}")


def select_regions(selector: str, status: ClusterStatus, probed: Collection[str] = ()) -> list[tuple[str, ...]]:
    """Return the groups of regions that get a fault in turn, preferring `probed` ones. Raises InvalidDrill."""
    members = sorted(status.members, key=lambda member: (member.role != "leader", not member.voter, member.region))
    leader, *others = dict.fromkeys(member.region for member in members)
    if selector == "majority":
        voter_regions = [member.region for member in members if member.voter]
        regions = [leader]
        while _has_quorum_without(regions, voter_regions):
            regions.append(others.pop(0))
        return [tuple(regions)]

    choices = {name: [name] for name in (leader, *others)}
    full_regions = {member.region for member in members if member.role not in LIMITED_ROLES}
    followers = [name for name in others if name in full_regions]
    follower = min(followers, key=lambda name: name not in probed, default=leader)
    choices |= {"leader": [leader], "follower": [follower], "each": [*followers, leader]}
    if selector not in choices:
        raise InvalidDrill(f"unknown region {selector!r}: expected one of {', '.join(choices)} or majority")
    return [(name,) for name in choices[selector]]


def _has_quorum_without(lost_regions: Collection[str], voter_regions: Sequence[str]) -> bool:
    remaining = sum(region not in lost_regions for region in voter_regions)
    return 2 * remaining > len(voter_regions)


def check_step(step: Step, status: ClusterStatus, blobs: BlobSafety) -> list[str]:
    """Return the warnings about a step. Raises ClusterNotReady if the cluster would not survive it."""
    action = step.fault.action
    name = " and ".join(step.regions)
    if action == "restore":
        return []

    other_regions = status.survives_region_loss.keys() - step.regions
    if not other_regions:
        raise ClusterNotReady(f"cannot {step.title}: no other region could take over its clients")

    takes_voters = action not in ("refuse-clients", "store-outage")
    if takes_voters and step.fault.region != "majority" and not status.survives_region_loss[name]:
        raise ClusterNotReady(f"cannot {step.title}: the other regions would have no quorum")

    at_risk = sum(member.single_copy_blobs for member in blobs.members if member.region in step.regions)
    if at_risk and action == "wipe":
        raise ClusterNotReady(f"cannot {step.title}: it has the only copy of {at_risk} blobs (`meridian status`)")

    warnings = []
    if action == "hook":
        warnings.append("a hook's fault does not expire: if this command is killed, revert it yourself")
    if at_risk and action in ("kill", "isolate", "hook", "store-outage", "silence"):
        warnings.append(f"blobs that only {name} can supply, and that cannot be pulled during the fault: {at_risk}")
    return warnings
