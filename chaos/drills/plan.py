"""Checks that a cluster can bear a drill, and selects the regions of its faults."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from chaos.drills.routing import ClientSite, open_clients
from chaos.drills.spec import ClusterNotReady, Drill, Fault, InvalidDrill
from chaos.drills.targets import Target, TargetKind
from node.features.identity.access.sessions import PermissionQuery, check_permission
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
    "drain": "drain {}",
    "restart": "drain and restart {}",
    "wipe": "kill {} and delete its data",
    "restore": "restore a backup from {} on a temporary node",
    "hook": "run the hook for {}",
}
_LIVE_DESCRIPTIONS = {"kill": "take {} offline", "restart": "drain {} and take it offline"}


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

    @property
    def routing(self) -> str:
        """A phrase that describes how the probe clients find a region."""
        site = self.sites[0]
        through_dns = f"the DNS name {urlsplit(site.global_url).hostname}{site.nameserver and ' at '}{site.nameserver}"
        return through_dns if site.global_url else "their own health checks, not DNS"


async def make_plan(drill: Drill, target: Target, repository: str) -> DrillPlan:
    """Inspect the cluster and plan the drill. This changes nothing.

    Raises:
        InvalidDrill: the drill is destructive and the cluster is live, it does not apply to the log engine, it names
            an unknown region, or the caller lacks a permission.
        ClusterNotReady: the cluster is not healthy, or would not survive a fault.
    """
    if target.kind == "live" and any(fault.is_destructive for fault in drill.faults):
        raise InvalidDrill(
            f"the drill {drill.name} is destructive, so it cannot run on a live cluster. Run it on the local cluster "
            "or in the lab."
        )
    if target.has_external_etcd and any(each.region == "majority" and each.action == "kill" for each in drill.faults):
        raise InvalidDrill(
            f"the drill {drill.name} does not apply to this cluster: its log is in etcd, which keeps its quorum when "
            "nodes are killed. Run it in a lab that was started with `meridian lab up --engine etcd`."
        )
    status = await target.call(get_cluster_status, ApiRequest())
    regions = await target.call(list_regions, ApiRequest())
    if target.kind == "live" and any(each.auth_mode != "none" for each in status.members):
        await _require_permissions(drill, target, repository)
    if faults := (await target.call(list_faults, ApiRequest())).faults:
        first = faults[0]
        raise ClusterNotReady(
            f"region {first.region} has a fault from {first.actor}, which ends in {first.remaining_seconds:.0f} s"
        )
    _require_healthy(status, regions)
    blobs = await target.call(get_blob_safety, ApiRequest())
    sites = tuple(target.locate_clients(regions))
    async with open_clients(sites, target.client.tls) as clients:
        probed = {each.route.region for each in clients}
    steps = tuple(
        Step(fault, names, _title(fault, names, target.kind))
        for fault in drill.faults
        for names in select_regions(fault.region, status, probed)
    )
    warnings = [warning for step in steps for warning in check_step(step, status, blobs)]
    for step in steps:
        if step.fault.action != "restore" and not probed & {*step.regions}:
            raise InvalidDrill(
                f"cannot {step.title}: the probes reach only {' and '.join(sorted(probed))}, so they would not notice. "
                "Give that region a probe client with --subnet or --no-dns, or choose another with --region."
            )
    return DrillPlan(drill, steps, sites, status, tuple(dict.fromkeys(warnings)))


def _title(fault: Fault, regions: Sequence[str], kind: TargetKind) -> str:
    descriptions = _DESCRIPTIONS | (_LIVE_DESCRIPTIONS if kind == "live" else {})
    return descriptions[fault.action].format(" and ".join(regions))


async def _require_permissions(drill: Drill, target: Target, repository: str) -> None:
    actions = {fault.action for fault in drill.faults}
    needed = [PermissionQuery(action=each, repositories=repository) for each in ("list", "pull", "push", "delete")]
    needed += [PermissionQuery(action="drill")] if actions - {"hook", "drain"} else []
    needed += [PermissionQuery(action="manage")] if actions & {"drain", "restart"} else []
    for query in needed:
        if not (answer := await target.call(check_permission, query)).allowed:
            raise InvalidDrill(f"{answer.principal} lacks the permission {query.action} on {query.repositories}")


def _require_healthy(status: ClusterStatus, regions: RegionList) -> None:
    problems = [f"{each.member} is down ({each.reason})" for each in status.members if not each.up]
    problems += [f"{each.member} is {each.role}" for each in status.members if each.role in ("joining", "leaving")]
    problems += [f"region {each.region} is drained" for each in regions.regions if each.drained]
    members = (member for region in regions.regions for member in region.members)
    problems = problems or [f"{each.member} fails /healthz ({each.reason})" for each in members if not each.healthy]
    if problems or not status.has_quorum:
        raise ClusterNotReady(f"a drill needs a healthy cluster, but {'; '.join(problems) or 'it has no quorum'}")


def select_regions(selector: str, status: ClusterStatus, probed: Collection[str] = ()) -> list[tuple[str, ...]]:
    """Return the groups of regions that get a fault in turn, preferring `probed` ones. Raises InvalidDrill."""
    rows = sorted(status.members, key=lambda each: (each.role != "leader", not each.voter, each.region))
    leader, *others = dict.fromkeys(each.region for each in rows)
    if selector == "majority":
        voters = [each.region for each in rows if each.voter]
        regions = [leader]
        while 2 * sum(each not in regions for each in voters) > len(voters):
            regions.append(others.pop(0))
        return [tuple(regions)]
    choices = {name: [name] for name in (leader, *others)}
    follower = min(others, key=lambda name: name not in probed, default=leader)
    choices |= {"leader": [leader], "follower": [follower], "each": [*others, leader]}
    if selector not in choices:
        raise InvalidDrill(f"unknown region {selector!r}: expected one of {', '.join(choices)} or majority")
    return [(name,) for name in choices[selector]]


def check_step(step: Step, status: ClusterStatus, blobs: BlobSafety) -> list[str]:
    """Return the warnings about a step. Raises ClusterNotReady if the cluster would not survive it."""
    action = step.fault.action
    name = " and ".join(step.regions)
    if action == "restore":
        return []
    if not status.survives_region_loss.keys() - {*step.regions}:
        raise ClusterNotReady(f"cannot {step.title}: no other region could take over its clients")
    takes_voters = action in ("kill", "isolate", "restart", "wipe", "hook", "drain", "delay")
    if takes_voters and step.fault.region != "majority" and not status.survives_region_loss[name]:
        raise ClusterNotReady(f"cannot {step.title}: the other regions would have no quorum")
    at_risk = sum(each.single_copy_blobs for each in blobs.members if each.region in step.regions)
    if at_risk and action == "wipe":
        raise ClusterNotReady(
            f"cannot {step.title}: it has the only copy of {at_risk} blobs (`meridian cluster blobs`)"
        )
    warnings = ["a hook's fault does not expire: if this command is killed, revert it yourself"] * (action == "hook")
    if at_risk and action in ("kill", "isolate", "hook"):
        warnings.append(f"blobs that only {name} can supply, and that cannot be pulled during the fault: {at_risk}")
    return warnings
