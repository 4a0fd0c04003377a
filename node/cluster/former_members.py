"""The pulls and audit records of removed members: where they are kept, and which of them are lost.

Each member has its own. An orderly removal copies them to a member that stays, below
`former/<region>.<name>.<id>/` in the layout of a data directory. Any other removal leaves a gap.
"""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.model.members import Member
from consensus.state.read.cluster import get_membership
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.view import ReadTxn

FORMER_DIRECTORY = "former"


class Handover(msgspec.Struct, frozen=True):
    """The record that the files of a member have been copied to `holder`."""

    holder: str


HANDOVERS = InternalKind("Handover", Handover)  # By the id of the member that has left.


class RecordGap(NamedTuple):
    """A member that was removed at `until_ms` without its files."""

    member: str
    until_ms: int


class FormerMember(NamedTuple):
    """The files of a removed member that this one keeps."""

    region: str
    directory: Path


def directory_of(member: Member) -> str:
    """Return the directory for the files of a leaving member, relative to a data directory."""
    return f"{FORMER_DIRECTORY}/{member.region}.{member.name}.{member.id}"


def former_members(data_dir: Path) -> list[FormerMember]:
    """Return the former members whose files a data directory has. This blocks."""
    with suppress(FileNotFoundError):
        directories = sorted((data_dir / FORMER_DIRECTORY).iterdir())
        return [FormerMember(directory.name.partition(".")[0], directory) for directory in directories]
    return []


def record_gaps(txn: ReadTxn, since_ms: int = 0) -> list[RecordGap]:
    """Return the members that were removed after a Unix time, and whose files are lost, oldest first."""
    membership = get_membership(txn)
    if membership is None:
        return []

    gaps = {
        RecordGap(removed.member.name, 1000 * membership.revoked.get(removed.member.name, 0))
        for removed in membership.removed
        if HANDOVERS.get(txn, removed.member.id) is None
    }
    return sorted((gap for gap in gaps if gap.until_ms > since_ms), key=lambda gap: gap.until_ms)
