"""Power cut scenarios for a member's identity, and for the commands that replace a stopped node's data."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from chaos.powercut.scenario import Ack, RecordAck
from consensus.log.wal import Wal
from consensus.raft.identity import Fingerprint, load_identity
from consensus.system import atomic_file
from consensus.system.directories import make_directory, remove_file
from node.features.operations.members.handover_files import rename_file, replace_end
from node.runtime.damaged_copies import DAMAGED_DIRECTORY, keep_copy
from node.runtime.data_swap import PREVIOUS_DIRECTORY, finish_swap, swap_entries


class MemberIdentityScenario:
    """Creates a member id and renews the fingerprint. A crash must neither change the id nor look like a copy."""

    name: ClassVar[str] = "member identity"
    covers: ClassVar[tuple[str, ...]] = ("consensus/raft/identity.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Start as a member does, and renew the fingerprint twice."""
        identity = load_identity(directory / "wal")
        fingerprint = Fingerprint(directory / "wal")
        Wal.open(directory / "wal").close()
        fingerprint.check()
        ack((identity.id,))
        for index in range(2):
            fingerprint.renew({"peer": (1, index)})

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Start again."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the member has the id that it has used, and that its log counts as the original."""
        identity = load_identity(directory / "wal")
        assert set(acks) <= {(identity.id,)}, f"the member id has changed from {acks} to {identity.id}"
        Fingerprint(directory / "wal").check()


class DataSwapScenario:
    """Replaces two entries of a data directory and sets a third aside, as `meridian cluster recover` does."""

    name: ClassVar[str] = "data swap"
    covers: ClassVar[tuple[str, ...]] = ("node/runtime/data_swap.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 6
    _OLD: ClassVar[dict[str, bytes]] = dict.fromkeys(("alarm", "state", "wal"), b"old")
    _NEW: ClassVar[dict[str, bytes]] = dict.fromkeys(("state", "wal"), b"new")

    def prepare(self, directory: Path) -> None:
        """Create the old entries."""
        for name, content in self._OLD.items():
            atomic_file.put(directory / name, content)

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Replace the entries."""
        with swap_entries(directory, self._OLD) as staging:
            for name, content in self._NEW.items():
                atomic_file.put(staging / name, content)
        ack(("replaced",))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Start the node, which then relies on the entries that it finds."""
        finish_swap(directory)
        if _files(directory) == self._NEW:
            ack(("replaced",))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the directory has either all old or all new entries, and that no old one is lost."""
        finish_swap(directory)
        found = _files(directory)
        if acks or found != self._OLD:
            assert found == self._NEW, f"the directory has {found}"
            kept = [_files(previous) for previous in directory.glob(f"{PREVIOUS_DIRECTORY}/*")]
            assert kept == ([self._OLD] if self._OLD else []), f"the old entries that remain are {kept}"


class EmptyDataSwapScenario(DataSwapScenario):
    """Adds the new entries to a data directory that has none to replace."""

    name: ClassVar[str] = "data swap in an empty directory"
    repeats: ClassVar[int] = 12
    _OLD: ClassVar[dict[str, bytes]] = {}


class DamagedCopyScenario:
    """Keeps a copy of a damaged database, as a member does before it replaces the database."""

    name: ClassVar[str] = "damaged copy"
    covers: ClassVar[tuple[str, ...]] = ("node/runtime/damaged_copies.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2

    def prepare(self, directory: Path) -> None:
        """Create the damaged state."""
        make_directory(directory / "state")
        atomic_file.put(directory / "state" / "database", b"damaged")

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Keep the copy, and then remove the original."""
        if _files(directory / "state"):
            keep_copy(directory)
            remove_file(directory / "state" / "database")

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat the repair if it has not finished."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the original or its copy exists."""
        places = [directory / "state", *directory.glob(f"{DAMAGED_DIRECTORY}/*")]
        assert any(_files(place) == {"database": b"damaged"} for place in places), "the damaged database is lost"


class HandoverScenario:
    """Receives the audit file and the database of a member that leaves."""

    name: ClassVar[str] = "handover"
    covers: ClassVar[tuple[str, ...]] = ("node/features/operations/members/handover_files.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2

    def prepare(self, directory: Path) -> None:
        """Do nothing: the member has no such files yet."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Write an audit file in two parts, and a database under a temporary name."""
        for offset, content in enumerate((b"a", b"b")):
            replace_end(directory / "audit" / "records", offset, content, 0)
        ack(("audit", "records"))

        replace_end(directory / "pulls" / "snapshot", 0, b"ab", 0)
        rename_file(directory / "pulls" / "snapshot", directory / "pulls" / "database")
        ack(("pulls", "database"))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Do nothing: the leader would continue the handover."""

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that each acknowledged file is whole."""
        for folder, name in acks:
            assert _files(directory / str(folder)).get(str(name)) == b"ab", f"the file {name} is lost"


class FileRemovalScenario:
    """Removes a file, as is done with an alarm, a revoked certificate and an unencrypted CA key."""

    name: ClassVar[str] = "file removal"
    covers: ClassVar[tuple[str, ...]] = ("consensus/system/directories.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2

    def prepare(self, directory: Path) -> None:
        """Create the file."""
        atomic_file.put(directory / "alarm", b"reason")

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Remove the file."""
        remove_file(directory / "alarm")
        ack(("removed",))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat the removal."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that a finished removal was not undone."""
        assert not (acks and _files(directory)), "the removed file has returned"


def _files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}
