"""The identity of a Raft member, and the check that its log is not a copy.

Raft is safe only if a member never forgets a vote or an entry. The member id is therefore stored in the directory of
the log, so that a node that loses its log also loses its id. The fingerprint file in that directory records its own
inode and creation time, which no file-level copy preserves.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS, LogCorrupt, MemberHalted
from consensus.model.members import JoinRole, Member
from consensus.system import atomic_file, disk, entropy
from consensus.system.directories import make_directory

Position = tuple[int, int]  # A member's term, and an index up to which its log is committed and durable.

MEMBER_FILE = "member"
FINGERPRINT_FILE = "fingerprint"


@dataclass(frozen=True, slots=True)
class RaftIdentity:
    """The description that a node gives of itself.

    Attributes:
        member: Its name, id, region and addresses.
        role: The role that it asks for if it has to join.
    """

    member: Member
    role: JoinRole = "auto"


class StoredIdentity(msgspec.Struct, frozen=True):
    """The content of the member file."""

    id: str


def load_identity(directory: Path) -> StoredIdentity:
    """Read the identity of the log in `directory`, or create one durably.

    Raises:
        LogCorrupt: the file is corrupt.
        OSError: the file cannot be read or written.
    """
    path = directory / MEMBER_FILE
    make_directory(directory)
    try:
        return msgspec.json.decode(path.read_bytes(), type=StoredIdentity)
    except FileNotFoundError:
        identity = StoredIdentity(entropy.token_bytes(8).hex())
    except DECODE_ERRORS as error:
        raise LogCorrupt(f"{path} is corrupt. Run `meridian admin rejoin` on this node.") from error
    atomic_file.put(path, msgspec.json.encode(identity))
    return identity


class _FingerprintData(msgspec.Struct, frozen=True):
    file: tuple[int, int]
    positions: dict[str, Position]


class Fingerprint:
    """The fingerprint file of a log. It also stores the highest position that each peer is known to have reached.

    The file is replaced while the log grows, so that a copy is also recognized if it overwrites the files in place.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FINGERPRINT_FILE
        self._lock = threading.Lock()

    def check(self) -> dict[str, Position]:
        """Check that the log is the original, and return the stored positions, keyed by member id.

        Raises:
            MemberHalted: the directory is a copy.
            OSError: the file cannot be read.
        """
        try:
            data = msgspec.json.decode(self._path.read_bytes(), type=_FingerprintData)
        except FileNotFoundError:
            return {}
        except DECODE_ERRORS:
            data = None
        if data is None or data.file != disk.file_identity(self._path):
            raise MemberHalted(
                "copied",
                f"{self._path.parent} is a copy, so this member may have lost votes and writes that it acknowledged",
            )
        return data.positions

    def renew(self, positions: Mapping[str, Position]) -> None:
        """Replace the file durably, which makes all existing copies of the directory invalid. Thread-safe.

        Raises:
            OSError: the file cannot be written. The previous one stays valid.
        """
        with self._lock:
            temporary = atomic_file.temporary_path(self._path)
            temporary.touch(0o600)
            data = _FingerprintData(disk.file_identity(temporary), dict(positions))
            atomic_file.put(self._path, msgspec.json.encode(data))
