"""A state machine with a reader, and short ways to write commands for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from consensus.db import files, snapshot
from consensus.db.commit_counter import CommitCounter
from consensus.db.snapshot import VerifiedSnapshot
from consensus.db.upgrades import upgrade_schema
from consensus.log.port import Entry
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.commands.base import Command, Envelope, ResultStatus
from consensus.state.commands.blobs import RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import PutManifest
from consensus.state.machine import StateMachine
from consensus.state.read.lookup_cache import CachedLookup, LookupCache
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock, sqlite
from consensus.version import INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION
from tests.support.consensus.strategies import BLOBS, DIGESTS, FACTS, OPAQUE
from tests.support.content import typed_digest

NAMES = [RepositoryName("r"), RepositoryName("s"), RepositoryName("never")]
REPOSITORY = NAMES[0]
BLOB_DIGESTS = tuple(blob.digest for blob in BLOBS)
STORES = [StoreId(letter * 32) for letter in "abc"]
V1 = Tag("v1")


def create_state(directory: Path, cluster_id: str) -> Path:
    """Create an empty state at the highest cluster version, without any log entry or event."""
    return write_state(directory, _empty_database(cluster_id))


def write_state(directory: Path, database: bytes) -> Path:
    """Create a state from the content of a database file, and return the path of that file."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / files.database_name(1)
    with path.open("xb") as file:
        file.write(database)
    (directory / files.CURRENT).write_text(f"{path.name}\n")
    return path


@cache
def _empty_database(cluster_id: str) -> bytes:
    """Return the file of an empty state. Building its schema takes longer than most tests, so it is done only once."""
    with TemporaryDirectory() as directory:
        path = files.create(Path(directory), cluster_id)
        with closing(sqlite.connect(path)) as connection, connection:
            upgrade_schema(connection, INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION)
        return path.read_bytes()


def mark_as_restored(directory: Path) -> None:
    """Record that earlier pulls and replications are unknown, as the restore of a backup does."""
    with closing(sqlite.connect(files.current(directory))) as connection, connection:
        connection.execute("UPDATE meta SET tracked_since_ms = ?", (clock.cluster_ms(),))


class StateNode:
    """A state machine that has one registered proposer, and a reader of its state."""

    def __init__(self, directory: Path, commit_counter: CommitCounter | None = None) -> None:
        create_state(directory, "cluster")
        self.state = StateMachine.open(directory, "cluster", commit_counter)
        self.views = StateReader(directory)
        self.state.apply([Entry(1, encode(Envelope(0, 0, 0, 1, RegisterProposer("test"))))])

    def apply(self, command: Command) -> int:
        """Apply a command that must succeed, and return its index."""
        index = self.state.applied + 1
        (result,) = self.state.apply([Entry(index, encode(Envelope(1, index, index - 1, 1, command)))])
        assert result.status is ResultStatus.DONE
        return index

    def mod_index(self, *reads: Callable[[ReadTxn], object]) -> int:
        """Run the reads in one transaction, and return the index of the last change to anything that they read."""
        with self.views.snapshot() as txn:
            for read in reads:
                read(txn)
        return txn.mod_index

    def close(self) -> None:
        self.views.close()
        self.state.close()


@contextmanager
def open_state(directory: Path) -> Iterator[tuple[StateMachine, StateReader]]:
    """Yield a state machine that has no registered proposer, and a reader of its state."""
    with closing(StateMachine.open(directory, "cluster")) as state, closing(StateReader(directory)) as reader:
        yield state, reader


def snapshot_of(state: StateMachine, target: Path) -> VerifiedSnapshot:
    """Back the state up to `target`, and return the verified snapshot."""
    backup = state.start_backup(target)
    while backup.step():
        pass
    return snapshot.verify(target, snapshot.describe(target, 1), "cluster")


def compact_tombstones(state: StateMachine, upto: int) -> None:
    """Remove all tombstones up to the index `upto`."""
    while state.compact_tombstones(upto):
        pass


def put(content: bytes, *tags: str) -> PutManifest:
    """Return a command that puts a manifest into `REPOSITORY`, even if its blobs are missing."""
    facts, digest = FACTS.get(content, OPAQUE), typed_digest(content)
    return PutManifest(REPOSITORY, digest, len(content), content, facts, tuple(map(Tag, tags)), None, sparse=True)


def record(store: StoreId = STORES[0], count: int = 4) -> RecordBlobs:
    """Return a command that records the first `count` of `BLOBS` in `REPOSITORY`."""
    return RecordBlobs(REPOSITORY, store, tuple(BLOBS[:count]))


def lookup_cache_checker(reader: StateReader) -> Callable[[], None]:
    """Return a function that checks that the same lookup caches still agree with uncached reads, for every key."""
    keys: dict[Any, Any] = {ReadTxn.resolve: [V1, Tag("latest"), *DIGESTS], _blob_and_policy: BLOB_DIGESTS}
    caches = {query: LookupCache(reader, query) for query in keys}

    def check() -> None:
        for query, lookup_cache in caches.items():
            for key in product(NAMES, keys[query]):
                with reader.snapshot() as txn:
                    value = query(txn, *key)
                assert lookup_cache.find(*key) == CachedLookup(value, txn.applied, txn.generation, txn.mod_index)

    return check


def _blob_and_policy(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> object:
    blob = txn.blob(repository, digest)
    return blob and (blob, txn.policy())
