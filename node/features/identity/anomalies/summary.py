"""Summaries of audit records, and the call that returns those of a member's newest records."""

import asyncio
import ipaddress
import os
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS
from node.access import ANONYMOUS
from node.cluster.calls import MemberContext, peer_call
from node.features.identity.audit.chain import MAX_REPLY_BYTES
from node.features.identity.audit.files import START, Position
from node.schemas.base import Schema
from node.telemetry.audit import AUDIT_DIRECTORY, AuditRecord, audit_files

MAX_BYTES = {  # Per call. Busy accounts have their own categories, so they cannot make it skip the others' records.
    "pulls": 8 * 1024**2,
    "busy-pulls": 8 * 1024**2,
    "access": 1024**2,
    "denials": 1024**2,
    "busy": 2 * 1024**2,
    "failed-logins": 1024**2,
}
HASH_VALUES = 16_384  # Repositories are counted by their hashes, so a count of several hundred is about 1 % too low.
MAX_SUMMARY_REPOSITORIES = 2000
MAX_SUMMARY_NETWORKS = 32

_decode = msgspec.json.Decoder(AuditRecord).decode


class ActivitySummary(msgspec.Struct, array_like=True):
    """A few seconds of one principal's activity in one region. `repositories` has the hashes of those it pulled."""

    principal: str
    region: str
    networks: set[str] = set()
    repositories: set[int] = set()
    deletes: int = 0
    denials: int = 0


class ActivityCursor(Schema, frozen=True):
    """The positions after which to read, by category. A category without one is read from its current end."""

    positions: dict[str, Position] = msgspec.field(default_factory=dict)


class MemberActivity(Schema, frozen=True):
    """The activity on one member."""

    member: str
    region: str
    summaries: tuple[ActivitySummary, ...] = ()
    cursor: ActivityCursor = ActivityCursor()


def summarize(records: Iterable[AuditRecord]) -> list[ActivitySummary]:
    """Summarize records by principal and region. Those of the cluster's own components are ignored."""
    summaries: dict[tuple[str, str], ActivitySummary] = {}
    for record in records:
        if record.principal.startswith("system:"):
            continue
        key = (record.principal, record.region)
        if key not in summaries:
            summaries[key] = ActivitySummary(record.principal, record.region)
        _add_record(summaries[key], record)
    return list(summaries.values())


def _add_record(summary: ActivitySummary, record: AuditRecord) -> None:
    if record.type in ("tag.deleted", "manifest.deleted"):
        summary.deletes += 1
    if record.type in ("request.denied", "login.failed"):
        summary.denials += 1
    if record.principal == ANONYMOUS:
        return

    if record.type == "manifest.pulled" and len(summary.repositories) < MAX_SUMMARY_REPOSITORIES:
        summary.repositories.add(zlib.crc32(record.repository.encode()) % HASH_VALUES)
    # Anyone can cause a failed login, so its address is not one of the principal's.
    if record.type != "login.failed" and len(summary.networks) < MAX_SUMMARY_NETWORKS:
        network = _network_of(record.address.removeprefix("::ffff:"))
        if network:
            summary.networks.add(network)


@lru_cache(maxsize=8192)
def _network_of(address: str) -> str | None:
    """Return the /16 or, for IPv6, the /32. A provider moves its customers among the smaller networks within those."""
    prefix_length = 32 if ":" in address else 16
    try:
        return str(ipaddress.ip_network((address, prefix_length), strict=False))
    except ValueError:
        return None


@peer_call("anomalies/activity")
async def recent_activity(context: MemberContext, cursor: ActivityCursor) -> MemberActivity:
    """Summarize the records that the member has written since the cursor. If they are too many, some are skipped."""
    root = context.this_member.state_dir.parent / AUDIT_DIRECTORY
    positions = dict(cursor.positions)
    records = chain.from_iterable(_tail(root / category, positions) for category in MAX_BYTES)
    summaries = await asyncio.to_thread(summarize, records)  # The files are read in that thread too.
    kept = tuple(_most_active(summaries))
    return MemberActivity(context.this_member.member, context.this_member.region, kept, ActivityCursor(positions))


def _most_active(summaries: list[ActivitySummary]) -> Iterator[ActivitySummary]:
    """Yield the summaries with the most pulled repositories and denials, as long as they fit in a reply."""
    size_bytes = 0
    for summary in sorted(summaries, key=lambda summary: len(summary.repositories) + summary.denials, reverse=True):
        size_bytes += len(msgspec.json.encode(summary))
        if size_bytes >= MAX_REPLY_BYTES:
            return
        yield summary


def _tail(directory: Path, positions: dict[str, Position]) -> Iterator[AuditRecord]:
    """Yield the newest records after a category's position, except for those of blobs, and advance the position."""
    category = directory.name
    budget = MAX_BYTES[category] if category in positions else 0
    first_number, first_offset = positions.setdefault(category, START)
    files = [file for file in audit_files(directory) if int(file.stem) >= first_number]

    for file in reversed(files):
        number = int(file.stem)
        with suppress(FileNotFoundError), file.open("rb") as stream:
            size = stream.seek(0, os.SEEK_END)
            first_unread = min(first_offset, size) if number == first_number else 0
            start = stream.seek(max(first_unread, size - budget))
            *lines, unfinished = stream.read(size - start).split(b"\n")

            positions[category] = max(positions[category], (number, size - len(unfinished)))
            budget -= size - start
            yield from _decode_except_blobs(lines)


def _decode_except_blobs(lines: list[bytes]) -> Iterator[AuditRecord]:
    for line in lines:
        if b'"type":"blob.' not in line:
            with suppress(*DECODE_ERRORS):
                yield _decode(line)
