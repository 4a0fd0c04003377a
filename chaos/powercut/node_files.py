"""Power cut scenarios for a node's write-ahead log, state database, identity, certificates and blobs.

Each scenario calls `ack(...)` wherever the real code would report success, and verifies those acknowledgements after
the crash. `chaos.powercut.run` runs the scenarios, against either the product or a copy with one fsync removed.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import ClassVar

from chaos.disk.volume import SECTOR_BYTES
from chaos.powercut.exported_files import BackupDirectoryScenario, LayoutScenario
from chaos.powercut.intent_files import PendingRecordScenario
from chaos.powercut.member_files import (
    DamagedCopyScenario,
    DataSwapScenario,
    EmptyDataSwapScenario,
    FileRemovalScenario,
    HandoverScenario,
    MemberIdentityScenario,
)
from chaos.powercut.raft_files import LogRestartScenario, LogTruncationScenario, VoteScenario
from chaos.powercut.scenario import Ack, PowerCutScenario, RecordAck
from chaos.powercut.snapshot_files import GenerationSwapScenario, SnapshotInstallScenario, SnapshotStoreScenario
from consensus.db import files
from consensus.errors import LogFull
from consensus.log import segments
from consensus.log.port import Entry
from consensus.log.wal import Wal
from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.state.commands.base import Envelope
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.machine import StateMachine
from consensus.system import disk
from consensus.system.directories import make_directory
from node.runtime.identity import NodeIdentity
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from replication.stores import BlobNotFound, InvalidStore


class WalScenario:
    """Appends to the write-ahead log, with segments so small that every kind of file system change happens often."""

    name: ClassVar[str] = "log"
    covers: ClassVar[tuple[str, ...]] = ("consensus/log/wal.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 1
    _SEGMENT_BYTES = 2500

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Append several batches and then compact the log."""
        with closing(Wal.open(directory / "wal", segment_bytes=self._SEGMENT_BYTES)) as wal:
            for number in range(6):
                self._append(wal, f"act {number}", ack)
            wal.compact(wal.last_index - 4)

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Acknowledge the entries found at startup, as a node would by applying them, and append more.

        Entries that were not found at startup must never reappear.
        """
        with closing(Wal.open(directory / "wal", segment_bytes=self._SEGMENT_BYTES)) as wal:
            ack(("commit", wal.last_index))
            for entry in _entries(wal):
                ack(("entry", entry.index, entry.payload.hex()))
            self._append(wal, "again", ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that acknowledged entries are present and that rejected entries are absent."""
        with closing(Wal.open(directory / "wal", segment_bytes=self._SEGMENT_BYTES)) as wal:
            stored = {entry.index: entry.payload.hex() for entry in _entries(wal)}
            commit = wal.last_index
            first = wal.first_index

        entry_acks = (ack for ack in acks if ack[0] == "entry")
        acknowledged = {index: payload for _, index, payload in entry_acks}
        highest = max(acknowledged, default=0)
        assert commit >= highest, f"entry {highest} is lost: the log ends at {commit}"
        assert first <= max(1, highest - 3), f"entries up to {first - 1} were removed, but the last entry is {highest}"
        wrong = [index for index, payload in acknowledged.items() if index >= first and stored.get(index) != payload]
        assert not wrong, f"entries {wrong} differ from the acknowledged entries"

        rejected = {payload for kind, payload, *_ in acks if kind == "rejected"} & set(stored.values())
        assert not rejected, f"{len(rejected)} entries are present although the log rejected them"

        commits = [index for kind, index, *_ in acks if kind == "commit"]
        later = [bytes.fromhex(payload) for index, payload in stored.items() if commits and index > commits[-1]]
        assert not any(payload.startswith(b"act") for payload in later), "entries missing at a restart have reappeared"

    def _append(self, wal: Wal, text: str, ack: RecordAck) -> None:
        # Append two entries per call. The second is larger, so a write that stops halfway contains the whole first
        # entry.
        payloads = [f"{text} {number} ".encode() + bytes(4100 if number else 600) for number in (0, 1)]
        try:
            first = wal.append(payloads)
        except LogFull:
            for payload in payloads:
                ack(("rejected", payload.hex()))
            return
        for index, payload in enumerate(payloads, start=first):
            ack(("entry", index, payload.hex()))


def _entries(wal: Wal) -> list[Entry]:
    entries: list[Entry] = []
    after = wal.first_index - 1
    while batch := wal.read(after):
        entries += batch
        after = batch[-1].index
    return entries


class TornWalScenario(WalScenario):
    """Recovers a log whose last write was torn: the disk lost the first of two entries but kept the second."""

    name: ClassVar[str] = "torn log"
    repeats: ClassVar[int] = 12

    def prepare(self, directory: Path) -> None:
        """Create the torn log.

        The second entry starts on a sector boundary, so rewriting the first leaves it intact.
        """
        with closing(Wal.open(directory / "wal")):
            path = next((directory / "wal").glob("*.log"))
        with path.open("r+b") as file:
            salt = segments.read_salt(file, path, 1)
            first = self._payload(b"act 0")
            second = b"act 1" * 100
            head = segments.encode_record_header(2, second, durable=segments.HEADER_BYTES, salt=salt)
            file.seek(segments.HEADER_BYTES)
            file.write(bytes(segments.RECORD_HEADER_BYTES + len(first)) + head + second)
            file.flush()
            disk.sync_data(file.fileno())

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Open the log, which truncates the torn tail, and append a new entry in place of the lost one."""
        with closing(Wal.open(directory / "wal")) as wal:
            ack(("commit", wal.last_index))
            wal.append([self._payload(b"again")])

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Do nothing: the truncated entry must not reappear at the next start."""

    def _payload(self, text: bytes) -> bytes:
        return text.ljust(SECTOR_BYTES - segments.HEADER_BYTES - segments.RECORD_HEADER_BYTES, b"\0")


class GenerationScenario:
    """Creates the CURRENT file, which names the active database, with no other operation syncing its directory."""

    name: ClassVar[str] = "generation"
    covers: ClassVar[tuple[str, ...]] = ("consensus/db/files.py",)
    dense_changes: ClassVar[int] = 20
    repeats: ClassVar[int] = 8

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Create a database and make it the active generation."""
        ack((files.create(directory / "state", "0" * 32).name,))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Do nothing."""

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the acknowledged database is still the active generation."""
        found = files.current(directory / "state")
        assert not acks or (found and found.name == acks[0][0]), "the database is no longer active"


class StateScenario:
    """Writes to the state database and to the CURRENT file that names it."""

    name: ClassVar[str] = "state"
    covers: ClassVar[tuple[str, ...]] = ("consensus/db/files.py", "consensus/state/machine.py", "SQLite")
    dense_changes: ClassVar[int] = 90
    repeats: ClassVar[int] = 1
    _CLUSTER = "0" * 32

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Apply entries and take checkpoints. A checkpoint must be durable, because the log is compacted up to it."""
        with closing(StateMachine.open(directory / "state", self._CLUSTER)) as state:
            for _ in range(4):
                after = state.applied
                command = RegisterProposer("chaos")
                payload = encode(Envelope(0, 0, 0, 1_700_000_000_000, command))
                state.apply([Entry(after + step, payload) for step in (1, 2, 3)])
                ack(("durable", state.checkpoint()))

            state.apply([Entry(state.applied + 1, payload)])
            files.sync_commits(directory / "state")  # A gateway does this before a stale read.
            ack(("durable", state.applied))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat `run`."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the state opens and is at least as recent as its last checkpoint."""
        with closing(StateMachine.open(directory / "state", self._CLUSTER)) as state:
            durable = max((index for _, index in acks), default=0)
            assert state.applied >= durable, f"applied index {state.applied} is below checkpoint {durable}"
            state.hash()


class DataDirectoryScenario:
    """Creates the data directory and the node's identity."""

    name: ClassVar[str] = "data directory"
    covers: ClassVar[tuple[str, ...]] = (
        "consensus/system/directories.py",
        "node/runtime/identity.py",
        "consensus/system/atomic_file.py",
    )
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 1

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Create the data directory and generate a node id, or load the existing id."""
        make_directory(directory / "node" / "data")
        ack((NodeIdentity.load_or_create(directory / "node" / "data").node_id,))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat `run`."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the node id has not changed."""
        make_directory(directory / "node" / "data")
        node_id = NodeIdentity.load_or_create(directory / "node" / "data").node_id
        assert all(ack == (node_id,) for ack in acks), "the node id has changed"


class BlobScenario:
    """Pushes blobs, pushes one of them again, and deletes one."""

    name: ClassVar[str] = "blobs"
    covers: ClassVar[tuple[str, ...]] = ("node/storage/",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 1
    _STORE = StoreId("1" * 32)

    def prepare(self, directory: Path) -> None:
        """Create an empty blob store."""
        self._store(directory).close()

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Push three blobs, one of them twice, and then delete one."""
        asyncio.run(self._push(directory, ("one", "two", "one", "three"), ack))
        with closing(self._store(directory)) as store:
            ack(("in doubt", "two"))
            asyncio.run(store.delete(_digest("two")))
            ack(("deleted", "two"))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat the pushes, as a client would. A blob left by the earlier process counts only once it is durable."""
        asyncio.run(self._push(directory, ("one", "three", "four"), ack))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that pushed blobs are present byte for byte and that deleted blobs are absent."""
        last = {text: state for state, text in acks}
        with closing(self._store(directory)) as store:
            for text, acknowledged in last.items():
                found = asyncio.run(self._read(store, text))
                if acknowledged == "present":
                    assert found == _content(text), f"blob {text} is {'lost' if found is None else 'damaged'}"
                elif acknowledged == "in doubt":
                    assert found in {None, _content(text)}, f"blob {text} is damaged"
                else:
                    assert found is None, f"deleted blob {text} has reappeared"

    def _store(self, directory: Path) -> FilesystemStore:
        return FilesystemStore.at(directory / "blobs", store_id=self._STORE, min_free_bytes=0)

    async def _push(self, directory: Path, texts: Sequence[str], ack: RecordAck) -> None:
        with closing(self._store(directory)) as store:
            uploads = FilesystemUploads.open(directory / "uploads", store, incarnation="chaos")
            for text in texts:
                upload = await uploads.begin()
                await upload.write(_content(text))
                await upload.commit(_digest(text))
                ack(("present", text))

    async def _read(self, store: FilesystemStore, text: str) -> bytes | None:
        try:
            reader = await store.open(_digest(text))
        except BlobNotFound:
            return None
        with closing(reader):
            return await reader.read(0, reader.size_bytes)


class StoreCreationScenario(BlobScenario):
    """Creates the blob store, with its hundreds of directories, as on a first start."""

    name: ClassVar[str] = "store creation"
    dense_changes: ClassVar[int] = 10
    repeats: ClassVar[int] = 4

    def prepare(self, directory: Path) -> None:
        """Do nothing."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Create the store."""
        self._store(directory).close()
        ack(("created", ""))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the store accepts blobs and that its directory cannot be opened with a different store id."""
        if ("created", "") in acks:
            assert _rejects_other_store_id(directory / "blobs"), "the store's directory accepts a different store id"
        super().check(directory, [ack for ack in acks if ack[0] != "created"])
        asyncio.run(self._push(directory, [f"after {number}" for number in range(3)], lambda _: None))


class DownloadScenario(BlobScenario):
    """Downloads a blob as if from another node: the download is suspended, resumed and committed."""

    name: ClassVar[str] = "downloads"
    _TEXT = "one " * 75  # Long enough for the blob to have several parts.
    # The bytes written before the download is suspended. This offset is in the middle of a part.
    _SUSPEND_OFFSET = 700_000

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Download a blob completely."""
        asyncio.run(self._fetch(directory, self._TEXT, "before", ack))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Download the blob again. Data left by the earlier process may be reused only if it is correct."""
        asyncio.run(self._fetch(directory, self._TEXT, "after", ack))

    async def _fetch(self, directory: Path, text: str, incarnation: str, ack: RecordAck) -> None:
        content = _content(text)
        digest = _digest(text)
        parts = PartHasher()
        parts.update(content)
        with closing(self._store(directory)) as store:
            downloads = FilesystemDownloads(directory / "downloads", store, incarnation=incarnation)
            for stop in (self._SUSPEND_OFFSET, len(content)):
                download = await downloads.open_download(digest, len(content), parts.digests(len(content)))
                assert await download.write(0, content[download.pieces.received_end(0) : stop])
                if stop < len(content):
                    await download.suspend()
            await download.commit(digest)
            ack(("present", text))
            await download.discard()


SCENARIOS: tuple[PowerCutScenario, ...] = (
    WalScenario(),
    TornWalScenario(),
    LogTruncationScenario(),
    VoteScenario(),
    LogRestartScenario(),
    MemberIdentityScenario(),
    GenerationScenario(),
    StateScenario(),
    GenerationSwapScenario(),
    SnapshotInstallScenario(),
    SnapshotStoreScenario(),
    DataDirectoryScenario(),
    DataSwapScenario(),
    EmptyDataSwapScenario(),
    BlobScenario(),
    StoreCreationScenario(),
    DownloadScenario(),
    PendingRecordScenario(),
    DamagedCopyScenario(),
    FileRemovalScenario(),
    HandoverScenario(),
    BackupDirectoryScenario(),
    LayoutScenario(),
)


def _rejects_other_store_id(directory: Path) -> bool:
    try:
        FilesystemStore.at(directory, store_id=StoreId("2" * 32), min_free_bytes=0).close()
    except InvalidStore:
        return True
    return False


def _content(text: str) -> bytes:
    return text.encode() * 5000


def _digest(text: str) -> Digest:
    return Digest("sha256", hashlib.sha256(_content(text)).hexdigest())
