"""The record of each region's last warming job.

The log has a job's start and its end. The progress in between is a file on the leader, so that it causes no events.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.internal_kinds import InternalKind
from node.cluster.calls import MemberContext, peer_call
from node.features.operations.warming.schemas import Warming, WarmingProgress
from node.schemas.base import Schema

WARMINGS = InternalKind("RegionWarming", Warming)  # By region.


class ProgressQuery(Schema, frozen=True):
    """A request for the progress of the job whose resource has this version."""

    version: int


class ProgressReply(Schema, frozen=True):
    """The progress of a job, or None if the member does not run it or has no plan yet."""

    member: str
    region: str
    progress: WarmingProgress | None


def write_job(job: Warming, expected_version: int) -> ResourceWrite:
    """Return the write that stores a job, unless its region's resource has another version."""
    return WARMINGS.write(job.region, job, expected_version)


def progress_file(data_dir: Path, version: int) -> Path:
    """Return the file with the progress of the job whose resource has this version."""
    return data_dir / f"warming-{version}.json"


def remove_progress_files(data_dir: Path) -> None:
    """Remove the files that a crash has left behind. This blocks."""
    for file in data_dir.glob("warming-*.json*"):
        file.unlink(missing_ok=True)


@peer_call("warming/progress", needs_store=False)
async def warming_progress(context: MemberContext, query: ProgressQuery) -> ProgressReply:
    """Return the progress of a job that the member runs."""
    this_member = context.this_member
    progress = None
    with suppress(OSError, *DECODE_ERRORS):
        content = await asyncio.to_thread(progress_file(this_member.state_dir.parent, query.version).read_bytes)
        progress = msgspec.json.decode(content, type=WarmingProgress)
    return ProgressReply(this_member.member, this_member.region, progress)
