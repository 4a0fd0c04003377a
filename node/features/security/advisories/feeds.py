"""Feeds of advisories. A resource of FEED_KIND defines each one, and a tagged artifact keeps its parts as blobs."""

import asyncio
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Annotated
from urllib.parse import unquote

from msgspec import Meta

from consensus.model.globs import END
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.proposer import Proposer
from consensus.state.commands.manifests import DeleteManifest
from consensus.state.commands.resources import WriteResources
from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.errors import BlobUnknown, InvalidRequest, RegionDenied
from node.features.security.inspection.advisories.parts import ECOSYSTEMS
from node.features.security.inspection.model import FEED_REVISION
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning import coverage
from node.management.controllers import ControllerContext
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import propose_or_raise
from node.registry.artifacts import ArtifactWriter, descriptor
from node.registry.purposes import Purpose
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from replication.stores import StoreError

REPOSITORY = RepositoryName(ADVISORY_REPOSITORY)
MEDIA_TYPE = "application/vnd.meridian.advisories.v1"
# Each source has a task, and matching has these two.
MATCHING = "_matching"
ANNOUNCED = "_announced"

_Digest = Annotated[str, Meta(pattern=f"^sha256:[0-9a-f]{{64}}{END}")]


class FeedContent(ApiRequest, frozen=True):
    """A converted file: its name or URL, its parts' digests, and the fields of its `FeedSummary`."""

    origin: Annotated[str, Meta(max_length=2048)]
    parts: Annotated[tuple[_Digest, ...], Meta(max_length=400)]
    records: Annotated[dict[str, Annotated[int, Meta(ge=0, le=10**9)]], Meta(max_length=1000)]
    skipped: Annotated[int, Meta(ge=0, le=10**9)] = 0
    newest_ms: Annotated[dict[str, Annotated[int, Meta(ge=0, le=2**53)]], Meta(max_length=1000)] = {}  # noqa: RUF012


class Feed(Schema, frozen=True):
    """A stored feed. `is_synced` means that it belongs to the AdvisorySource of the same name.

    `revision` is the FEED_REVISION of the release that stored it.
    """

    content: FeedContent
    manifest: str
    time_ms: int
    revision: int
    is_synced: bool = False

    @property
    def is_outdated(self) -> bool:
        """Whether it has OSV records that this release would convert differently."""
        ecosystems = self.content.records.keys() - {"EPSS", "KEV", "withdrawn"}
        if self.revision == 1:  # Revision 2 added the architectures and upstream ids of these.
            ecosystems &= {"Chainguard", "Wolfi"}
        return self.revision < FEED_REVISION and bool(ecosystems)


FEEDS = InternalKind(FEED_KIND, Feed, is_restored=True)


class AdvisoryTask(Schema, frozen=True):
    """The last attempt to sync one `version` of a source or to match one of the feeds, with the failures in a row."""

    version: int = 0
    time_ms: int = 0
    failures: int = 0
    error: str = ""
    conditions: dict[str, str] = {}  # The headers of the next conditional request.  # noqa: RUF012
    synced_ms: int = 0  # The time of the last successful sync.


TASKS = InternalKind(coverage.TASK_KIND, AdvisoryTask, is_restored=True)


def read_feeds(txn: ReadTxn) -> dict[str, Feed]:
    """Return the feeds by name, oldest first."""
    resources = sorted(list_resources(txn, FEED_KIND), key=lambda resource: resource.version)
    return {resource.name: FEEDS.decode(resource.spec) for resource in resources}


def digest_of(stored: Mapping[str, Feed], cluster_version: int) -> str:
    """Return the `matching_digest` of the feeds."""
    return coverage.matching_digest([feed.manifest for feed in stored.values()], cluster_version)


def successors(stored: Mapping[str, Feed]) -> dict[str, tuple[str, ...]]:
    """Return, for each imported feed, the later feeds from a file of its name and ecosystem that is at least as new.

    The oldest feed comes first in `stored`.
    """
    names = list(stored)
    files = {name: _file_of(feed.content) for name, feed in stored.items()}
    newest_ms = {name: max(feed.content.newest_ms.values(), default=0) for name, feed in stored.items()}

    found = {}
    for position, name in enumerate(names):
        if not stored[name].is_synced:
            same_file = [later for later in names[position + 1 :] if files[later] == files[name]]
            found[name] = tuple(later for later in same_file if newest_ms[later] >= newest_ms[name])
    return found


def _file_of(content: FeedContent) -> tuple[str, str]:
    """Return the ecosystem and the name of a file. The exports of Wolfi and Chainguard differ only in their paths."""
    path = PurePosixPath(unquote(content.origin))
    if path.parent.name in ECOSYSTEMS:
        return path.parent.name, path.name
    labels = sorted(content.records.keys() - {"withdrawn"})
    most_common = max(labels, key=content.records.__getitem__, default="")
    return most_common.partition(":")[0], path.name


def is_intact(name: str, feed: Feed, txn: ReadTxn) -> bool:
    """Return whether the feed's tag still points to its manifest."""
    tagged = txn.resolve(REPOSITORY, Tag(name))
    return tagged is not None and str(tagged.digest) == feed.manifest


def read_task(name: str, txn: ReadTxn) -> AdvisoryTask:
    """Return the state of a task."""
    return TASKS.get(txn, name) or AdvisoryTask()


def write_task(name: str, task: AdvisoryTask | None) -> WriteResources:
    """Return the command that stores or deletes the state of a task."""
    return WriteResources((TASKS.write(name, task),))


def part_files(directory: str) -> list[Path]:
    """Return the parts that CONVERT_FEED has written, in order."""
    return sorted(Path(directory).iterdir(), key=lambda file: int(file.name))


async def copy_parts(context: ControllerContext, name: str, feed: Feed, directory: str) -> tuple[str, ...]:
    """Write the parts of a feed into a directory, and return their paths. Raise InspectionFailed if one is lost."""
    digests = [Digest.parse(part) for part in feed.content.parts]
    try:
        for grant in await context.fetch_blobs(Purpose.SCAN, REPOSITORY, digests):
            chunks = [chunk async for chunk in context.this_member.stream_blob(grant)]
            await asyncio.to_thread(Path(directory, str(grant.digest)).write_bytes, b"".join(chunks))
    except (StoreError, BlobUnknown, RegionDenied) as error:
        raise InspectionFailed(f"cannot read the feed {name}: {error}") from error
    return tuple(f"{directory}/{digest}" for digest in digests)


async def put_feed(read_local: LocalReader, writer: ArtifactWriter, name: str, content: FeedContent) -> Feed:
    """Push and tag the manifest of a feed whose parts have been stored."""
    digests = [Digest.parse(part) for part in content.parts]
    blobs = await read_local(lambda txn: [txn.blob(REPOSITORY, digest) for digest in digests])

    layers = []
    for digest, blob in zip(digests, blobs, strict=True):
        if not blob:
            raise InvalidRequest(f"{REPOSITORY} does not have the part {digest}. Upload it first.")
        layers.append(descriptor(f"{MEDIA_TYPE}.part", digest, blob.size_bytes))

    title = {"org.opencontainers.image.title": name}  # No two feeds may share a manifest.
    manifest = await writer.put_artifact(REPOSITORY, MEDIA_TYPE, layers, Tag(name), annotations=title)
    return Feed(content, str(manifest), clock.cluster_ms(), revision=FEED_REVISION)


async def change_feeds(read_local: LocalReader, proposer: Proposer, changes: Mapping[str, Feed | None]) -> None:
    """Store and remove feeds atomically, and delete their old manifests. An unchanged feed stays as it is."""
    stored = await read_local(read_feeds)
    writes = []
    old_manifests = []
    for name, new in changes.items():
        old = stored.get(name)
        has_same_parts = old and new and old.manifest == new.manifest
        if old and new and has_same_parts and not old.is_outdated and old.content.newest_ms == new.content.newest_ms:
            continue
        writes.append(FEEDS.write(name, new))
        if old and not has_same_parts:
            old_manifests.append(old.manifest)

    if writes:
        await propose_or_raise(proposer, WriteResources(tuple(writes)))
    for manifest in old_manifests:  # A rule may refuse this, which only leaves an unused manifest.
        await proposer.propose(DeleteManifest(REPOSITORY, Digest.parse(manifest)))
