"""The state of mirrors. The member that runs a mirror writes it to a file, from which its gateways report it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from consensus.model.resource_index import StoredResource
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import UnreachableMember
from node.cluster.outbound_pause import RESUME_ADVICE, pausing_backup
from node.cluster.this_member import ThisMember
from node.features.external.mirrors.kinds import MIRROR, Mirror
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Page, Time
from node.schemas.base import NoArguments, Schema

MAX_LISTED = 20
MAX_REPORT_AGE_MS = 15_000  # An older report was left by a process that has ended.


class MirrorProblem(Schema, frozen=True):
    """A tag that was not mirrored, as `repository:tag`, and the reason."""

    image: str
    reason: str


class MirrorStatus(Schema, frozen=True, kw_only=True):
    """The state of a mirror. It can be a second behind, and starts afresh when another member takes over.

    Attributes:
        version: The version of the resource.
        target: The host and the prefix.
        state: "waiting" means that no reachable member runs the current version of the mirror.
        member: The member that sends the images.
        backlog: The approximate number of tags that have yet to be compared with the target, and copied if they differ.
        failing_since: The time of the oldest failure that has not been resolved, or null.
        error: The reason why the state is "failing" or "waiting", or "paused" after a restore.
        failed: The number of tags whose copy has failed and will be retried, up to 10,000.
        skipped: The number of tags that must not or cannot be copied, up to 10,000.
        failed_images, skipped_images: The latest 20 of each, without the repositories that the caller may not see.
    """

    name: str
    version: int
    target: str
    state: Literal["ok", "copying", "failing", "paused", "waiting"]
    member: str = ""
    backlog: int = 0
    failing_since: Time | None = None
    error: str = ""
    failed: int = 0
    skipped: int = 0
    failed_images: tuple[MirrorProblem, ...] = ()
    skipped_images: tuple[MirrorProblem, ...] = ()


class MirrorReport(Schema, frozen=True):
    """The mirrors that a member runs."""

    member: str
    region: str
    mirrors: tuple[MirrorStatus, ...] = ()


def read_mirrors(txn: ReadTxn) -> list[tuple[StoredResource, Mirror]]:
    """Return each mirror as it is stored, and its spec without the secrets."""
    return [
        (stored, msgspec.convert(MIRROR.without_secrets(stored.spec), Mirror))
        for stored in list_resources(txn, MIRROR.name)
    ]


def reported_statuses(replies: Iterable[MirrorReport | UnreachableMember]) -> Iterator[MirrorStatus]:
    """Yield the status of each mirror that one of the responding members runs."""
    for reply in replies:
        if isinstance(reply, MirrorReport):
            yield from reply.mirrors


def write_report(this_member: ThisMember, mirrors: list[MirrorStatus]) -> None:
    """Replace this member's report, without fsync. Raises OSError."""
    if not mirrors:
        _report_file(this_member).unlink(missing_ok=True)
        return
    temporary = _report_file(this_member).with_suffix(".new")
    temporary.write_bytes(msgspec.json.encode(mirrors))
    temporary.rename(_report_file(this_member))


@peer_call("mirrors")
async def mirror_report(context: MemberContext, _: NoArguments) -> MirrorReport:
    """Return the mirrors that this member runs."""
    return MirrorReport(
        member=context.this_member.member,
        region=context.this_member.region,
        mirrors=await asyncio.to_thread(_read_report, context.this_member),
    )


@operation("GET", "/mirrors", Action.INSPECT)
async def list_mirrors(services: Services, _: ApiRequest) -> Page[MirrorStatus]:
    """List the state of all mirrors."""

    def is_visible(problem: MirrorProblem) -> bool:
        repository, _, _ = problem.image.partition(":")
        return services.caller.allows(Action.PULL, repository) or services.caller.allows(Action.AUDIT, repository)

    mirrors, restored_backup = await services.read(lambda txn: (read_mirrors(txn), pausing_backup(txn)))
    reason = f"the cluster has been restored. {RESUME_ADVICE}" if restored_backup else "no reachable member runs it yet"
    replies = await services.cluster.call_all(mirror_report, NoArguments()) if mirrors else []
    reported = {(status.name, status.version): status for status in reported_statuses(replies)}

    statuses = []
    for stored, spec in mirrors:
        found = reported.get((stored.name, stored.version)) or MirrorStatus(
            name=stored.name,
            version=stored.version,
            target=spec.target,
            state="paused" if spec.paused or restored_backup else "waiting",
            error="" if spec.paused else reason,
        )
        failed = tuple(filter(is_visible, found.failed_images))
        skipped = tuple(filter(is_visible, found.skipped_images))
        statuses.append(msgspec.structs.replace(found, failed_images=failed, skipped_images=skipped))
    return Page(items=tuple(statuses), next=None)


def _report_file(this_member: ThisMember) -> Path:
    return this_member.state_dir.with_name("mirrors")


def _read_report(this_member: ThisMember) -> tuple[MirrorStatus, ...]:
    path = _report_file(this_member)
    with suppress(OSError, msgspec.DecodeError):
        age_ms = clock.wall_ms() - 1000 * path.stat().st_mtime
        if abs(age_ms) < MAX_REPORT_AGE_MS:
            return msgspec.json.decode(path.read_bytes(), type=tuple[MirrorStatus, ...])
    return ()
