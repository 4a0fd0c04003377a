"""The exchange of blob pulls within a region. A blob that one member received can be pulled through another."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from consensus.system import sqlite
from node.cluster.calls import MemberContext, peer_call
from node.http.errors import Overloaded
from node.replicator import incoming
from node.replicator.incoming import USAGE_FILE, BlobRead
from node.schemas.base import Schema

PAGE_SIZE = 1000


class BlobReadsRequest(Schema, frozen=True):
    """A request for the reads that follow the `last_id` of an earlier reply."""

    after: Annotated[int, Meta(ge=0, le=2**62)]


class BlobReads(Schema, frozen=True):
    """Up to PAGE_SIZE blobs that clients have pulled from a member."""

    member: str
    region: str
    reads: tuple[BlobRead, ...]
    last_id: int


@peer_call("usage/blob-reads")
async def list_blob_reads(context: MemberContext, request: BlobReadsRequest) -> BlobReads:
    """Return a page of the blobs that clients have pulled from this member in the last day."""
    member = context.this_member
    try:
        reads, last_id = await asyncio.to_thread(_read_page, member.state_dir.parent, request.after)
    except sqlite.Error as error:
        raise Overloaded("the usage file is not available; retry later") from error
    return BlobReads(member.member, member.region, tuple(reads), last_id)


def _read_page(data_dir: Path, after: int) -> tuple[list[BlobRead], int]:
    with closing(sqlite.connect(data_dir / USAGE_FILE)) as connection:
        incoming.create_tables(connection)
        return incoming.reads_after(connection, after, PAGE_SIZE)
