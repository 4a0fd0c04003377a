"""Random histories of the links and locations of blobs, for code that follows them through their changes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

from consensus.log.port import Entry
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.blobs import (
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    MountBlob,
    RecordBlobs,
    SweepBlobs,
)
from consensus.state.commands.codec import encode
from consensus.state.commands.images import PurgeImages
from tests.support.consensus.state_node import NAMES, STORES, StateNode, snapshot_of
from tests.support.content import typed_digest

CONTENTS = [b"x" * size for size in range(1, 7)]
STEPS = 120


def random_history(node: StateNode, random: Random, directory: Path) -> Iterator[None]:
    """Yield after each of a series of changes. They include the installation of a snapshot."""
    for step in range(STEPS):
        for _ in range(random.randint(1, 3)):
            _apply(node, _random_command(random))
        if step == STEPS // 2:
            _catch_up_by_snapshot(node, random, directory)
        yield


def _catch_up_by_snapshot(node: StateNode, random: Random, directory: Path) -> None:
    with closing(StateNode(directory / "leader")) as leader:
        leader.state.install(snapshot_of(node.state, directory / "old-snapshot"))
        for _ in range(10):
            _apply(leader, _random_command(random))
        node.state.install(snapshot_of(leader.state, directory / "new-snapshot"))


def _apply(node: StateNode, command: Command) -> None:
    index = node.state.applied + 1
    node.state.apply([Entry(index, encode(Envelope(1, index, index - 1, index, command)))])


def _random_command(random: Random) -> Command:
    content = random.choice(CONTENTS)
    digest = typed_digest(content)
    all_digests = tuple(map(typed_digest, CONTENTS))
    repository = random.choice(NAMES[:2])
    store = random.choice(STORES)
    record = RecordBlobs(repository, store, (BlobDescriptor(digest, len(content)),))
    choices: list[Command] = [
        record,
        record,
        MountBlob(repository, digest, None),
        DeleteBlob(repository, digest),
        PurgeImages(repository, (), (digest,)),
        MarkBlobs(repository, all_digests, 10**6),
        SweepBlobs(repository, (digest,), 10**6),
        DropBlobLocations(store, (digest,), denied=random.random() < 0.5),
    ]
    return random.choice(choices)
