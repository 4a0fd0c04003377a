"""The status of every member, and the failures that the cluster can still tolerate.

Nothing here needs a quorum. The members are taken from this node's own state, and all are queried at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, NamedTuple

from msgspec.structs import replace

from consensus.errors import LogUnavailable, StateRejected
from consensus.model.members import EngineName, Member
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from consensus.system.tasks import task_group
from node.access import ALL_REPOSITORIES, Action
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.cluster.outbound_pause import pausing_backup
from node.features.operations.members import upgrade
from node.features.operations.members.links import (
    MAX_PROBE_SECONDS,
    NOT_LISTENING,
    PROBE_SECONDS,
    SILENT,
    PortProbe,
    known_members,
    probe_members,
)
from node.features.operations.members.members import voter_warnings
from node.health.checks import Check
from node.health.effects import faults
from node.management.operation import operation
from node.management.services import Services
from node.metadata.drains import active_drains
from node.pki.credentials import certificate_expiry
from node.pki.tls import TlsConfigError
from node.runtime.alarm import read_alarm
from node.runtime.faults import FaultFile
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from node.schemas.replication import MemberLeases
from node.schemas.status import CheckResult
from node.supervisor.handles import runtime_directory
from replication.peers.messages import WRONG_RECIPIENT
from replication.timing import RESPONSE_SECONDS

Role = Literal["leader", "voter", "learner", "witness", "edge", "joining", "leaving", "standalone", "unknown"]
Failure = Literal["no_leader", "timeout", "refused", "unreachable"]

_FAILURE_PHRASES: dict[Failure, str] = {
    "no_leader": "has no leader",
    "timeout": "did not answer in time",
    "refused": "refused the connection",
    "unreachable": "is unreachable",
}
_UNCONFIRMED = f"its state was not confirmed within {PROBE_SECONDS:g} s"


class MemberInspection(Schema, frozen=True):
    """A member's report about itself and its connections to the others. See `MemberRow` for most fields.

    `reaches_quorum` is whether a quorum has just confirmed the member's state. `leases` is for a caller whose own
    request for them has failed.
    """

    member: str
    region: str
    applied: int | None = None
    alarm: str = ""
    certificate_expires_ms: int | None = None
    links: tuple[PortProbe, ...] = ()
    auth_mode: str = "none"
    checks: tuple[CheckResult, ...] = ()
    started_ms: int | None = None
    reaches_quorum: bool = False
    leases: MemberLeases | None = None


class RelayRequest(Schema, frozen=True):
    """A request to inspect the member `target` for a caller that cannot reach it."""

    target: str


class RelayedInspection(Schema, frozen=True):
    """The inspection that `member` has received from the target, or null if it has none either."""

    member: str
    region: str
    inspection: MemberInspection | None = None


class MemberRow(Schema, frozen=True):
    """The status of one member. A field is null or empty if the member did not report it.

    Attributes:
        voter: Whether it counts towards quorums.
        up: Whether it was seen to be running and in contact with a leader.
        applied: Its applied log index. `lag` is the distance from the highest one.
        lease: Whether it holds a read lease.
        blobs_reachable: Whether it has a working peer API connection to and from every other member that responded.
        alarm: The reason why it has halted, and the remedy.
        failure: What was observed if it is not up. With "no_leader", it has reported that itself. With "timeout", it
            may be working, but busy. With "refused", nothing listens on its Raft port. "unreachable" is any other
            failed connection.
        reason: The details of the failure.
        auth_mode: Its setting `auth.mode`.
        checks: Its health checks.
        started_ms: The Unix time at which its node started, by its own clock.
    """

    member: str
    region: str
    role: Role
    voter: bool
    up: bool
    release: str = ""
    applied: int | None = None
    lag: int | None = None
    lease: bool | None = None
    blobs_reachable: bool | None = None
    certificate_expires_ms: int | None = None
    alarm: str = ""
    reason: str = ""
    auth_mode: str = ""
    checks: tuple[CheckResult, ...] = ()
    started_ms: int | None = None
    failure: Failure | None = None

    @property
    def observation(self) -> str:
        """A phrase that follows the member's name, with what was observed if it is not up."""
        phrase = _FAILURE_PHRASES[self.failure] if self.failure else "is not ready"
        return f"{phrase}: {self.reason}"

    @property
    def is_switched_off(self) -> bool:
        """Whether it is an edge that does not respond, which is not a fault of the cluster."""
        return self.role == "edge" and not self.up and not self.release


class ClusterStatus(Schema, frozen=True):
    """The cluster, as seen from the member `reported_by`.

    Attributes:
        has_quorum: Whether `reported_by`, or a member that it can query, reaches a quorum.
        tolerated_failures: The number of further voters that can fail without stopping writes.
        survives_region_loss: For each region, whether the other regions have a quorum without it.
        warnings: The risks in the number and the placement of the voters.
        links: The connections that the responding members have just tried, except to edges that are switched off.
        removed: Whether `reported_by` has been removed from the cluster. The other fields are then out of date.
        needs_administrator: Whether `reported_by` has authentication, and no account has the permission manage.
        engine: What orders the log. With etcd, the two fields on failures do not cover the members of etcd.
        engine_problem: The reason why `reported_by` cannot use etcd or the leader.
        time_ms: The Unix time of this status. It is the majority's time if the clock of `reported_by` is wrong.
        paused_by_backup: The backup whose restore keeps the cluster from writing to other systems, or "".
    """

    cluster_id: str
    cluster_version: int
    reported_by: str
    has_quorum: bool
    tolerated_failures: int
    survives_region_loss: dict[str, bool]
    members: tuple[MemberRow, ...]
    warnings: tuple[str, ...] = ()
    links: tuple[PortProbe, ...] = ()
    removed: bool = False
    needs_administrator: bool = False
    drained_regions: tuple[str, ...] = ()
    engine: EngineName = "raft"
    engine_problem: str = ""
    time_ms: int = 0
    paused_by_backup: str = ""

    @property
    def joining_reason(self) -> str:
        """If `reported_by` finds no quorum only as a node that has not joined, what it waits for. Otherwise ""."""
        for row in self.members:
            if row.member == self.reported_by and row.role == "joining" and not self.has_quorum:
                return row.reason
        return ""

    @property
    def voters_that_may_have_a_quorum(self) -> list[str]:
        """The voters that do not respond, if they are a majority and so may accept writes by themselves."""
        voters = [row for row in self.members if row.voter]
        responding = {row.member for row in voters if row.release or row.checks} | {self.reported_by}
        unseen = [row.member for row in voters if row.member not in responding]
        return unseen if 2 * len(unseen) > len(voters) else []

    @property
    def is_quorum_unknown(self) -> bool:
        """Whether no quorum was confirmed in time, although most voters respond and report nothing that prevents it."""
        voters = [row for row in self.members if row.voter]
        responding = [row for row in voters if row.release and (row.up or row.failure == "timeout")]
        able = [row for row in responding if not row.alarm and not faults(row.checks, [Check.METADATA, Check.DISK])]
        return not self.has_quorum and 2 * len(able) > len(voters)

    @property
    def quorum_problem(self) -> str:
        """A sentence with what was observed if `has_quorum` is false."""
        return "the cluster did not confirm a quorum in time" if self.is_quorum_unknown else "the cluster has no quorum"

    def is_responding(self, name: str) -> bool:
        """Return whether a member has responded to a query, or to a probe of either port. It need not be `up`."""
        has_reported = any(row.member == name and row.release for row in self.members)
        probes = [link for link in self.links if link.target == name]
        return has_reported or any(probe.responded for probe in probes)


class RegionSummary(Schema, frozen=True):
    """A region. It is `reachable` if one of its members responds to the node that reports it."""

    region: str
    reachable: bool
    drained: bool


class ClusterSummary(Schema, frozen=True):
    """The part of the status that every user may see. `has_quorum` is whether the responding node reaches a quorum."""

    has_quorum: bool
    regions: tuple[RegionSummary, ...]


@calls.peer_call("inspection", processing_seconds=lambda _: MAX_PROBE_SECONDS, needs_store=False)
async def inspect(services: Services, request: NoArguments) -> MemberInspection:
    """Return the member's position, health checks, alarm and certificate expiry, and probe the other members."""
    config = services.config
    applied = None
    expires_ms = None
    with suppress(StateRejected, sqlite.Error, OSError):
        applied = await services.read_local(lambda txn: txn.applied)
    with suppress(TlsConfigError):
        expires_ms = int(certificate_expiry(config).timestamp() * 1000) if config.is_member else None
    alarm = read_alarm(config.data)

    link_delay = FaultFile(runtime_directory(config)).link_delay
    links, checks, quorum, leases = await asyncio.gather(
        probe_members(config, services.members.membership, link_delay),
        services.health_checks(),
        confirm_quorum(services),
        services.this_member.leases(),
    )
    return MemberInspection(
        member=config.node.name,
        region=config.node.region,
        applied=applied,
        alarm=alarm.message if alarm else "",
        certificate_expires_ms=expires_ms,
        links=links,
        auth_mode=config.auth.mode,
        checks=tuple(checks),
        started_ms=services.started_ms,
        reaches_quorum=quorum.is_confirmed,
        leases=leases,
    )


@calls.peer_call(
    "relayed_inspection", processing_seconds=lambda _: RESPONSE_SECONDS + MAX_PROBE_SECONDS, needs_store=False
)
async def relay_inspection(services: Services, request: RelayRequest) -> RelayedInspection:
    """Inspect another member, so that the caller can compare both ends of a link that is cut."""
    node = services.config.node
    if request.target not in services.cluster.others:
        return RelayedInspection(node.name, node.region)
    reply = await services.cluster.call(request.target, inspect, NoArguments())
    return RelayedInspection(node.name, node.region, reply if isinstance(reply, MemberInspection) else None)


@dataclass(frozen=True, slots=True)
class Replies:
    """The replies of one member."""

    version: upgrade.MemberVersion | UnreachableMember
    leases: MemberLeases | UnreachableMember
    inspection: MemberInspection | UnreachableMember

    @property
    def leader(self) -> str | None:
        """The leader with which the member is in contact."""
        report = self.leases.leases if isinstance(self.leases, MemberLeases) else None
        return report.leader if report and not report.partitioned else None


@operation("GET", "/cluster/status", Action.INSPECT)
async def get_cluster_status(services: Services, _: ApiRequest) -> ClusterStatus:
    """Query every member, and report how many failures the cluster can tolerate. This works without a quorum."""
    config = services.config
    replies, quorum = await asyncio.gather(_query_members(services), confirm_quorum(services))
    membership = services.members.membership  # This comes second, because the node may join during the queries.
    inspections = [reply.inspection for reply in replies.values() if isinstance(reply.inspection, MemberInspection)]
    links = conclusive_links(inspections)

    own_name = config.node.name
    members = {member.name: member for member in known_members(config, membership)}
    rows = [member_row(members.get(name), replies[name], replies.values(), links) for name in sorted(replies)]
    if not config.is_member:
        rows = [_standalone_row(rows[0], quorum)]
    elif quorum.joining and membership is None:  # The contacts say nothing about the roles.
        rows = [replace(row, role="leader" if row.role == "leader" else "unknown") for row in rows]
    elif membership is None and not quorum.is_confirmed:
        reason = "it has not applied the cluster's membership yet"
        rows = [replace(row, up=False, reason=reason) if row.member == own_name and row.up else row for row in rows]
    if quorum.joining:
        rows = [replace(row, role="joining", reason=quorum.joining) if row.member == own_name else row for row in rows]

    is_led_by_another = any(reply.leader == name for name, reply in replies.items() if name != own_name)
    voters = sum(row.voter for row in rows)
    needed = membership.needed_voters(voters) if membership else voters // 2 + 1
    is_confirmed_anywhere = quorum.is_confirmed or any(inspection.reaches_quorum for inspection in inspections)
    has_quorum = is_confirmed_anywhere or (is_led_by_another and spare_voters(rows, needed) >= 0)

    alarm = read_alarm(config.data)
    can_check_accounts = quorum.is_confirmed and config.auth.mode != "none"
    return ClusterStatus(
        cluster_id=membership.cluster_id if membership else config.cluster.id,
        cluster_version=services.state.read_blocking(lambda txn: txn.cluster_version),
        reported_by=own_name,
        has_quorum=has_quorum,
        tolerated_failures=max(spare_voters(rows, needed), 0) if has_quorum else 0,
        survives_region_loss={
            region: has_quorum and spare_voters(rows, needed, without=region) >= 0
            for region in sorted({row.region for row in rows if row.region})
        },
        members=tuple(rows),
        warnings=tuple(voter_warnings(membership)) if membership else (),
        links=_expected_links(links, rows),
        removed=alarm is not None and alarm.kind == "removed",
        needs_administrator=can_check_accounts and not await _has_administrator(services),
        paused_by_backup=services.state.read_blocking(pausing_backup),
        drained_regions=tuple(sorted(services.state.read_blocking(active_drains))),
        engine=membership.engine if membership else "raft",
        engine_problem=quorum.problem,
        time_ms=clock.cluster_ms(),
    )


def conclusive_links(inspections: Sequence[MemberInspection]) -> tuple[PortProbe, ...]:
    """Return the members' probes, except those that a member has accepted and was too busy to answer in time."""
    busy = {
        inspection.member
        for inspection in inspections
        if any(check.name == Check.LOAD and check.state == "warning" for check in inspection.checks)
    }
    links = [link for inspection in inspections for link in inspection.links]
    return tuple(link for link in links if not (link.problem == SILENT and link.target in busy))


def _standalone_row(row: MemberRow, quorum: QuorumCheck) -> MemberRow:
    row = replace(row, role="standalone", voter=True, up=quorum.is_confirmed, lease=None, failure=None, reason="")
    return row if row.up else replace(row, failure="timeout", reason=_UNCONFIRMED)


def _expected_links(links: Sequence[PortProbe], rows: Sequence[MemberRow]) -> tuple[PortProbe, ...]:
    switched_off = {row.member for row in rows if row.is_switched_off}
    running = {link.target for link in links if link.responded or link.is_certificate_problem}
    return tuple(link for link in links if link.target in running or link.target not in switched_off)


@operation("GET", "/cluster/summary", Action.CONNECT)
async def get_cluster_summary(services: Services, _: ApiRequest) -> ClusterSummary:
    """List the regions, and report whether this node reaches each of them, and a quorum."""
    quorum, replies = await asyncio.gather(
        confirm_quorum(services), services.cluster.call_all(upgrade.version, NoArguments())
    )
    reachable = {reply.region for reply in replies if not isinstance(reply, UnreachableMember)}
    members = known_members(services.config, services.members.membership)
    names = {services.config.node.region} | {member.region for member in members if member.region}
    drains = services.state.read_blocking(active_drains)
    regions = tuple(RegionSummary(name, reachable=name in reachable, drained=name in drains) for name in sorted(names))
    return ClusterSummary(quorum.is_confirmed, regions)


async def _query_members(services: Services) -> dict[str, Replies]:
    """Return the replies of all members by name, starting with this one."""
    cluster = services.cluster
    async with task_group() as group:
        pending = {name: group.create_task(cluster.call(name, inspect, NoArguments())) for name in cluster.others}
        versions, leases, own_inspection = await asyncio.gather(
            cluster.call_all(upgrade.version, NoArguments()),
            cluster.call_all(calls.leases, NoArguments()),
            inspect.handler(services, NoArguments()),
        )

        # An inspection may take much longer than these calls, so it is awaited only from a member that responds.
        responding = {link.target for link in own_inspection.links if link.target_answers_calls}
        inspection_of: dict[str, MemberInspection | UnreachableMember] = {own_inspection.member: own_inspection}
        for version in versions:
            task = pending.get(version.member)
            if task and isinstance(version, UnreachableMember) and version.member not in responding:
                task.cancel()
                inspection_of[version.member] = version
            elif task:
                inspection_of[version.member] = await task

    inspection_of |= await _inspect_through_others(services, inspection_of)
    lease_of = {reply.member: reply for reply in leases}
    return {
        version.member: Replies(version, lease_of[version.member], inspection_of[version.member])
        for version in versions
        if version.member in lease_of and version.member in inspection_of  # The membership may have just changed.
    }


async def _inspect_through_others(
    services: Services, replies: Mapping[str, MemberInspection | UnreachableMember]
) -> dict[str, MemberInspection]:
    """Return the inspections of the members that this one cannot reach, but another one can."""
    relay_of: dict[str, str] = {}
    for name, reply in replies.items():
        if isinstance(reply, MemberInspection) and name in services.cluster.others:
            reached = [link.target for link in reply.links if link.port == "peer_api" and not link.problem]
            relay_of |= {target: name for target in reached if isinstance(replies.get(target), UnreachableMember)}

    relayed = await asyncio.gather(
        *(services.cluster.call(relay, relay_inspection, RelayRequest(target)) for target, relay in relay_of.items())
    )
    inspections = [reply.inspection for reply in relayed if isinstance(reply, RelayedInspection)]
    return {inspection.member: inspection for inspection in inspections if inspection}


async def _has_administrator(services: Services) -> bool:
    def check(txn: ReadTxn) -> bool:
        state = services.access.load(txn)
        usable = (
            account for account in state.accounts.values() if account.credentials and not account.spec.get("disabled")
        )
        return any(state.decide(account, Action.MANAGE, ALL_REPOSITORIES).allowed for account in usable)

    return await services.read_local(check)


class QuorumCheck(NamedTuple):
    """Whether a quorum has just confirmed this node's state. `joining` and `problem` are from the log's status."""

    is_confirmed: bool = False
    joining: str = ""
    problem: str = ""


async def confirm_quorum(services: Services) -> QuorumCheck:
    """Check within PROBE_SECONDS whether this node reaches a quorum."""
    check = QuorumCheck()
    with suppress(LogUnavailable, TimeoutError):
        async with asyncio.timeout(PROBE_SECONDS):
            status = await services.metadata.status()
            check = QuorumCheck(joining=status.joining, problem=status.problem)
            await services.metadata.sync()
            return check._replace(is_confirmed=True)
    return check


def spare_voters(rows: Sequence[MemberRow], needed: int, *, without: str | None = None) -> int:
    """Return by how many the voters that are up, outside the region `without`, exceed `needed`. May be negative."""
    return sum(row.voter and row.up and row.region != without for row in rows) - needed


def member_row(
    member: Member | None, replies: Replies, everyone: Collection[Replies], links: Sequence[PortProbe]
) -> MemberRow:
    """Describe a member from its own replies, those of all members, and the probes. A non-member is passed as None."""
    name = replies.version.member
    version = replies.version
    details = replies.inspection if isinstance(replies.inspection, MemberInspection) else None
    report = replies.leases.leases if isinstance(replies.leases, MemberLeases) else None

    failure, reason = _observe(replies, links)
    is_followed = any(other.leader == name for other in everyone)

    responding = {other.version.member for other in everyone if not isinstance(other.version, UnreachableMember)}
    transfers = [
        link
        for link in links
        if link.port == "peer_api" and (link.target == name or (link.source == name and link.target in responding))
    ]

    applied = _applied(replies)
    highest_applied = max(_applied(other) or 0 for other in everyone)
    return MemberRow(
        member=name,
        region=(member.region if member else "") or version.region,
        role=_role(member, is_leader=is_followed and failure in (None, "timeout")),
        voter=bool(member and member.voter),
        up=failure is None,
        release="" if isinstance(version, UnreachableMember) else version.release,
        applied=applied,
        lag=None if applied is None else highest_applied - applied,
        lease=report.lease_seconds > 0 if report else None,
        blobs_reachable=not any(link.problem for link in transfers) if transfers else None,
        certificate_expires_ms=details.certificate_expires_ms if details else None,
        alarm=details.alarm if details else "",
        failure=failure,
        reason=reason,
        auth_mode=details.auth_mode if details else "",
        checks=details.checks if details else (),
        started_ms=details.started_ms if details else None,
    )


def _observe(replies: Replies, links: Sequence[PortProbe]) -> tuple[Failure | None, str]:
    """Return why a member does not count as up, or None, and the details. Only its own report shows a lost leader."""
    details = replies.inspection if isinstance(replies.inspection, MemberInspection) else None
    answers = [answer for answer in (replies.leases, details and details.leases) if isinstance(answer, MemberLeases)]
    report = next((answer.leases for answer in answers if answer.leases), None)
    if report and report.leader and not report.partitioned:
        return None, ""
    if report:
        return "no_leader", report.log_problem or "it is not in contact with a leader"
    if details and details.reaches_quorum:
        return None, ""

    probes = [link for link in links if link.target == replies.version.member and link.port == "raft"]
    # A prober without a membership cannot recognize a node of another cluster.
    probes = [link for link in probes if link.problem == WRONG_RECIPIENT] or probes
    if probes and all(probe.problem for probe in probes):
        return _probe_failure(probes[0]), f"cannot reach {probes[0].address}: {probes[0].problem}"
    if answers:
        return "timeout", answers[0].reason
    if details:
        return "timeout", _UNCONFIRMED
    if probes:  # It may still be voting, because only its peer API is unreachable.
        return None, ""
    return "unreachable", replies.leases.reason


def _probe_failure(probe: PortProbe) -> Failure:
    if probe.is_timeout:
        return "timeout"
    return "refused" if probe.problem == NOT_LISTENING else "unreachable"


def _applied(replies: Replies) -> int | None:
    if isinstance(replies.leases, MemberLeases) and replies.leases.leases:
        return replies.leases.leases.applied
    return replies.inspection.applied if isinstance(replies.inspection, MemberInspection) else None


def _role(member: Member | None, *, is_leader: bool) -> Role:
    if member is None:
        return "unknown"
    if member.leaving:
        return "leaving"
    if member.promote:
        return "joining"
    return "leader" if is_leader else member.role
