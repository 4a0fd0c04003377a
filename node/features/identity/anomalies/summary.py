"""Summaries of audit records, and the call that returns those of a member's newest records."""

import asyncio
import ipaddress
import os
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS
from node.access import ANONYMOUS
from node.cluster.calls import MemberContext, peer_call
from node.features.identity.audit.chain import MAX_REPLY_BYTES
from node.features.identity.audit.files import START, Position
from node.schemas.base import Schema
from node.telemetry.audit import AUDIT_DIRECTORY, AuditRecord, audit_files

MAX_BYTES = {"pulls": 8 * 1024**2, "access": 1024**2, "denials": 1024**2, "failed-logins": 1024**2}  # Per call.
HASH_VALUES = 16_384  # Repositories are counted by their hashes, so a count of several hundred is about 1 % too low.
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
    found: dict[tuple[str, str], ActivitySummary] = {}
    for record in (each for each in records if not each.principal.startswith("system:")):
        key = (record.principal, record.region)
        is_anonymous = record.principal == ANONYMOUS
        summary = found.get(key) or found.setdefault(key, ActivitySummary(*key))
        summary.deletes += record.type in ("tag.deleted", "manifest.deleted")
        summary.denials += record.type in ("request.denied", "login.failed")
        if record.type == "manifest.pulled" and not is_anonymous and len(summary.repositories) < 2000:
            summary.repositories.add(zlib.crc32(record.repository.encode()) % HASH_VALUES)
        # Anyone can cause a failed login, so its address is not one of the principal's.
        if record.type != "login.failed" and not is_anonymous and len(summary.networks) < 32:
            summary.networks.update(_networks(record.address.removeprefix("::ffff:")))
    return [*found.values()]


@lru_cache(maxsize=8192)
def _networks(address: str) -> tuple[str, ...]:
    """Return the /16 or, for IPv6, the /32. A provider moves its customers among the smaller networks within those."""
    with suppress(ValueError):
        return (str(ipaddress.ip_network((address, 32 if ":" in address else 16), strict=False)),)
    return ()


@peer_call("anomalies/activity")
async def recent_activity(context: MemberContext, cursor: ActivityCursor) -> MemberActivity:
    """Summarize the records that the member has written since the cursor. If they are too many, some are skipped."""
    root = context.this_member.state_dir.parent / AUDIT_DIRECTORY
    positions = dict(cursor.positions)
    size = 0
    found = await asyncio.to_thread(summarize, (each for name in MAX_BYTES for each in _tail(root / name, positions)))
    found.sort(key=lambda each: -len(each.repositories) - each.denials)
    kept = tuple(each for each in found if (size := size + len(msgspec.json.encode(each))) < MAX_REPLY_BYTES)
    return MemberActivity(context.this_member.member, context.this_member.region, kept, ActivityCursor(positions))


def _tail(directory: Path, positions: dict[str, Position]) -> Iterator[AuditRecord]:
    """Yield the newest records after a category's position, except for those of blobs, and advance the position."""
    name = directory.name
    budget = MAX_BYTES[directory.name] if directory.name in positions else 0
    after = positions.setdefault(name, START)
    for file in reversed([each for each in audit_files(directory) if int(each.stem) >= after[0]]):
        with suppress(FileNotFoundError), file.open("rb") as stream:
            size = stream.seek(0, os.SEEK_END)
            start = stream.seek(max(min(after[1], size) if int(file.stem) == after[0] else 0, size - budget))
            *lines, unfinished = stream.read(size - start).split(b"\n")
            positions[name] = max(positions[name], (int(file.stem), size - len(unfinished)))
            budget -= size - start
            for line in (each for each in lines if b'"type":"blob.' not in each):
                with suppress(*DECODE_ERRORS):
                    yield _decode(line)
