"""The decisions of `meridian doctor`: pure functions from what was observed to findings."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from consensus.model.projects import qualified_name
from node.cluster.outbound_pause import PAUSED_WORK, RESUME_ADVICE
from node.cluster.store_owner import FOREIGN
from node.config.addresses import is_loopback, member_addresses, split_address
from node.config.loader import unreachable_listeners
from node.config.schema import Config
from node.features.identity.access.key_status import KeyStatus
from node.features.operations.members.exposed_keys import ExposedKeys
from node.features.operations.members.findings import Finding, Severity
from node.features.operations.members.link_diagnosis import check_links
from node.features.operations.members.links import PortProbe
from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.placement.copies.api import BlobSafety
from node.features.placement.gc.unknown import UnknownContentReport
from node.features.placement.settings.api import SettingsReport
from node.features.security.advisories.api import AdvisoryStatus
from node.features.security.scanning.members import Scanners
from node.health import clock_check
from node.health.checks import Check
from node.health.effects import faults
from node.runtime.disk_space import SpaceLimit
from node.schemas.status import CheckResult

SLOW_SYNC_SECONDS = 0.05
EXPIRY_WARNING_DAYS = 14
SINGLE_COPY_SECONDS = 600.0  # The time that a new blob gets to reach a second region.
MAX_NAMED_SECRETS = 10
QUORUM_GUIDE = "docs/how-to/troubleshoot.md#no-quorum"
_UNKNOWN_CURE = "If this lasts for a minute, read the log of that node, and see docs/how-to/troubleshoot.md."
_LATE_CURE = "Run this again. If the result is the same, check the load on the processors and the disks."


class DiskFacts(NamedTuple):
    """The measurements of the data directory's file system. `sync_seconds` is the median time of an fsync."""

    file_system: str
    sync_seconds: float


def check_free_space(config: Config, free_bytes: int) -> Iterator[Finding]:
    """Check the free space of a stopped node. A running node has a health check for it."""
    minimum = config.storage.min_free_bytes
    if free_bytes < SpaceLimit.WARNING.bytes_for(config):
        problem = f"{config.data} has {free_bytes >> 20} MiB free, and uploads are rejected below {minimum >> 20} MiB"
        yield Finding(
            "error" if free_bytes < minimum else "warning", "disk", problem, "Free space, or enlarge the disk."
        )


def check_disk(config: Config, disk: DiskFacts) -> Iterator[Finding]:
    """Check the fsync latency and the kind of the file system."""
    if disk.sync_seconds > SLOW_SYNC_SECONDS:
        problem = f"an fsync in {config.data} takes {disk.sync_seconds * 1000:.0f} ms, and every write waits for one"
        yield Finding("warning", "disk", problem, "Move the data directory to an SSD that is not busy.")
    if disk.file_system in {"tmpfs", "ramfs"}:
        problem = f"{config.data} is on {disk.file_system}, so a reboot erases it"
        yield Finding("warning", "disk", problem, "Set node.data_dir to a directory on a persistent disk.")


def check_expiry(subject: str, days_left: float, fix: str) -> Iterator[Finding]:
    """Check the remaining validity of a certificate."""
    if days_left <= 0:
        yield Finding("error", "certificate", f"{subject} has expired", fix)
    elif days_left < EXPIRY_WARNING_DAYS:
        yield Finding("warning", "certificate", f"{subject} expires in {days_left:.1f} days", fix)


def check_advisories(status: AdvisoryStatus) -> Iterator[Finding]:
    """Report the problems of feeds and of matching, and stale advisories. A source that never synced is never stale."""
    for feed in status.feeds:
        if feed.problem:
            fix = "Correct the source or import the file again. `meridian advisories status` lists the feeds."
            yield Finding("warning", "advisories", f"feed {feed.name}: {feed.problem}", fix)

    if status.error:
        problem = f"findings are not updated, because packages cannot be matched: {status.error}"
        fix = "If the error names a feed, start the region that stores it, import the file again, or remove the feed."
        yield Finding("warning", "advisories", problem, fix)

    if status.stale:
        ecosystems = sorted({gap.ecosystem.partition(":")[0] for gap in status.stale})
        problem = f"the advisories for {', '.join(ecosystems)} are stale, so reports may miss vulnerabilities"
        fix = "Run `meridian advisories status`, and repair the source or import newer files."
        yield Finding("warning", "advisories", problem, fix)


def check_states(kind: str, states: Sequence[Mapping[str, Any]]) -> Iterator[Finding]:
    """Report the errors and the `warnings` in the states of a kind. An error in a project is only a warning."""
    for state in states:
        for warning in state.get("warnings", ()):
            yield Finding("warning", "jobs", f"{kind} {state['name']}: {warning['problem']}", warning["fix"])
        if not state.get("error") or state.get("state") == "paused":
            continue
        project = state.get("project", "")
        problem = f"{kind} {qualified_name(project, state['name'])} does not work: {state['error']}"
        option = f" --project {project}" if project else ""
        fix = f"Remove that cause. `meridian get {kind} {state['name']}{option}` shows its settings and its state."
        yield Finding("warning" if project else "error", "jobs", problem, fix)


def check_settings(config: Config) -> Iterator[Finding]:
    """Check the settings that are risky whatever the membership is."""
    listen = config.listen
    for problem, fix in unreachable_listeners(config):
        yield Finding("error", "settings", problem, fix)
    yield from _check_member_ports(config)
    if config.auth.mode == "none" and not is_loopback(listen.address):
        problem = f"any client that can reach {listen.address} can push and delete images"
        fix = 'Set auth.mode = "rbac", and create an administrator with `meridian user create NAME --role admin`.'
        yield Finding("warning", "settings", problem, fix)
    if not config.storage.scrub_bytes_per_second and not config.bucket:
        problem = "scrubbing is off, so corrupt blobs are not found and repaired in the background"
        yield Finding("warning", "settings", problem, "Remove storage.scrub_bytes_per_second = 0.")


def _check_member_ports(config: Config) -> Iterator[Finding]:
    if not config.cluster.address:
        return
    for key, public in zip(("raft", "peer_api"), member_addresses(config.cluster.address), strict=True):
        _, public_port = split_address(public)
        _, listening_port = split_address(getattr(config.listen, key))
        if public_port != listening_port:
            problem = f"cluster.address has the port {public_port}, but listen.{key} has {listening_port}"
            yield Finding("hint", "settings", problem, "Use the same port in both, unless it is forwarded.")


def check_member_health(member: str, results: Sequence[CheckResult]) -> Iterator[Finding]:
    """Report the health checks of a member that have not passed."""
    for result in results:
        if result.state != "ok":
            severity: Severity = "error" if result.is_fault else "warning"
            yield Finding(severity, result.name, f"{member}: {result.cause}", result.cure or _UNKNOWN_CURE)


def check_clocks(links: Sequence[PortProbe], reported: Collection[str] = ()) -> dict[str, Finding]:
    """Return a finding for each member whose clock differs from the others', except for the members in `reported`.

    Of two clocks that differ, the wrong one is the one that differs from more members. Without such a majority, the
    finding names both members.
    """
    offsets: dict[str, dict[str, float]] = defaultdict(dict)  # How far a member is ahead of each other member.
    for link in links:
        is_explained = link.source in reported or link.target in reported
        if abs(link.skew_seconds) > clock_check.WARNING_SECONDS and not is_explained:
            offsets[link.target][link.source] = link.skew_seconds
            offsets[link.source][link.target] = -link.skew_seconds

    findings: dict[str, Finding] = {}
    for member in sorted(offsets, key=lambda name: (len(offsets[name]), name), reverse=True):
        others = sorted(offsets[member].keys() - findings.keys())
        if others:
            seconds = offsets[member][others[0]]
            problem = f"the clock of {member} is {clock_check.describe_skew(seconds)} that of {', '.join(others)}"
            machines = member if len(others) > 1 else "both machines"
            severity: Severity = "error" if abs(seconds) > clock_check.FAILURE_SECONDS else "warning"
            findings[member] = Finding(severity, "clock", problem, f"Synchronize the time of {machines} with NTP.")
    return findings


def check_connections(links: Sequence[PortProbe], members: Sequence[MemberRow] = ()) -> Iterator[Finding]:
    """Report the clocks that differ, and the failed connections that no health check and no wrong clock explains."""
    with_clock_result = [row.member for row in members if _has_not_passed(row, Check.CLOCK)]
    yield from check_clocks(links, with_clock_result).values()

    # A clock that is far off makes a member reject valid certificates, on both ports and in both directions.
    far_apart = {
        frozenset((link.source, link.target)) for link in links if abs(link.skew_seconds) > clock_check.FAILURE_SECONDS
    }
    unexplained = [link for link in links if frozenset((link.source, link.target)) not in far_apart]
    without_raft = [row.member for row in members if row.alarm or faults(row.checks, [Check.METADATA])]
    unexplained = [link for link in unexplained if link.port != "raft" or link.target not in without_raft]
    yield from (_foreign_store_finding(link.target) for link in unexplained if link.problem == FOREIGN)
    regions = {row.member: row.region for row in members}
    yield from check_links([link for link in unexplained if link.problem != FOREIGN], regions)


def _has_not_passed(row: MemberRow, check: Check) -> bool:
    return any(result.name == check and result.state != "ok" for result in row.checks)


def member_problems(status: ClusterStatus, row: MemberRow) -> list[CheckResult]:
    """Return a member's checks that have not passed, without those that only repeat its alarm or a missing quorum."""
    repeated: set[str] = set()
    if row.alarm:
        repeated = {Check.METADATA, Check.CLUSTER}
    elif not status.has_quorum:
        repeated = {Check.CLUSTER}
    problems = [result for result in row.checks if result.state != "ok" and result.name not in repeated]
    return [_with_lost_leader(status, row.member, result) for result in problems]


def _with_lost_leader(status: ClusterStatus, member: str, result: CheckResult) -> CheckResult:
    """Give a failed `cluster` check the cause that the probes show, if the member cannot reach the others' leader."""
    leaders = [row.member for row in status.members if row.role == "leader" and row.up]
    raft_failures = {(link.source, link.target) for link in status.links if link.port == "raft" and link.problem}
    for leader in leaders:
        if result.name == Check.CLUSTER and raft_failures & {(member, leader), (leader, member)}:
            cause = f"it is cut off from the leader {leader} and refuses writes, but the other members have a quorum"
            return msgspec.structs.replace(result, cause=cause, cure=f"Repair the link between {member} and {leader}.")
    return result


def check_cluster(status: ClusterStatus, now_ms: int) -> Iterator[Finding]:
    """Check the quorum, the voters, and every member's health checks, alarm, certificate and connections."""
    if status.removed:  # The other members refuse its connections, which says nothing about the cluster.
        yield from (alarm_finding(row.member, row.alarm) for row in status.members if row.member == status.reported_by)
        return
    if status.engine_problem:
        fix = "Look up this error in docs/how-to/run-on-etcd.md#troubleshoot."
        yield Finding("error", "etcd", f"{status.reported_by}: {status.engine_problem}", fix)
    elif status.joining_reason:
        fix = "Run `meridian doctor` on one of the cluster's members."
        yield Finding("error", "members", f"{status.reported_by}: {status.joining_reason}", fix)
    elif not status.has_quorum:
        yield _quorum_finding(status)
    elif not status.tolerated_failures and (down := [row.member for row in status.members if row.voter and not row.up]):
        problem = f"without {', '.join(down)}, the failure of one more voter would stop all writes"
        yield Finding("warning", "voters", problem, "Correct the errors in this list first.")

    if status.paused_by_backup:
        problem = f"{PAUSED_WORK} are paused since the restore of backup {status.paused_by_backup}"
        yield Finding("warning", "restore", problem, RESUME_ADVICE)
    for warning in status.warnings:
        fix = "Use 3 or 5 voters in different regions: see docs/how-to/manage-members.md."
        yield Finding("warning", "voters", warning, fix)
    for row in status.members:
        if row.is_switched_off:
            problem = f"the edge {row.member} does not respond, so it was not checked"
            yield Finding("hint", "members", problem, "Ignore this if it is switched off.")
        elif _is_late_without_a_cause(status, row):
            yield Finding("warning", "members", f"{row.member} {row.observation}", _LATE_CURE)
        is_shown_as_check = any(result.cause in row.alarm for result in faults(row.checks, [Check.STATE]))
        if row.alarm and not is_shown_as_check:
            yield alarm_finding(row.member, row.alarm)
        yield from check_member_health(row.member, member_problems(status, row))
        if row.certificate_expires_ms is not None:
            yield from check_member_expiry(row.member, row.certificate_expires_ms - now_ms)

    # The peer API of a member refuses a node that has not joined.
    links = [link for link in status.links if link.port == "raft" or not status.joining_reason]
    yield from check_connections(links, status.members)
    yield from check_access(status)


def _is_late_without_a_cause(status: ClusterStatus, row: MemberRow) -> bool:
    has_failed_probe = any(link.target == row.member and link.port == "raft" and link.problem for link in status.links)
    return row.failure == "timeout" and not (has_failed_probe or row.alarm or faults(row.checks, [Check.METADATA]))


def _quorum_finding(status: ClusterStatus) -> Finding:
    """Describe a missing quorum. No member can know that the others are lost, so the fix never destroys anything."""
    if status.is_quorum_unknown:
        return Finding("error", "quorum", f"{status.quorum_problem}, although most voters are running", _LATE_CURE)

    fix = f"Start or reconnect the voters that are down: see {QUORUM_GUIDE}."
    if unseen := status.voters_that_may_have_a_quorum:
        names = ", ".join(unseen)
        problem = f"{status.reported_by} refuses writes, because it cannot reach {names}, which may have a quorum"
        return Finding("error", "quorum", problem, f"Run `meridian doctor` there too. {fix}")

    if any(faults(row.checks, [Check.METADATA, Check.DISK]) for row in status.members if not row.alarm):
        fix = "Correct the other errors in this list, which keep voters from running. The quorum then returns."
    return Finding("error", "quorum", "the cluster has no quorum, so it accepts no writes", fix)


def check_access(status: ClusterStatus) -> Iterator[Finding]:
    """Check that the members agree on authentication, and that there is an administrator."""
    open_members = [row.member for row in status.members if row.auth_mode == "none"]
    if open_members and any(row.auth_mode == "rbac" for row in status.members):
        problem = f'auth.mode is "none" on {", ".join(open_members)}, where clients bypass the role bindings'
        yield Finding("warning", "access", problem, 'Set auth.mode = "rbac" on every member, and restart it.')
    if status.needs_administrator:
        fix = (
            "On a node, run `meridian user create NAME --role admin`. That does not help if a deny rule has locked the "
            "administrators out: `meridian auth can-i manage --as user:NAME` names the rule to delete."
        )
        yield Finding("warning", "access", "authentication is on, but no account is an administrator", fix)


def check_blobs(blobs: BlobSafety) -> Iterator[Finding]:
    """Report the blobs that are lost or unreachable, or that have had only one copy for a long time."""
    if blobs.lost_blobs or blobs.unreachable_blobs:
        problem = f"images cannot be pulled: {blobs.lost_blobs} blobs are lost, {blobs.unreachable_blobs} unreachable"
        fix = "List the images with `meridian status`."
        if blobs.unreachable_blobs:
            fix += " Unreachable blobs return with their member or its store, so correct the other errors first."
        if blobs.lost_blobs:
            fix += " Push the images with lost blobs again: see docs/how-to/repair-blobs.md."
        yield Finding("error", "blobs", problem, fix)
    if (blobs.oldest_seconds or 0) > SINGLE_COPY_SECONDS:
        problem = f"{blobs.single_copy_blobs} blobs ({blobs.single_copy_bytes >> 20} MiB) have only one copy"
        fix = "See `meridian status`. Add a region, or schedule backups."
        if unreachable := [member.member for member in blobs.members if not member.reachable]:
            fix = (
                f"Bring back {', '.join(unreachable)}. Copies on unreachable members or in failed stores do not count."
            )
        yield Finding("warning", "blobs", problem, fix)


def check_cluster_settings(report: SettingsReport) -> Iterator[Finding]:
    """Report the configuration keys with which an election would change behavior."""
    for key in report.differing_keys:
        problem = f"the members have different values of {key}, and controllers use the leader's"
        yield Finding("warning", "settings", problem, "Set the same value on every member, unless this is intended.")


def check_keys(keys: Sequence[KeyStatus]) -> Iterator[Finding]:
    """Report the keys whose creator has been removed, and the keys that are in use and expire soon."""
    for key in keys:
        yield Finding("warning", "keys", key.problem, f"{key.remedy[:1].upper()}{key.remedy[1:]}.")


def check_exposed_keys(exposed: ExposedKeys) -> Iterator[Finding]:
    """Report the keys and secrets that a removed member has, and that are still in use."""
    if exposed.cluster_keys:
        problem = "the secret key and the signing key that a removed member has are not replaced yet"
        fix = "The leader replaces them by itself. If this lasts for a minute, correct the other errors in this list."
        yield Finding("warning", "keys", problem, fix)

    problem = "a removed member has the key of the cluster's CA"
    if exposed.ca_is_supplied:
        fix = "You supplied this CA, so it was kept. Replace it with a generated one: `meridian cluster rotate-ca`."
        yield Finding("warning", "keys", problem, fix)
    elif exposed.unreachable:
        fix = (
            "Start or remove those members, and the rotation continues. To go on without edges, which must then join "
            "again, run `meridian cluster rotate-ca`."
        )
        yield Finding("warning", "keys", f"{problem}, whose rotation waits for {', '.join(exposed.unreachable)}", fix)
    elif exposed.ca:
        yield Finding("hint", "keys", f"{problem}, which is being rotated", "Check again in a minute.")

    if exposed.audit_key:
        problem = f"the audit trail and the evidence of drills are now signed with the key {exposed.audit_key}"
        yield Finding(
            "hint", "keys", problem, "Give it to your auditors. The old key still verifies what it has signed."
        )

    # Only the operator knows whether the disk still exists, and the cluster cannot replace these by itself.
    if exposed.join_tokens:
        problem = f"a removed member has join tokens that still work: {', '.join(exposed.join_tokens)}"
        fix = (
            "Unless its disk is wiped, run `meridian cluster token revoke ID`, and put a new token into each "
            "cluster.token_file."
        )
        yield Finding("hint", "keys", problem, fix)
    if exposed.secrets:
        problem = f"a removed member has the secrets of {', '.join(exposed.secrets[:MAX_NAMED_SECRETS])}"
        if len(exposed.secrets) > MAX_NAMED_SECRETS:
            problem += f" and of {len(exposed.secrets) - MAX_NAMED_SECRETS} more resources"
        fix = "Unless its disk is wiped, change each secret where it was issued, and apply the new one."
        yield Finding("hint", "keys", problem, fix)


def check_scanners(scanners: Scanners) -> Iterator[Finding]:
    """Report the members that lack syft although the cluster scans, and those that cannot confine a scan."""
    without_syft = [scanner.member for scanner in scanners.members if not scanner.has_syft]
    fix = "Install syft: see docs/how-to/load-advisories.md#install-syft."
    if scanners.is_needed and len(without_syft) == len(scanners.members):
        yield Finding("error", "scanning", "no member has syft, so images count as unscanned", fix)
    elif scanners.is_needed and without_syft:
        problem = f"syft is missing on {', '.join(without_syft)}, so other members fetch and scan those images"
        yield Finding("warning", "scanning", problem, fix)

    for scanner in scanners.members:
        if scanner.missing_confinement:
            problem = (
                f"{scanner.member} cannot confine scans, because it lacks {' and '.join(scanner.missing_confinement)}. "
                "An image that exploits a flaw in syft could reach the cluster's keys"
            )
            fix = "Use Linux 5.13 or later with Landlock enabled, and allow its system calls in the container."
            yield Finding("warning" if scanners.is_needed else "hint", "scanning", problem, fix)


def check_unknown_blobs(report: UnknownContentReport) -> Iterator[Finding]:
    """Report the stores that have content which the log does not know, and those that were not scanned completely."""
    for content in report.members:
        count = content.blobs - content.recent_blobs + content.objects
        if content.problem == FOREIGN:
            yield _foreign_store_finding(content.member)
        elif count:
            problem = f"the store of {content.member} has {count} blobs that are unknown to the log, and keeps them"
            fix = "List them with `meridian admin gc unknown`, and see docs/how-to/repair-blobs.md."
            yield Finding("warning", "store", problem, fix)
        elif content.problem and content.store_id:  # Other checks report a member that does not respond.
            problem = f"the search for unknown blobs on {content.member} is incomplete: {content.problem}"
            yield Finding("hint", "store", problem, "Run `meridian admin gc unknown`.")


def _foreign_store_finding(member: str) -> Finding:
    problem = f"{member} serves nothing, because its blob store belongs to another cluster"
    return Finding("error", "store", problem, "Check its volume and its bucket: see docs/how-to/repair-blobs.md.")


def check_member_expiry(member: str, remaining_ms: float) -> Iterator[Finding]:
    """Check the remaining validity of a member's certificate."""
    fix = "A running member renews it. Look for certificate_check_failed in the log of that node."
    return check_expiry(f"the certificate of {member}", remaining_ms / 86_400_000, fix)


def alarm_finding(member: str, message: str) -> Finding:
    """Return the finding for the message of an alarm, which includes its remedy."""
    return error_from_message("alarm", message.replace("this member", member, 1))


def error_from_message(check: str, message: str) -> Finding:
    """Split a message into its first sentence, which is the problem, and the rest, which is the remedy."""
    problem, _, fix = message.partition(". ")
    return Finding("error", check, problem, fix)
