"""A state machine whose manifests are named by words, for tests of rules, removal and promotion."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import apsw
import msgspec

from consensus.db.reader import open_reader
from consensus.log.port import Entry
from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST, ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import SYSTEM, Command, CommandResult, Envelope, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.codec import encode
from consensus.state.commands.images import RemovalStep, RemoveImages
from consensus.state.commands.manifests import PutManifest
from consensus.state.commands.resources import ResourceWrite, WriteResources
from tests.support.consensus import invariants
from tests.support.consensus.state_node import REPOSITORY, STORES, StateNode
from tests.support.content import typed_digest

BLOB_BYTES = 100

_OF_REPOSITORY = (
    "SELECT {} FROM {} t JOIN contents c ON c.id = t.content JOIN repositories r ON r.id = t.repository"
    " WHERE r.name = ?"
)


def digest(name: str) -> Digest:
    """Return the digest of the manifest or blob whose content is `name`."""
    return typed_digest(name.encode())


def signature_tag(name: str) -> str:
    """Return the tag in which cosign stores the signatures of a manifest."""
    return f"sha256-{digest(name).hex}.sig"


def steps(*words: str) -> tuple[RemovalStep, ...]:
    """Return a step for each `MANIFEST` or `TAG=MANIFEST`."""
    parts = [word.rpartition("=") for word in words]
    return tuple(RemovalStep(Tag(tag) if tag else None, digest(name)) for tag, _, name in parts)


def manifest(
    name: str,
    *tags: str,
    into: str = REPOSITORY.value,
    blobs: Sequence[str] = (),
    children: Sequence[str] = (),
    subject: str = "",
    media_type: str = "",
) -> PutManifest:
    """Return a command that pushes a manifest, which is an index if it has children."""
    facts = ManifestFacts(
        media_type or (OCI_INDEX if children else OCI_MANIFEST),
        None,
        digest(subject) if subject else None,
        tuple(map(digest, blobs)),
        tuple(map(digest, children)),
        (("name", name),) if subject else (),
    )
    return PutManifest(RepositoryName(into), digest(name), len(name), name.encode(), facts, tuple(map(Tag, tags)))


def resource(kind: str, name: str = "rule", **spec: object) -> WriteResources:
    """Return a command that puts a resource, or deletes it if the spec is empty."""
    return WriteResources((ResourceWrite(kind, name, msgspec.json.encode(spec) if spec else None),))


class ImageNode(StateNode):
    """A `StateNode` that checks the invariants when it is closed. `now_ms` is the proposer's clock."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.connection = open_reader(directory)
        self.now_ms = 1
        self.actor = SYSTEM

    def propose(self, command: Command) -> CommandResult:
        """Apply a command, and return its result."""
        index = self.state.applied + 1
        envelope = Envelope(1, index, index - 1, self.now_ms, command, self.actor)
        return self.state.apply([Entry(index, encode(envelope))])[0]

    def run(self, *commands: Command) -> None:
        """Apply commands that must succeed. The blobs of each manifest are recorded first."""
        for command in commands:
            if isinstance(command, PutManifest) and command.facts.blobs:
                blobs = tuple(BlobDescriptor(each, BLOB_BYTES) for each in command.facts.blobs)
                self.run(RecordBlobs(command.repository, STORES[0], blobs))
            result = self.propose(command)
            assert result.status is ResultStatus.DONE, result

    def refuse(self, command: Command) -> CommandResult:
        """Apply a command that must fail and change nothing, and return its result."""
        before = invariants.visible_rows(self.connection)
        result = self.propose(command)
        assert result.status is not ResultStatus.DONE
        assert invariants.visible_rows(self.connection) == before
        return result

    def removal(self, *words: str) -> RemoveImages:
        """Return a command with the given steps that was planned on the current state."""
        return RemoveImages(REPOSITORY, steps(*words), self.state.applied, self.now_ms, 0, "retention")

    def count_statements(self, command: Command) -> int:
        """Apply a command, and return the number of SQL statements that it ran, as a measure of its work."""
        statements: list[str] = []
        self.state._connection.trace_v2(apsw.SQLITE_TRACE_STMT, lambda event: statements.append(event["sql"]))
        self.propose(command)
        self.state._connection.trace_v2(0)
        return len(statements)

    def manifests(self, repository: str = REPOSITORY.value, table: str = "manifests") -> set[str]:
        """Return the names of the repository's manifests."""
        rows = self.connection.execute(_OF_REPOSITORY.format("c.bytes", table), (repository,))
        return {content.decode() for (content,) in rows}

    def tags(self, repository: str = REPOSITORY.value) -> dict[str, str]:
        """Return the name of the manifest at which each of the repository's tags points."""
        rows = self.connection.execute(_OF_REPOSITORY.format("t.name, c.bytes", "tags"), (repository,))
        return {tag: content.decode() for tag, content in rows}

    def close(self) -> None:
        super().close()
        with closing(self.connection):
            invariants.check(self.connection)
