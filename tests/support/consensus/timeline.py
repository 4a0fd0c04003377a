"""Applies commands to a `StateNode` at chosen times, and reads the events that they create."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, build_manifest, descriptor, descriptor_of
from consensus.log.port import Entry
from consensus.model.manifest import parse_manifest
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.state.commands.base import Actor, Command, CommandResult, Envelope, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import PutManifest
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read import events
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest

APP, OTHER = RepositoryName("team/app"), RepositoryName("team/other")
ALICE = Actor("alice", "192.0.2.7")
START_MS = 1_800_000_000_000
DAY_MS = 86_400_000


class Timeline:
    """A state whose commands are proposed by `ALICE` in the region `eu`, at the time `now_ms`."""

    def __init__(self, node: StateNode) -> None:
        self.node = node
        self.now_ms = START_MS
        self.read = node.views.read_blocking

    def envelope(self, command: Command) -> Envelope[Command]:
        """Return the envelope in which the command would be applied next."""
        return Envelope(1, self.node.state.applied + 1, 0, self.now_ms, command, ALICE, "eu")

    def deliver(self, envelope: Envelope[Command]) -> CommandResult:
        """Apply an envelope as the next log entry, and return its result."""
        (result,) = self.node.state.apply([Entry(self.node.state.applied + 1, encode(envelope))])
        return result

    def attempt(self, command: Command) -> CommandResult:
        """Apply a command that may fail, and return its result."""
        return self.deliver(self.envelope(command))

    def apply(self, command: Command) -> int:
        """Apply a command that must succeed, and return its index."""
        result = self.attempt(command)
        assert result.status is ResultStatus.DONE, result
        return result.index

    def push(self, command: PutManifest) -> PutManifest:
        """Record the blobs of a manifest, put the manifest, and return the command."""
        if blobs := tuple(BlobDescriptor(digest, 1) for digest in command.facts.blobs):
            self.apply(RecordBlobs(command.repository, StoreId("a" * 32), blobs))
        self.apply(command)
        return command

    def put_resource(self, kind: str, spec: bytes | None, name: str = "default") -> int:
        """Put a resource, or delete it if `spec` is None, and return the index of that command."""
        return self.apply(WriteResources((ResourceWrite(kind, name, spec),)))

    def events(self, after: int | None = None) -> list[events.Event]:
        """Return the events that follow a cursor, or all of them."""
        return self.read(lambda txn: events.read_events(txn, after, 1_000_000)).events

    def cursor(self) -> int:
        """Return the cursor of the newest event."""
        return self.read(events.latest_cursor)


def image(name: str, *tags: str, repository: RepositoryName = APP, **fields: Any) -> PutManifest:
    """Return a command that puts an image whose only blob has the content `name`."""
    return _put(repository, IMAGE_MANIFEST, build_manifest(descriptor_of(name.encode()), [], **fields), tags)


def index(children: Sequence[PutManifest], *tags: str, sparse: bool = False) -> PutManifest:
    """Return a command that puts an index of these manifests into `APP`."""
    descriptors = [descriptor(str(each.digest), each.size_bytes, each.facts.media_type) for each in children]
    return _put(APP, IMAGE_INDEX, build_index(descriptors), tags, sparse=sparse)


def _put(
    repository: RepositoryName, media_type: str, content: bytes, tags: Sequence[str], *, sparse: bool = False
) -> PutManifest:
    facts, names = parse_manifest(content, media_type).facts, tuple(map(Tag, tags))
    return PutManifest(repository, typed_digest(content), len(content), content, facts, names, sparse=sparse)
