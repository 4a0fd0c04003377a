"""Measure how long a snapshot blocks the state machine, and how fast it is taken, sent and installed.

    python -m bench.snapshots --megabytes 200

The benchmark builds a state with realistic manifests (about 2 KB each, with ten layers and shared base images). It then
applies batches as fast as possible, first without a snapshot as a baseline, and then while taking one. As in a replica,
one thread both applies the batches and copies the database. Finally, the snapshot is sent over loopback, verified and
installed.
"""

from __future__ import annotations

import argparse
import hashlib
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc

from consensus.db.snapshot import SnapshotMeta
from consensus.log.port import Entry
from consensus.model.manifest import OCI_MANIFEST, ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.service import SnapshotFetcher, SnapshotService
from consensus.snapshots.store import SnapshotStore, SnapshotWriter
from consensus.state.codec import encode
from consensus.state.commands import BlobDescriptor, Command, Envelope, PutManifest, RecordBlobs, RegisterProposer
from consensus.state.machine import StateMachine
from consensus.system import clock

CLUSTER = "b" * 32
BATCH = 50
STORE = StoreId("0" * 32)


def commands(image: int) -> Iterator[Command]:
    """Yield the commands that push one image: five base layers shared with many images, and five of its own."""
    repository = RepositoryName(f"team-{image % 20}/app-{image % 500}")
    base = image % 500
    own = 1000 + image
    layers = [BlobDescriptor(_digest(f"layer {owner} {n}"), 10**6 + n) for owner in (base, own) for n in range(5)]
    yield RecordBlobs(repository, STORE, tuple(layers))
    content = f"manifest {image} ".encode() * 120
    facts = ManifestFacts(OCI_MANIFEST, None, None, tuple(layer.digest for layer in layers), (), ())
    digest = Digest("sha256", hashlib.sha256(content).hexdigest())
    tags = (Tag(f"v{image}"),)
    yield PutManifest(repository, digest, len(content), content, facts, tags, None, sparse=False)


def batches() -> Iterator[list[Entry]]:
    """Yield an endless sequence of batches of log entries that push one image after another."""
    index = 1
    batch = [Entry(1, encode(Envelope(0, 0, 0, 1000, RegisterProposer("bench"))))]
    image = 0
    while True:
        for command in commands(image):
            index += 1
            batch.append(Entry(index, encode(Envelope(1, index, index - 1, 1000 + index, command))))
        image += 1
        if len(batch) >= BATCH:
            yield batch
            batch = []


def main() -> None:
    """Measure taking, sending, verifying and installing a snapshot, and print the results."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--megabytes", type=int, default=200, help="size of the state, in MB")
    megabytes = parser.parse_args().megabytes
    with tempfile.TemporaryDirectory() as temp_dir:
        directory = Path(temp_dir)
        log = batches()
        with closing(StateMachine.open(directory / "state", CLUSTER)) as state:
            while state.size_bytes < megabytes * 10**6:
                state.apply(next(log))
            state.checkpoint()
            snapshot_store = SnapshotStore.open(directory / "state" / "snapshots")
            meta = _measure_snapshot(state, log, snapshot_store)
        _measure_transfer(directory, snapshot_store, meta)


def _measure_snapshot(state: StateMachine, log: Iterator[list[Entry]], snapshot_store: SnapshotStore) -> SnapshotMeta:
    baseline_gaps: list[float] = []
    baseline_seconds = _apply_until(state, log, lambda: None, lambda: len(baseline_gaps) >= 200, baseline_gaps)
    snapshot = snapshot_store.begin(state)
    gaps: list[float] = []
    steps: list[float] = []
    seconds = _apply_until(state, log, lambda: steps.append(_timed(snapshot.step)), lambda: _is_copied(snapshot), gaps)
    size = state.size_bytes
    finished = threading.Event()

    def finish() -> SnapshotMeta:
        try:
            return snapshot.finish(1)
        finally:
            finished.set()

    with ThreadPoolExecutor(1) as pool:
        started = clock.monotonic()
        future = pool.submit(finish)
        finish_gaps: list[float] = []
        _apply_until(state, log, lambda: None, finished.is_set, finish_gaps)
        meta = future.result()
    print(f"state: {size / 1e6:.0f} MB, {state.applied} entries, in batches of {BATCH}")
    print(
        f"without a snapshot: {len(baseline_gaps) / baseline_seconds:.0f} batches/s, pauses "
        f"{_format_latencies(baseline_gaps)}"
    )
    print(
        f"while copying: {len(gaps) / seconds:.0f} batches/s, pauses {_format_latencies(gaps)}, steps "
        f"{_format_latencies(steps)}"
    )
    print(f"copied in {seconds:.2f} s, {size / 1e6 / seconds:.0f} MB/s, with batches applied between copy steps")
    print(
        f"hashed and synced in {clock.monotonic() - started:.2f} s while applying batches, pauses "
        f"{_format_latencies(finish_gaps)}"
    )
    return meta


def _measure_transfer(directory: Path, snapshot_store: SnapshotStore, meta: SnapshotMeta) -> None:
    megabytes = meta.size_bytes / 1e6
    server = grpc.server(ThreadPoolExecutor(4))
    server.add_generic_rpc_handlers((SnapshotService(snapshot_store, CLUSTER).handler(),))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    with closing(PartialSnapshot.open(directory / "receiver" / "incoming")) as partial:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            seconds = _timed(lambda: SnapshotFetcher(partial, CLUSTER, after=0).fetch([channel], seconds=600))
        server.stop(None).wait()
        print(f"received over loopback in {seconds:.2f} s, {megabytes / seconds:.0f} MB/s")
        with closing(StateMachine.open(directory / "receiver" / "state", CLUSTER)) as state:
            verified = partial.verify(CLUSTER)
            print(f"verified in {_timed(lambda: partial.verify(CLUSTER)):.2f} s")
            print(f"synced and installed in {_timed(lambda: state.install(verified)):.2f} s")


def _apply_until(
    state: StateMachine,
    log: Iterator[list[Entry]],
    between: Callable[[], object],
    done: Callable[[], bool],
    gaps: list[float],
) -> float:
    """Apply batches until `done` returns true, and return the total duration in seconds.

    `between` is called before each batch. The time for that call and the batch together is appended to `gaps`.
    """
    started = clock.monotonic()
    while not done():
        batch = next(log)
        batch_started = clock.monotonic()  # Exclude the time that it takes to generate the batch.
        between()
        state.apply(batch)
        gaps.append(clock.monotonic() - batch_started)
    return clock.monotonic() - started


def _is_copied(snapshot: SnapshotWriter) -> bool:
    try:
        return snapshot.applied > 0
    except ValueError:
        return False


def _timed(call: Callable[[], object]) -> float:
    started = clock.monotonic()
    call()
    return clock.monotonic() - started


def _format_latencies(times: list[float]) -> str:
    ordered = sorted(times) or [0.0]
    median = ordered[len(ordered) // 2]
    p99 = ordered[len(ordered) * 99 // 100]
    return f"median {median * 1e3:.0f}, p99 {p99 * 1e3:.0f}, longest {ordered[-1] * 1e3:.0f} ms"


def _digest(text: str) -> Digest:
    return Digest("sha256", hashlib.sha256(text.encode()).hexdigest())


if __name__ == "__main__":
    main()
