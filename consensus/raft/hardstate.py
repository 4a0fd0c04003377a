"""A member's persistent Raft state apart from its entries: the term, the vote and the snapshot base.

The state is one small file that is replaced atomically. The file is synced and renamed, and its directory is synced,
before anything depends on the new content.
"""

from __future__ import annotations

import contextlib
import zlib
from dataclasses import dataclass, replace
from pathlib import Path

import msgpack

from consensus.errors import LogCorrupt, LogUnavailable
from consensus.system import atomic_file

HARD_STATE_FILE = "hardstate"
_MAGIC = b"MRDNHS1\n"
_CHECKSUM_BYTES = 4


@dataclass(frozen=True, slots=True)
class HardStateData:
    """The content of the hard state file.

    `base` is the (index, term) of the last entry in the snapshot from which this member's state was installed, or (0,
    0) if there was none.
    """

    term: int = 0
    voted_for: str | None = None
    base: tuple[int, int] = (0, 0)


class HardState:
    """The hard state file in one directory. Use it from one thread only."""

    def __init__(self, directory: Path, stored: HardStateData) -> None:
        self._directory = directory
        self.stored = stored

    @classmethod
    def open(cls, directory: Path) -> HardState:
        """Read the hard state in `directory`, or start with an empty one if there is no file.

        Call this after `Wal.open` on the same directory, which syncs the directory. The previous process may have been
        killed between renaming the file and syncing the directory.

        Raises:
            LogCorrupt: the file is corrupt. There is no fallback, because a member that lost its vote could vote twice.
            LogUnavailable: the disk failed.
        """
        path = directory / HARD_STATE_FILE
        try:
            return cls(directory, _decode(path, path.read_bytes()))
        except FileNotFoundError:
            return cls(directory, HardStateData())
        except OSError as error:
            raise LogUnavailable(f"cannot read {path}: {error}") from error

    def save_vote(self, term: int, voted_for: str | None) -> None:
        """Store the term and the vote durably.

        Raises LogUnavailable on failure, after which the member must stop.
        """
        self._store(replace(self.stored, term=term, voted_for=voted_for))

    def set_snapshot_base(self, base: tuple[int, int]) -> None:
        """Store the snapshot base durably.

        Raises LogUnavailable on failure, after which the member must stop.
        """
        self._store(replace(self.stored, base=base))

    def _store(self, stored: HardStateData) -> None:
        content = msgpack.packb([stored.term, stored.voted_for, stored.base], use_bin_type=True)
        checksum = zlib.crc32(content).to_bytes(_CHECKSUM_BYTES, "little")
        try:
            atomic_file.put(self._directory / HARD_STATE_FILE, _MAGIC + checksum + content)
        except OSError as error:
            raise LogUnavailable(f"cannot save the Raft term and vote in {self._directory}: {error}") from error
        self.stored = stored


def _decode(path: Path, content: bytes) -> HardStateData:
    start = len(_MAGIC) + _CHECKSUM_BYTES
    checksum = content[len(_MAGIC) : start]
    body = content[start:]
    if content[: len(_MAGIC)] == _MAGIC and zlib.crc32(body).to_bytes(_CHECKSUM_BYTES, "little") == checksum:
        # Treat an intact file in another version's format as corrupt.
        with contextlib.suppress(ValueError, TypeError, msgpack.UnpackException):
            term, voted_for, (base, base_term) = msgpack.unpackb(body, use_list=False, raw=False)
            if {type(term), type(base), type(base_term)} == {int} and isinstance(voted_for, str | None):
                return HardStateData(term, voted_for, (base, base_term))

    raise LogCorrupt(
        f"{path} is corrupt. It records this member's Raft vote, which cannot be reconstructed safely. Run "
        "`meridian admin rejoin` on this node. See docs/how-to/recover-a-node.md."
    )
