"""The last step of an orderly removal: the member's pull times go to the log, and its records to a member that stays.

The leader reads each file from the leaving member and appends it at the other. See `node.cluster.former_members`.
"""

from __future__ import annotations

import asyncio
import os
import zlib
from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.members import Member, Membership
from consensus.state.commands.resources import WriteResources
from consensus.system import sqlite
from node.cluster.calls import MemberContext, MemberReply, PeerCall, peer_call
from node.cluster.client import UnreachableMember
from node.cluster.former_members import FORMER_DIRECTORY, HANDOVERS, Handover, directory_of
from node.errors import Conflict
from node.features.identity.pulls.file import wait_for_gateways, with_file
from node.features.lifecycle.retention.pulls import log_pulls_of
from node.features.operations.members.handover_files import rename_file, replace_end
from node.management.controllers import ControllerContext
from node.replicator.incoming import USAGE_FILE
from node.schemas.base import Schema
from node.telemetry.audit import AUDIT_DIRECTORY

MAX_PART_BYTES = 150_000  # Compressed. With base64 this fits in a reply between members.
READ_BYTES = 1024 * 1024
SNAPSHOT_FILE = f"{USAGE_FILE}.handover"

_SEGMENT = "[A-Za-z0-9][A-Za-z0-9._-]*"
_FILE = rf"({AUDIT_DIRECTORY}/{_SEGMENT}/[0-9]+\.jsonl|{USAGE_FILE}(\.handover)?)"
_ReadPath = Annotated[str, Meta(pattern=rf"^({FORMER_DIRECTORY}/{_SEGMENT}/)?{_FILE}\Z")]
_WritePath = Annotated[str, Meta(pattern=rf"^{FORMER_DIRECTORY}/{_SEGMENT}/{_FILE}\Z")]


class FilesRequest(Schema, frozen=True):
    """A request for the list of a member's files. With `takes_snapshot`, it includes a new copy of the consumers."""

    takes_snapshot: bool = False


class FileList(Schema, frozen=True):
    """The sizes of a member's files by their paths in its data directory."""

    member: str
    region: str
    sizes: dict[str, int]


class PartRequest(Schema, frozen=True):
    """A request for the bytes of a file from an offset on."""

    path: _ReadPath
    offset: Annotated[int, Meta(ge=0)]


class FilePart(Schema, frozen=True):
    """Some bytes of a file, compressed with zlib. `size_bytes` is their own size, which is 0 at the end."""

    member: str
    region: str
    content: bytes = b""
    size_bytes: int = 0
    modified: float = 0.0


class PartWrite(Schema, frozen=True):
    """A request to replace the end of a file, and then to give it the name `final_path` if that is set."""

    path: _WritePath
    offset: Annotated[int, Meta(ge=0)]
    part: FilePart
    final_path: _WritePath | None = None


@peer_call("handover/files", processing_seconds=lambda _: 60.0, needs_store=False)
async def list_files(context: MemberContext, request: FilesRequest) -> FileList:
    """List the member's audit files, and the files that it keeps for former members."""
    member = context.this_member
    data_dir = member.state_dir.parent
    patterns = [f"{AUDIT_DIRECTORY}/*/*.jsonl", f"{FORMER_DIRECTORY}/*/{AUDIT_DIRECTORY}/*/*.jsonl"]
    patterns.append(f"{FORMER_DIRECTORY}/*/{USAGE_FILE}")
    if request.takes_snapshot:
        snapshot = data_dir / SNAPSHOT_FILE
        await wait_for_gateways()
        await asyncio.to_thread(snapshot.unlink, missing_ok=True)
        await with_file(data_dir, lambda connection: connection.execute("VACUUM INTO ?", (str(snapshot),)).fetchall())
        patterns.append(SNAPSHOT_FILE)

    def find_sizes() -> dict[str, int]:
        paths = [path for pattern in patterns for path in data_dir.glob(pattern)]
        return {str(path.relative_to(data_dir)): path.stat().st_size for path in paths}

    return FileList(member.member, member.region, await asyncio.to_thread(find_sizes))


@peer_call("handover/reads", needs_store=False)
async def read_part(context: MemberContext, request: PartRequest) -> FilePart:
    """Return the next bytes of one of the member's files."""
    member = context.this_member

    def read() -> FilePart:
        try:
            with (member.state_dir.parent / request.path).open("rb") as file:
                content = os.pread(file.fileno(), READ_BYTES, request.offset)
                modified = os.fstat(file.fileno()).st_mtime
        except FileNotFoundError:  # It has just expired.
            return FilePart(member.member, member.region)

        compressed = zlib.compress(content)
        while len(compressed) > MAX_PART_BYTES:
            content = content[: len(content) // 2]
            compressed = zlib.compress(content)
        return FilePart(member.member, member.region, compressed, len(content), modified)

    return await asyncio.to_thread(read)


@peer_call("handover/writes", processing_seconds=lambda _: 10.0, needs_store=False)
async def write_part(context: MemberContext, request: PartWrite) -> FilePart:
    """Durably write a part of a former member's file."""
    member = context.this_member
    content = zlib.decompressobj().decompress(request.part.content, READ_BYTES)
    path = member.state_dir.parent / request.path
    await asyncio.to_thread(replace_end, path, request.offset, content, request.part.modified)
    if request.final_path:
        await asyncio.to_thread(rename_file, path, member.state_dir.parent / request.final_path)
    return FilePart(member.member, member.region)


async def hand_over(context: ControllerContext, membership: Membership, leaving: Member, reachable: set[str]) -> None:
    """Save all that only a leaving member knows, and record that. A repetition continues the audit files.

    Raises:
        Conflict: a member has failed to respond.
    """
    staying = [member for member in membership.members if member.is_full_region and not member.leaving]
    candidates = [member for member in staying if member.name in reachable]
    if not candidates:
        raise Conflict(f"no member that stays can take the audit records of {leaving.name}")
    holder = min(candidates, key=lambda member: (member.region != leaving.region, member.name)).name

    # The member goes on serving, so a second, short pass follows.
    for takes_snapshot in (False, True):
        files = await _call(context, leaving.name, list_files, FilesRequest(takes_snapshot))
        copied = await _call(context, holder, list_files, FilesRequest())
        for path, size_bytes in files.sizes.items():
            target = path if path.startswith(f"{FORMER_DIRECTORY}/") else f"{directory_of(leaving)}/{path}"
            if copied.sizes.get(target) != size_bytes:
                offset = copied.sizes.get(target, 0) if path.endswith(".jsonl") else 0
                await _copy_file(context, leaving.name, PartRequest(path, offset), holder, target)

    if not await log_pulls_of(context, leaving.name):
        raise Conflict(f"the recent pulls of {leaving.name} could not be read")
    await context.propose_or_raise(WriteResources((HANDOVERS.write(leaving.id, Handover(holder)),)))


async def _copy_file(context: ControllerContext, source: str, first: PartRequest, holder: str, target: str) -> None:
    """Copy a file to its end. A database gets its name only when it is whole."""
    is_database = not target.endswith(".jsonl")
    directory = target.rpartition("/")[0]
    write = partial(PartWrite, f"{directory}/{SNAPSHOT_FILE}" if is_database else target)
    offset = first.offset
    while True:
        part = await _call(context, source, read_part, PartRequest(first.path, offset))
        if not part.size_bytes:
            break
        await _call(context, holder, write_part, write(offset, part))
        offset += part.size_bytes
        if not is_database and part.size_bytes < MAX_PART_BYTES // 2:  # A busy member keeps appending.
            break

    if is_database and offset:
        await _call(context, holder, write_part, write(offset, part, f"{directory}/{USAGE_FILE}"))


async def _call[Q: Schema, R: MemberReply](
    context: ControllerContext, member: str, call: PeerCall[MemberContext, Q, R], request: Q
) -> R:
    try:
        (reply,) = await context.cluster.call_each([member], call, request)
    except (OSError, sqlite.Error) as error:
        raise Conflict(f"{member} cannot read or write the audit records to hand over: {error}") from error
    if isinstance(reply, UnreachableMember):
        raise Conflict(f"{member} failed during the handover of audit records: {reply.reason}")
    return reply
