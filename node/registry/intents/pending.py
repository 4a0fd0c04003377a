"""The pending records of one node, which all of its processes share.

Each intent has a directory, and each record is a file in it. The file system arbitrates between a gateway that adds a
record and a process that ends the intent: only an empty directory can be removed, no file can be created in a removed
one, and a directory is never created twice. Every method blocks, and raises OSError if the disk fails.

Allocating and freeing an inode and a block costs more than the rest of a small push's writes. The file of a removed
record is therefore moved to a directory of spare files, and a later record overwrites it.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidCommand
from consensus.model.names import Digest
from consensus.model.rules import Violation
from consensus.state.commands.base import Actor
from consensus.state.commands.codec import decode_command, encode_command
from consensus.state.commands.intents import PendingBlob, RecordPendingBlobs
from consensus.system import atomic_file, clock, directories, disk, entropy
from consensus.version import INITIAL_CLUSTER_VERSION

DIRECTORY = "intents"
SPARE_DIRECTORY = "intents.spare"
MAX_SPARE_FILES = 256

_PENDING = ".pending"
_REFUSED = ".refused"
_NEW_MS = 10_000  # On a busy node, the manifest that carries a record comes several seconds later.
_MAX_FIELD_BYTES = 768


class PendingRecord(NamedTuple):
    """A blob that must reach the log, the client that added it at the Unix time `added_ms`, and its file."""

    pending: PendingBlob
    actor: Actor
    added_ms: int
    path: str

    @property
    def is_new(self) -> bool:
        """Whether the store had the blob a moment ago. It may have lost an older one, such as during an outage."""
        return 0 <= clock.wall_ms() - self.added_ms < _NEW_MS

    @property
    def size_bytes(self) -> int:
        """An upper bound on the size of the record in a command."""
        return _MAX_FIELD_BYTES + len(self.pending.blob.parts)


class _StoredRecord(msgspec.Struct, frozen=True):
    command: bytes
    actor: Actor
    added_ms: int


class PendingRecords:
    """The pending records in a node's data directory."""

    def __init__(self, data_dir: Path) -> None:
        self._root = data_dir / DIRECTORY
        self._spare_root = data_dir / SPARE_DIRECTORY
        # The numbers of the files that this process has made spare, and the others. Another process may use the same.
        self._spare_numbers: list[int] = []
        first = int(entropy.fraction() * MAX_SPARE_FILES)
        self._unused_numbers = [*range(first, MAX_SPARE_FILES), *range(first)]

    def create_intent(self) -> str:
        """Durably create the directory of a new intent, and return the intent's id."""
        intent = entropy.token_bytes(16).hex()
        directories.make_directory(self._root / intent)
        self._spare_root.mkdir(mode=0o700, exist_ok=True)
        return intent

    def intents(self) -> dict[str, int]:
        """Return the intents that have a directory, each with a number that changes when the intent is used."""
        versions = {}
        for intent in _names(self._root):
            with suppress(FileNotFoundError):
                versions[intent] = (self._root / intent).stat().st_mtime_ns
        return versions

    def touch(self, intent: str) -> None:
        """Mark an intent as being in use. Raises FileNotFoundError if it has been closed."""
        os.utime(self._root / intent)

    def add(self, pending: PendingBlob, actor: Actor) -> PendingRecord:
        """Durably store a record. Raises FileNotFoundError if its intent has been closed."""
        path = self._new_path(pending, _PENDING)
        # The record of a blob has no event, and must survive the rollback of an upgrade.
        actor = actor.for_version(INITIAL_CLUSTER_VERSION)
        stored = _StoredRecord(encode_command(RecordPendingBlobs((pending,))), actor, clock.wall_ms())
        self._reuse_spare(path + atomic_file.TEMPORARY_SUFFIX)
        atomic_file.put(path, msgspec.msgpack.encode(stored))
        return PendingRecord(pending, actor, stored.added_ms, path)

    def find(self, intents: Collection[str], digests: Collection[Digest] | None = None) -> list[PendingRecord]:
        """Return the records that the intents have of the given blobs, or of all blobs for None."""
        records = []
        for path in self._files(intents, digests, _PENDING):
            try:
                stored = msgspec.msgpack.decode(_read(path), type=_StoredRecord)
                command = decode_command(stored.command)
            except FileNotFoundError:  # It has just been recorded.
                continue
            except (InvalidCommand, *DECODE_ERRORS):
                command = None

            # A file that was made spare while it was read, or before a power loss, can have another record.
            pending = command.pending[0] if isinstance(command, RecordPendingBlobs) else None
            if pending and path.startswith(self._path_prefix(pending)):
                records.append(PendingRecord(pending, stored.actor, stored.added_ms, path))
            else:
                Path(path).unlink(missing_ok=True)  # A damaged record is lost, and must not keep its intent open.
        return records

    def remove(self, records: Collection[PendingRecord], refusal: Violation | None = None) -> None:
        """Remove records, and keep the reason if the log has refused them. A power loss can bring them back."""
        for record in records:
            if refusal:
                with suppress(OSError):  # The manifest then fails only because the blob is missing.
                    Path(self._new_path(record.pending, _REFUSED)).write_bytes(msgspec.msgpack.encode(refusal))
            if not self._make_spare(record.path):
                Path(record.path).unlink(missing_ok=True)

    def refusals(self, intents: Collection[str], digests: Collection[Digest] | None) -> list[Violation]:
        """Return the reasons for which the log has refused records of the given blobs, or of all for None."""
        return list(self.refusal_files(intents, digests).values())

    def refusal_files(self, intents: Collection[str], digests: Collection[Digest] | None) -> dict[Path, Violation]:
        """Return the refusals of the given blobs, or of all for None, by their files. See `blob_of`."""
        violations = {}
        for path in self._files(intents, digests, _REFUSED):
            with suppress(FileNotFoundError, *DECODE_ERRORS):
                violations[Path(path)] = msgspec.msgpack.decode(_read(path), type=Violation)
        return violations

    def close_intents(self, intents: Collection[str]) -> list[str]:
        """Durably remove the directories of the intents that have no records, and return those that now have none."""
        closed = [intent for intent in intents if _remove_unless_pending(self._root / intent)]
        if closed and self._root.exists():
            disk.sync_directory(self._root)
        return closed

    def _reuse_spare(self, path: str) -> None:
        with suppress(IndexError, FileNotFoundError):
            number = self._spare_numbers.pop()
            self._unused_numbers.append(number)
            os.rename(f"{self._spare_root}/{number}", path)

    def _make_spare(self, path: str) -> bool:
        try:
            number = self._unused_numbers.pop()
        except IndexError:
            return False
        try:
            os.rename(path, f"{self._spare_root}/{number}")
        except OSError:
            self._unused_numbers.append(number)
            return False
        self._spare_numbers.append(number)
        return True

    def _new_path(self, pending: PendingBlob, suffix: str) -> str:
        return f"{self._path_prefix(pending)}{entropy.token_bytes(8).hex()}{suffix}"

    def _path_prefix(self, pending: PendingBlob) -> str:
        """Return the start of the paths for a blob. Building a Path would take longer than writing the record."""
        return f"{self._root}/{pending.intent}/{pending.blob.digest.hex}."

    def _files(self, intents: Collection[str], digests: Collection[Digest] | None, suffix: str) -> Iterator[str]:
        wanted = None if digests is None else {digest.hex for digest in digests}
        for intent in intents:
            for name in _names(f"{self._root}/{intent}"):
                digest_hex, _, _ = name.partition(".")
                if name.endswith(suffix) and (wanted is None or digest_hex in wanted):
                    yield f"{self._root}/{intent}/{name}"


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.readall()


def _names(directory: Path | str) -> list[str]:
    try:
        return sorted(os.listdir(directory))
    except FileNotFoundError:
        return []


def _remove_unless_pending(directory: Path) -> bool:
    """Remove an intent's directory unless it has a record, and return whether it is gone."""
    names = _names(directory)
    if any(name.endswith(_PENDING) for name in names):
        return False
    for name in names:  # Refusals, and records that are unfinished and so have not been acknowledged.
        (directory / name).unlink(missing_ok=True)

    try:
        directory.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
            raise
        return error.errno == errno.ENOENT
    return True


def blob_of(path: Path) -> Digest:
    """Return the blob that the file of a record or a refusal is about."""
    digest_hex, _, _ = path.name.partition(".")
    return Digest("sha256" if len(digest_hex) == 64 else "sha512", digest_hex)
