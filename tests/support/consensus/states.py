"""A deterministic log of mixed commands of any length, and helpers that build states and snapshots from it."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import lru_cache
from pathlib import Path

from consensus.db import files
from consensus.db.snapshot import SnapshotMeta
from consensus.log.port import Entry
from consensus.model.manifest import ManifestFacts
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.snapshots.store import SnapshotStore
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest
from consensus.state.machine import StateMachine
from tests.support.consensus.state_node import write_state
from tests.support.content import typed_digest

CLUSTER = "c" * 32
_STORE = StoreId("0" * 32)


def entry(index: int) -> Entry:
    """Return the entry at this index, which is the same in every test."""
    if index == 1:
        return Entry(1, encode(Envelope(0, 0, 0, 1000, RegisterProposer("test"))))
    return Entry(index, encode(Envelope(1, index, index - 1, 1000 + index, command(index))))


def entries(after: int, upto: int) -> list[Entry]:
    return [entry(index) for index in range(after + 1, upto + 1)]


def command(index: int) -> Command:
    """Return the command at this index: mostly manifests of a few KB, plus blobs, tag moves and deletions."""
    repository = RepositoryName(f"team/app-{index % 7}")
    if index % 10 == 0:
        return DeleteTag(repository, Tag(f"t{index % 50}"), None)
    if index % 10 == 5:
        return DeleteManifest(RepositoryName(f"team/app-{(index - 2) % 7}"), typed_digest(_content(index - 2)))
    if index % 10 in {1, 6}:
        blobs = tuple(BlobDescriptor(typed_digest(b"blob %d" % number), number) for number in range(index, index + 10))
        return RecordBlobs(repository, _STORE, blobs)
    content = _content(index)
    facts = ManifestFacts("application/x", None, None, (), (), ())
    tags = (Tag(f"t{index % 50}"),)
    return PutManifest(repository, typed_digest(content), len(content), content, facts, tags, None, sparse=False)


def advance(state: StateMachine, upto: int) -> None:
    """Apply the entries up to `upto`, in batches."""
    while state.applied < upto:
        state.apply(entries(state.applied, min(upto, state.applied + 500)))


@contextmanager
def state_at(index: int) -> Iterator[StateMachine]:
    """Yield a temporary state that has applied exactly the entries up to `index`."""
    with tempfile.TemporaryDirectory() as directory:
        write_state(Path(directory), _database_at(index))
        with closing(StateMachine.open(Path(directory), CLUSTER)) as state:
            yield state


@lru_cache(maxsize=8)
def _database_at(index: int) -> bytes:
    """Return the database file of `state_at`. Many tests need the same index, and applying the entries is slow."""
    with tempfile.TemporaryDirectory() as directory:
        path = files.create(Path(directory), CLUSTER)
        with closing(StateMachine.open(Path(directory), CLUSTER)) as state:
            advance(state, index)
        return path.read_bytes()


def hash_at(index: int) -> str:
    """Return the hash of a state that has applied exactly the entries up to `index`."""
    with state_at(index) as state:
        return state.hash()


def take_snapshot(store: SnapshotStore, state: StateMachine, *, term: int = 1) -> SnapshotMeta:
    """Take a snapshot of the current state."""
    writer = store.begin(state)
    while writer.step():
        pass
    return writer.finish(term)


def snapshot_at(directory: Path, index: int, *, cluster: str = CLUSTER) -> tuple[Path, SnapshotMeta]:
    """Create a snapshot at `index` in `directory`, and return its file and metadata."""
    with closing(StateMachine.open(directory / "source", cluster)) as state:
        advance(state, index)
        store = SnapshotStore.open(directory / "source" / "snapshots")
        metadata = take_snapshot(store, state, term=7)
    path = directory / f"{metadata.name}.sqlite"
    shutil.move(directory / "source" / "snapshots" / path.name, path)
    shutil.rmtree(directory / "source")
    return path, metadata


def _content(index: int) -> bytes:
    return b"%d " % index * (100 + index % 900)
