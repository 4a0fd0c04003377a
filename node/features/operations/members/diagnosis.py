"""The decisions of `meridian doctor`: pure functions from what was observed to findings."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Literal, NamedTuple

import msgspec

from consensus.model.members import Membership
from node.cluster.store_owner import FOREIGN
from node.config.addresses import is_loopback
from node.config.loader import unreachable_listeners
from node.config.schema import Config
from node.features.operations.members.links import PORT_NAMES, PortProbe
from node.features.operations.members.status import ClusterStatus
from node.features.placement.copies.api import BlobSafety
from node.features.placement.gc.unknown import UnknownContentReport
from node.features.placement.settings.api import SettingsReport

SKEW_WARNING_SECONDS = 5.0
SKEW_ERROR_SECONDS = 300.0  # Garbage collection stops at this skew.
SLOW_SYNC_SECONDS = 0.05
LOW_SPACE_FACTOR = 4  # Free space is low below this multiple of `storage.min_free_bytes`.
EXPIRY_WARNING_DAYS = 14
SINGLE_COPY_SECONDS = 600.0  # The time that a new blob gets to reach a second region.


class Finding(msgspec.Struct, frozen=True):
    """A problem and its remedy. An error needs action now, a warning is a risk, and a hint is advice."""

    severity: Literal["error", "warning", "hint"]
    check: str
    problem: str
    fix: str


class DiskFacts(NamedTuple):
    """The measurements of the data directory's file system. `sync_seconds` is the median time of an fsync."""

    file_system: str
    free_bytes: int
    sync_seconds: float


def check_disk(config: Config, disk: DiskFacts) -> Iterator[Finding]:
    """Check the free space, the fsync latency and the kind of the file system."""
    minimum = config.storage.min_free_bytes
    fix = "Free some space, or enlarge the disk."
    space = f"{config.data} has {disk.free_bytes >> 20} MiB free, and uploads are rejected below {minimum >> 20} MiB"
    if disk.free_bytes < LOW_SPACE_FACTOR * minimum:
        yield Finding("error" if disk.free_bytes < minimum else "warning", "disk", space, fix)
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


def check_settings(config: Config) -> Iterator[Finding]:
    """Check the settings that are risky whatever the membership is."""
    listen = config.listen
    for problem, fix in unreachable_listeners(config):
        yield Finding("error", "settings", problem, fix)
    if config.auth.mode == "none" and not is_loopback(listen.address):
        problem = f"any client that can reach {listen.address} can push and delete images"
        fix = 'Set auth.mode = "rbac", and create an administrator with `meridian user create NAME --role admin`.'
        yield Finding("warning", "settings", problem, fix)
    if not config.storage.scrub_bytes_per_second and not config.s3.bucket:
        problem = "scrubbing is off, so corrupt blobs are not found and repaired in the background"
        yield Finding("warning", "settings", problem, "Remove storage.scrub_bytes_per_second = 0.")


def check_member_list(config: Config, membership: Membership) -> Iterator[Finding]:
    """Compare `cluster.members` and `cluster.bootstrap` with the recorded membership."""
    listed = config.cluster.addresses
    name = config.node.name
    entries = []
    for member in membership.members:
        peer_port = member.peer_address.rpartition(":")[2]
        entries.append(f'"{member.name}={member.raft_address}/{peer_port}"')
    fix = f"Set cluster.members = [{', '.join(entries)}]."

    unknown = [member for member in listed if member != name and not membership.get(member)]
    if unknown:
        problem = f"cluster.members lists {', '.join(unknown)}, which the cluster does not have as members"
        yield Finding("hint", "members", problem, f"{fix} Ignore this if these nodes are about to join.")

    moved = [member.name for member in membership.members if listed.get(member.name) not in {None, member.raft_address}]
    if moved:
        problem = f"cluster.members and the membership have different addresses for {', '.join(moved)}"
        yield Finding("hint", "members", problem, f"Ignore this if this node needs other addresses. Otherwise: {fix}")

    other_voters = {member.name for member in membership.voters} - {name}
    if config.cluster.bootstrap == name and other_voters and not other_voters & listed.keys():
        problem = "cluster.members names no other voter, so if this node loses its disk, cluster.bootstrap lets it "
        problem += "create a second, empty cluster"
        yield Finding("error", "members", problem, f"Remove cluster.bootstrap. {fix}")


def check_links(links: Sequence[PortProbe], halted: Collection[str] = ()) -> Iterator[Finding]:
    """Report the failed connections, and the clocks that differ. A halted member has closed its Raft port."""
    failed: dict[PortProbe, list[str]] = {}
    for link in links:
        if link.problem == FOREIGN:
            yield _foreign_store_finding(link.target)
        elif link.problem and not (link.port == "raft" and link.target in halted):
            failed.setdefault(msgspec.structs.replace(link, source=""), []).append(link.source)

    for link, sources in failed.items():
        port = f"the {PORT_NAMES[link.port]} port of {link.target} at {link.address}"
        fix = f"Check that {link.target} is running, that its listen.{link.port} serves this address, and that no "
        fix += "firewall blocks it. For a TLS or certificate problem, run `meridian doctor` on both nodes."
        yield Finding("error", "ports", f"{', '.join(sources)} cannot reach {port}: {link.problem}", fix)

    skewed = {frozenset((link.source, link.target)): link for link in links if link.skew_seconds}
    for link in skewed.values():
        if (seconds := abs(link.skew_seconds)) > SKEW_WARNING_SECONDS:
            direction = "ahead of" if link.skew_seconds > 0 else "behind"
            problem = f"the clock of {link.target} is {seconds:.0f} s {direction} that of {link.source}"
            severity: Literal["error", "warning"] = "error" if seconds > SKEW_ERROR_SECONDS else "warning"
            yield Finding(severity, "clock", problem, "Synchronize the clocks of both machines with NTP.")


def check_cluster(status: ClusterStatus, now_ms: int) -> Iterator[Finding]:
    """Check the quorum, the voters, and every member's alarm, certificate and connections."""
    if status.removed:  # The other members refuse its connections, which says nothing about the cluster.
        yield from (alarm_finding(row.member, row.alarm) for row in status.members if row.member == status.reported_by)
        return
    if status.engine_problem:
        fix = "Look up this error in docs/how-to/run-on-etcd.md#troubleshoot."
        yield Finding("error", "etcd", f"{status.reported_by}: {status.engine_problem}", fix)
    elif not status.has_quorum:
        fix = "Start or reconnect the voters that are down. If they are lost for good, use `meridian cluster recover`."
        yield Finding("error", "quorum", "the cluster has no quorum, so it accepts no writes", fix)

    for warning in status.warnings:
        fix = "Use 3 or 5 voters in different regions: see `meridian cluster token` and `update --role`."
        yield Finding("warning", "voters", warning, fix)
    for row in status.members:
        if row.alarm:
            yield alarm_finding(row.member, row.alarm)
        if row.certificate_expires_ms is not None:
            yield from check_member_expiry(row.member, row.certificate_expires_ms - now_ms)
    yield from check_links(status.links, [row.member for row in status.members if row.alarm])
    yield from check_access(status)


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
        yield Finding("error", "blobs", problem, "List the images with `meridian cluster blobs`, and push them again.")
    if (blobs.oldest_seconds or 0) > SINGLE_COPY_SECONDS:
        problem = f"{blobs.single_copy_blobs} blobs ({blobs.single_copy_bytes >> 20} MiB) have only one copy"
        yield Finding("warning", "blobs", problem, "See `meridian cluster blobs`. Add a region, or schedule backups.")


def check_cluster_settings(report: SettingsReport) -> Iterator[Finding]:
    """Report the configuration keys that have no effect, and those with which an election would change behavior."""
    for ignored in report.ignored_keys:
        problem = (
            f"{ignored.key} ({ignored.configured:.10g}) has no effect on {ignored.member}, "
            f"and the cluster uses {ignored.effective:.10g}"
        )
        fix = f"Set {ignored.field} in the ClusterSettings resource, and remove the key from the configuration."
        yield Finding("hint" if ignored.configured == ignored.effective else "warning", "settings", problem, fix)

    for key in report.differing_keys:
        problem = f"the members have different values of {key}, and controllers use the leader's"
        yield Finding("warning", "settings", problem, "Set the same value on every member, unless this is intended.")

    if report.initial is None and report.unchecked_members:
        problem = f"garbage collection may be waiting for the settings of {', '.join(report.unchecked_members)}"
        yield Finding("hint", "settings", problem, "Start or upgrade these members.")


def check_unknown_blobs(report: UnknownContentReport) -> Iterator[Finding]:
    """Report the stores that have content which the log does not know, and those that were not scanned completely."""
    for content in report.members:
        count = content.blobs - content.recent_blobs + content.objects
        if content.problem == FOREIGN:
            yield _foreign_store_finding(content.member)
        elif count:
            problem = f"the store of {content.member} has {count} blobs that are unknown to the log, and keeps them"
            fix = (
                "If images are missing, see docs/how-to/recover-a-store.md. "
                "If not: `meridian cluster gc unknown --delete`."
            )
            yield Finding("warning", "store", problem, fix)
        elif content.problem and content.store_id:  # Other checks report a member that does not respond.
            problem = f"the search for unknown blobs on {content.member} is incomplete: {content.problem}"
            yield Finding("hint", "store", problem, "Run `meridian cluster gc unknown`.")


def _foreign_store_finding(member: str) -> Finding:
    problem = f"{member} serves nothing, because its blob store belongs to another cluster"
    return Finding("error", "store", problem, "Check its volume and its bucket: see docs/how-to/recover-a-store.md.")


def check_member_expiry(member: str, remaining_ms: float) -> Iterator[Finding]:
    """Check the remaining validity of a member's certificate."""
    fix = "Issue a new one with `meridian cluster cert`, or let the cluster renew it: see `meridian cluster rotate-ca`."
    return check_expiry(f"the certificate of {member}", remaining_ms / 86_400_000, fix)


def alarm_finding(member: str, message: str) -> Finding:
    """Return the finding for the message of an alarm, which includes its remedy."""
    return error_from_message("alarm", message.replace("this member", member, 1))


def error_from_message(check: str, message: str) -> Finding:
    """Split a message into its first sentence, which is the problem, and the rest, which is the remedy."""
    problem, _, fix = message.partition(". ")
    return Finding("error", check, problem, fix)
