"""Images that make a state larger, for tests that compare the work in two states of different sizes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import msgpack
from msgspec.structs import replace

from chaos.harness.images import build_index, descriptor_of
from consensus.db import files
from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST
from consensus.model.names import RepositoryName, Tag
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import Command, ResultStatus
from consensus.state.commands.blobs import DeleteBlob, MarkBlobs, RecordBlobs
from consensus.state.commands.images import DeleteImage
from consensus.state.commands.manifests import PutManifest
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority
from consensus.state.machine import HANDLERS
from consensus.system import sqlite
from tests.support.consensus.every_command import EU, blob, image, put


def fill_state(directory: Path, repositories: Sequence[RepositoryName], numbers: range, time_ms: int) -> None:
    """Add a build for each number to each repository, and to a new repository. This bypasses the log."""
    with closing(sqlite.connect(files.current(directory))) as connection, connection:
        meta = files.read_meta(connection)
        ctx = ApplyContext(connection, meta)
        ctx.index = meta.applied
        ctx.proposed_ms = time_ms

        for number in numbers:
            for repository in (*repositories, RepositoryName(f"{repositories[0]}-{number}")):
                for command in _build(repository, f"build-{number}", ctx.index):
                    assert HANDLERS[type(command)](ctx, command).status is ResultStatus.DONE, command


def _build(repository: RepositoryName, name: str, index: int) -> Iterator[Command]:
    """Yield the commands for a scanned image with an index and a referrer, for a deleted image, and for garbage."""

    def push(content: bytes, *tags: Tag, media_type: str = OCI_MANIFEST) -> PutManifest:
        return replace(put(content, *tags, media_type=media_type), repository=repository)

    layer, marked, unlinked = (blob(f"{repository} {name} {use}") for use in ("layer", "marked", "unlinked"))
    yield RecordBlobs(repository, EU, (blob("config"), layer, marked, unlinked))
    yield MarkBlobs(repository, (marked.digest,), index)
    yield DeleteBlob(repository, unlinked.digest)

    content = image(layer)
    subject = descriptor_of(content, OCI_MANIFEST)
    scanned = push(content, Tag(name))
    yield scanned
    yield push(build_index([subject]), Tag(f"{name}-index"), media_type=OCI_INDEX)
    yield push(image(layer, subject=subject, artifactType="application/vnd.example.signature"))

    deleted = push(image(layer, annotations={"name": "deleted"}), Tag(f"{name}-deleted"))
    yield deleted
    yield DeleteImage(repository, deleted.digest, deleted.tags)

    scan = Job(JobKind.SCAN, repository, scanned.digest)
    queued = Job(JobKind.EXTERNAL, repository, scanned.digest, "trivy")
    yield AssignJobs(((scan, "eu-1"), (queued, "eu-1")), JobPriority.BACKLOG)
    yield FinishJob(scan, msgpack.packb({}), ("pkg:pypi/a@1", f"pkg:pypi/{name}@1"))
