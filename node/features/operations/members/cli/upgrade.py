"""The `meridian cluster upgrade` command."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from consensus.model.members import LIMITED_ROLES
from consensus.system import clock
from consensus.version import FIRST_RELEASES, RELEASE
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, RequestFailed
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, show_json, show_table
from node.config.loader import environment
from node.features.operations.members.releases import Release
from node.features.operations.members.removal import MemberRequest, get_removal
from node.features.operations.members.status import ClusterStatus, MemberRow, get_cluster_status
from node.features.operations.members.upgrade_order import (
    health_problem,
    return_obstacles,
    stop_obstacles,
    upgrade_order,
)
from node.features.operations.regions import api as regions
from node.schemas.api import ApiRequest
from node.units import format_count

POLL_SECONDS = 0.5


class UpgradeStopped(click.ClickException):
    """The cluster did not reach a state in which the upgrade can go on."""

    exit_code = NOT_READY


class _Progress(msgspec.Struct):
    """The content of the progress file.

    `drained` maps each member to the region that was drained for it. `drained_since_ms` has the start of the drain by
    region, which tells it from a later one, or None if the server did not report it.
    """

    cluster_id: str
    release: str | None
    finished: list[str] = []
    drained: dict[str, str] = {}
    drained_since_ms: dict[str, int | None] = {}


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of the command."""

    command: str
    release: str | None
    drain: bool
    allow_downtime: bool
    timeout: float
    settle: float
    progress_file: Path


def _parse_release(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    if text is None:
        return None
    try:
        release = Release.parse(text.removeprefix("v"))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a release, such as {RELEASE}") from None
    return str(release)  # Members report 1.0.0rc2, which the chart spells 1.0.0-rc.2.


@click.command("upgrade")
@click.option("--exec", "command", metavar="COMMAND", required=True, help="The shell command that upgrades one member.")
@click.option(
    "--release",
    metavar="RELEASE",
    callback=_parse_release,
    help="Skip the members that run this release, and expect it afterwards.",
)
@click.option("--drain", is_flag=True, help="Drain a region while its only member is upgraded.")
@click.option("--allow-downtime", is_flag=True, help="Also stop a member that the quorum or a blob depends on.")
@click.option("--timeout", type=Duration(), default="15m", show_default=True, help="How long each wait may take.")
@click.option(
    "--settle", type=Duration(), default="30s", show_default=True, help="How long a member must stay healthy."
)
@click.option(
    "--progress-file",
    type=click.Path(dir_okay=False, path_type=Path),
    default="meridian-upgrade.json",
    show_default=True,
    help="The file that lists the finished members until the upgrade is complete.",
)
@click.option("--dry-run", is_flag=True, help="Show the order and what is in the way, and change nothing.")
@pass_client
@json_option
def upgrade(client: ApiClient, /, dry_run: bool, as_json: bool, **options: object) -> None:
    """Upgrade or restart the members one at a time, with the leader last.

    COMMAND must install the release on the member $MERIDIAN_MEMBER in the region $MERIDIAN_MEMBER_REGION, and restart
    it. It runs only while all other members are healthy, and neither the quorum nor the only copy of a blob depends on
    that member. The member must then come back healthy before the next one starts.

    Exits with code 3 if a wait times out, and with code 1 if COMMAND fails. Run it again to resume.

    \b
    Example:
      meridian cluster upgrade --release 1.0.0rc2 --exec 'ssh "$MERIDIAN_MEMBER" sudo ./install-and-restart'
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    rollout = RollingUpgrade(client, Options(**options))  # type: ignore[arg-type]
    if dry_run:
        _show_plan(rollout, as_json)
        return

    upgraded = rollout.run()
    if as_json:
        show_json({"upgraded": upgraded})
    else:
        click.echo(f"upgraded {format_count(len(upgraded), 'member')}, and all members are healthy")


def _show_plan(rollout: RollingUpgrade, as_json: bool) -> None:
    status = rollout.status()
    rows = []
    for member in rollout.pending(status):
        obstacles = rollout.obstacles(status, member, checks_blobs=not rollout.needs_drain(status, member))
        rows.append({"member": member.member, "role": member.role, "release": member.release, "obstacles": obstacles})

    if as_json:
        show_json({"members": rows})
    elif rows:
        cells = [row | {"obstacles": "; ".join(row["obstacles"])} for row in rows]
        show_table(["member", "role", "release", "obstacles"], cells)
    else:
        click.echo("no member needs an upgrade")
    click.get_current_context().exit(NOT_READY if any(row["obstacles"] for row in rows) else 0)


class RollingUpgrade:
    """One run of the command, which continues from the progress file if there is one."""

    def __init__(self, client: ApiClient, options: Options) -> None:
        self._client = client
        self._options = options
        status = self.status()
        if options.release:
            _check_downgrade(options.release, status.cluster_version)
        self._progress = _load_progress(options, status.cluster_id)

    def status(self) -> ClusterStatus:
        """Query the members."""
        return self._client.call(get_cluster_status, ApiRequest())

    def pending(self, status: ClusterStatus) -> list[MemberRow]:
        """Return the members that still need the upgrade, in order. Edges that are switched off are left out."""
        if release := self._options.release:
            # A member that is down reports no release, so the progress file decides.
            done = {row.member for row in status.members if row.release == release}
            done |= {row.member for row in status.members if not row.release and row.member in self._progress.finished}
        else:
            done = set(self._progress.finished)
        return upgrade_order(status, {row.member for row in status.members if not row.is_switched_off} - done)

    def needs_drain(self, status: ClusterStatus, member: MemberRow) -> bool:
        """Return whether to drain the member's region. A drain that an operator began is left to that operator.

        If the cluster has no quorum without the member, every region is down meanwhile, and a drain would not help.
        """
        if self._options.allow_downtime and member.voter and status.tolerated_failures < 1:
            return False

        is_alone = [row.region for row in status.members].count(member.region) == 1
        has_clients = member.up and member.role not in LIMITED_ROLES
        can_drain = has_clients and len(status.members) > 1 and member.region not in status.drained_regions
        return self._options.drain and is_alone and can_drain

    def obstacles(self, status: ClusterStatus, member: MemberRow, *, checks_blobs: bool = True) -> list[str]:
        """Return the reasons why a member may not be stopped now."""
        name = member.member
        obstacles = stop_obstacles(status, name, allow_downtime=self._options.allow_downtime)
        if obstacles or self._options.allow_downtime or not checks_blobs or not member.release:
            return obstacles

        blobs = self._client.call(get_removal, MemberRequest(member=name)).remaining_blobs
        return [f"{name} has the only copy of {format_count(blobs, 'blob')}"] if blobs else []

    def run(self) -> list[str]:
        """Upgrade the pending members, and return their names. The order follows the leadership if that moves."""
        upgraded = []
        self._save()
        status = self._wait("the cluster does not respond", lambda _: [])
        while pending := self.pending(status):
            self._end_drains(status, keep=pending[0].member)
            status = self._upgrade(status, pending[0])
            upgraded.append(pending[0].member)

        status = self._wait("the upgrade is not complete", _health_problems)
        left_drained = set(status.drained_regions) - self._end_drains(status)
        if pending := self.pending(status):  # A member was rolled back, or has joined, during the last wait.
            member = pending[0]
            expected = f", not {self._options.release}" if self._options.release else ", and was not restarted"
            problem = f"{member.member} runs release {member.release}{expected}"
            raise UpgradeStopped(f"the upgrade is not complete: {problem}. {self._advice()}")
        self._options.progress_file.unlink()
        for region in sorted(left_drained):  # This includes a drain whose response an earlier run did not receive.
            click.echo(f"region {region} stays drained: end that with `meridian region undrain {region}`", err=True)
        return upgraded

    def _upgrade(self, status: ClusterStatus, member: MemberRow) -> ClusterStatus:
        name = member.member
        refusal = f"{name} was not stopped"
        if self.needs_drain(status, member):
            status = self._wait(refusal, lambda now: self.obstacles(now, member, checks_blobs=False))
            if member.region not in status.drained_regions:  # An operator may have drained it during the wait.
                self._begin_drain(member)

        status = self._wait(
            refusal, lambda now: self._drain_obstacles(now, name) or self.obstacles(now, _row(now, name))
        )
        before = _row(status, name)
        click.echo(f"upgrading {name}", err=True)
        variables = {**environment(), "MERIDIAN_MEMBER": name, "MERIDIAN_MEMBER_REGION": member.region}
        command = ["/bin/sh", "-c", self._options.command]
        # Standard output is kept free for --json.
        result = subprocess.run(command, env=variables, stdout=sys.__stderr__, check=False)
        if result.returncode:
            failure = f"the command for {name} failed with exit code {result.returncode}"
            raise click.ClickException(f"{failure}. {self._advice()}")

        release = self._options.release
        failure = f"{name} did not come back"
        status = self._wait(failure, lambda now: return_obstacles(now, before, release), self._options.settle)
        self._progress.finished.append(name)
        self._save()
        click.echo(f"{name} is healthy, and runs release {_row(status, name).release}", err=True)
        return status

    def _begin_drain(self, member: MemberRow) -> None:
        """Drain the member's region, and record the drain once it is known to be this upgrade's."""
        self._progress.drained.pop(member.member, None)  # An operator has ended any earlier drain.
        self._save()
        drain = self._client.call(regions.drain_region, regions.DrainRequest(region=member.region))
        self._progress.drained[member.member] = member.region
        self._progress.drained_since_ms[member.region] = drain.since_ms
        self._save()

    def _is_own_drain(self, region: str) -> bool:
        drain = self._client.call(regions.get_drain, regions.RegionRequest(region=region))
        since_ms = self._progress.drained_since_ms.get(region)
        return since_ms is None or drain.since_ms in (since_ms, None)

    def _drain_obstacles(self, status: ClusterStatus, name: str) -> list[str]:
        region = self._progress.drained.get(name)
        if region not in status.drained_regions or not _row(status, name).up:
            return []
        drain = self._client.call(regions.get_drain, regions.RegionRequest(region=region))
        return [f"the drain of {region} needs {condition}" for condition in drain.waiting_for]

    def _end_drains(self, status: ClusterStatus, keep: str = "") -> set[str]:
        """End this upgrade's drains, except for the member `keep` and for unhealthy members. Return their regions."""
        ended = set()
        for member in status.members:
            region = self._progress.drained.get(member.member)
            if region and member.member != keep and not health_problem(member):
                if self._is_own_drain(region):
                    self._client.call(regions.undrain_region, regions.RegionRequest(region=region))
                    ended.add(region)
                del self._progress.drained[member.member]
                self._save()
                time.sleep(self._options.settle)  # DNS must return to this region before the next one leaves it.
        return ended

    def _wait(
        self, failure: str, check: Callable[[ClusterStatus], list[str]], hold_seconds: float = 0
    ) -> ClusterStatus:
        """Poll until `check` has found no obstacle for `hold_seconds`. Raises UpgradeStopped after the timeout."""
        deadline = clock.monotonic() + self._options.timeout
        clear_since = None
        shown: list[str] = []
        while True:
            started_at = clock.monotonic()
            try:
                status = self.status()
                obstacles = check(status)
            except (ApiUnavailable, RequestFailed) as error:  # The server may be the member that is restarting.
                obstacles = [f"{self._client.server} does not respond: {error.message}"]

            if not obstacles:
                clear_since = clear_since or started_at
                if started_at - clear_since >= hold_seconds:
                    return status
            elif clock.monotonic() >= deadline:
                raise UpgradeStopped(f"{failure}: {'; '.join(obstacles)}. {self._advice()}")
            else:
                clear_since = None
                if obstacles != shown:
                    click.echo(f"waiting, because {'; '.join(obstacles)}", err=True)
            shown = obstacles
            time.sleep(POLL_SECONDS + min(5.0, clock.monotonic() - started_at))  # A busy node is asked less often.

    def _advice(self) -> str:
        drains = "".join(f"Region {region} stays drained. " for region in self._progress.drained.values())
        return f"{drains}Fix the cause, and run this command again to resume"

    def _save(self) -> None:
        path = self._options.progress_file
        temporary = path.with_name(f"{path.name}.new")
        try:
            temporary.write_bytes(msgspec.json.encode(self._progress))
            temporary.replace(path)
        except OSError as error:
            raise click.ClickException(f"cannot write the progress file {path}: {error.strerror}") from error


def _check_downgrade(release: str, cluster_version: int) -> None:
    """Refuse a release that is known to be too old for the cluster version."""
    first_release = FIRST_RELEASES.get(cluster_version)
    if first_release and Release.parse(release) < Release.parse(first_release):
        advice = f"Choose release {first_release} or later"
    elif cluster_version > max(FIRST_RELEASES) and Release.parse(release) <= Release.parse(RELEASE):
        advice = f"Choose a release after {RELEASE}"
    else:
        return

    raise click.ClickException(
        f"release {release} cannot run at cluster version {cluster_version}, which cannot be lowered. {advice}"
    )


def _load_progress(options: Options, cluster_id: str) -> _Progress:
    path = options.progress_file
    try:
        progress = msgspec.json.decode(path.read_bytes(), type=_Progress)
    except FileNotFoundError:
        return _Progress(cluster_id, options.release)
    except (OSError, msgspec.DecodeError) as error:
        raise click.ClickException(f"cannot read the progress file {path}: {error}. Delete it to start over") from error

    if progress.cluster_id != cluster_id:
        raise click.ClickException(f"{path} belongs to another cluster: delete it, or pass --progress-file")
    if progress.release != options.release:  # A rollback starts over, but must still end the drains.
        return msgspec.structs.replace(progress, release=options.release, finished=[])
    click.echo(f"resuming from {path}, with these members finished: {', '.join(progress.finished) or 'none'}", err=True)
    return progress


def _row(status: ClusterStatus, name: str) -> MemberRow:
    for member in status.members:
        if member.member == name:
            return member
    raise click.ClickException(f"{name} has left the cluster: run this command again to resume")


def _health_problems(status: ClusterStatus) -> list[str]:
    expected = [row for row in status.members if not row.is_switched_off]
    return [problem for problem in map(health_problem, expected) if problem]
