"""The state of mirrors. The member that runs a mirror writes it to a file, from which its gateways report it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from consensus.state.resources import StoredResource, list_resources
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.this_member import ThisMember
from node.features.registries.mirrors.kinds import MIRROR, Mirror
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
        error: The reason of the latest failure, while the state is "failing".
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
    return [(e, msgspec.convert(MIRROR.without_secrets(e.spec), Mirror)) for e in list_resources(txn, MIRROR.name)]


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

    def visible(problems: tuple[MirrorProblem, ...]) -> tuple[MirrorProblem, ...]:
        allows = services.caller.allows
        actions = (Action.PULL, Action.AUDIT)
        return tuple(e for e in problems if any(allows(action, e.image.partition(":")[0]) for action in actions))

    mirrors = await services.read(read_mirrors)
    items = []
    replies = await services.cluster.call_all(mirror_report, NoArguments()) if mirrors else []
    reported = {(e.name, e.version): e for reply in replies if isinstance(reply, MirrorReport) for e in reply.mirrors}
    for stored, spec in mirrors:
        found = reported.get((stored.name, stored.version)) or MirrorStatus(
            name=stored.name, version=stored.version, target=spec.target, state="paused" if spec.paused else "waiting"
        )
        failed = visible(found.failed_images)
        skipped = visible(found.skipped_images)
        items.append(msgspec.structs.replace(found, failed_images=failed, skipped_images=skipped))
    return Page(items=tuple(items), next=None)


def _report_file(this_member: ThisMember) -> Path:
    return this_member.state_dir.with_name("mirrors")


def _read_report(this_member: ThisMember) -> tuple[MirrorStatus, ...]:
    with suppress(OSError, msgspec.DecodeError):
        if abs(clock.wall_ms() - 1000 * _report_file(this_member).stat().st_mtime) < MAX_REPORT_AGE_MS:
            return msgspec.json.decode(_report_file(this_member).read_bytes(), type=tuple[MirrorStatus, ...])
    return ()
