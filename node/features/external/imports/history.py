"""The changes of clients in Meridian, which an import must not undo.

A tag belongs to the import until a client sets it, which clears its source time. Deletions and renames come from the
events, so they are known for `history.event_retention`.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.state.apply.tags import MIRRORED_SUFFIX
from consensus.state.read.events import EventType
from consensus.system import clock
from node.access import UPSTREAM_ACTOR
from node.client.api import ApiClient, ApiError, ApiUnavailable, RequestFailed
from node.errors import NotFound
from node.features.content.catalog import api as catalog
from node.features.content.history.events import EventQuery, EventRecord, list_events
from node.features.external.client.session import RemoteError
from node.features.lifecycle.retention.runs import RUN_REASON
from node.registry.headers import parse_time

REFRESH_SECONDS = 1.0  # A running import learns of a deletion within this time.

_EVENT_GLOBS = ("*.deleted", EventType.REPOSITORY_RENAMED.value)


@dataclass
class MeridianRepository:
    """The content of a repository in Meridian, and what has been removed from it.

    Attributes:
        copied_tags: The tags that an import or a pull-through cache has set, each with its Unix time in milliseconds.
        movable_tags: The tags that this import may move.
        deletions: The tags and manifests that clients have deleted.
        expirations: The tags and manifests that retention has removed, each with the digest that it had.
        is_renamed: Whether the repository's content has moved to another name, even if the old one is in use again.
    """

    tags: dict[Tag, Digest] = field(default_factory=dict)
    manifests: set[Digest] = field(default_factory=set)
    copied_tags: dict[Tag, int] = field(default_factory=dict)
    movable_tags: set[Tag] = field(default_factory=set)
    deletions: set[Reference] = field(default_factory=set)
    expirations: set[tuple[Reference, Digest]] = field(default_factory=set)
    is_renamed: bool = False

    def has_deleted(self, reference: Reference, digest: Digest) -> bool:
        """Return whether a copy of a tag or manifest would undo a deletion or a rename."""
        is_image_deleted = digest not in self.manifests and self._was_removed(digest, digest)
        is_tag_missing = isinstance(reference, Tag) and reference not in self.tags
        return is_image_deleted or (is_tag_missing and self._was_removed(reference, digest))

    def _was_removed(self, reference: Reference, digest: Digest) -> bool:
        return self.is_renamed or reference in self.deletions or (reference, digest) in self.expirations


class MeridianHistory:
    """The `TargetHistory` of an import. The first three options are those of the command.

    `respects_retention` returns whether the removals by retention in a repository count as deletions.
    """

    def __init__(
        self,
        client: ApiClient,
        *,
        overwrite: bool,
        copy_deleted: bool,
        keep_existing_tags: bool,
        respects_retention: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self.repositories = defaultdict[RepositoryName, MeridianRepository](MeridianRepository)
        self._client = client
        self._overwrite = overwrite
        self._keep_existing_tags = keep_existing_tags
        self._respects_retention = respects_retention
        self._cursors = {} if overwrite or copy_deleted else dict.fromkeys(_EVENT_GLOBS, "")
        self._refreshed_at = -math.inf
        self._refreshing = asyncio.Lock()

    def read(self, names: Iterable[RepositoryName]) -> None:
        """Read the events, and then the repositories, without counting pulls. Raises the errors of `ApiClient`."""
        self._client.linearizable = True
        self._read_events()
        for name in names:
            self._read_repository(name)

    def may_move(self, repository: RepositoryName, tag: Tag, current: Digest) -> bool:
        """See `TargetHistory.may_move`."""
        known = self.repositories.get(repository)
        return known is not None and tag in known.movable_tags and known.tags.get(tag) == current

    async def has_deleted(self, repository: RepositoryName, reference: Reference, digest: Digest) -> bool:
        """See `TargetHistory.has_deleted`."""
        async with self._refreshing:
            if self._cursors and clock.monotonic() - self._refreshed_at >= REFRESH_SECONDS:
                await self._refresh()
        known = self.repositories.get(repository)
        return known is not None and known.has_deleted(reference, digest)

    async def _refresh(self) -> None:
        try:
            await asyncio.to_thread(self._read_events)
        except (ApiError, RequestFailed) as error:
            is_transient = isinstance(error, ApiUnavailable | RequestFailed)
            reason = f"did not list its deletions: {error.message}"
            raise RemoteError(reason, 503 if is_transient else 403, is_transient=is_transient) from None

    def _read_events(self) -> None:
        for types, cursor in self._cursors.items():
            for page in self._client.pages(list_events, EventQuery(after=cursor, types=types)):
                for event in page.items:
                    self._add_event(event)
                self._cursors[types] = page.cursor
        self._refreshed_at = clock.monotonic()

    def _add_event(self, event: EventRecord) -> None:
        if event.type == EventType.REPOSITORY_RENAMED:
            repository = self.repositories[RepositoryName(event.repository)]
            repository.is_renamed = event.detail.startswith("renamed to")
            if repository.is_renamed:
                repository.tags.clear()
                repository.manifests.clear()
            elif event.other_repository:
                old = self.repositories[RepositoryName(event.other_repository)]
                repository.deletions |= old.deletions
                repository.expirations |= old.expirations
        elif event.type in (EventType.TAG_DELETED, EventType.MANIFEST_DELETED) and event.actor != UPSTREAM_ACTOR:
            self._add_deletion(self.repositories[RepositoryName(event.repository)], event)

    def _add_deletion(self, repository: MeridianRepository, event: EventRecord) -> None:
        digest = Digest.parse(event.digest)
        reference: Reference = Tag(event.tag) if event.tag else digest
        if isinstance(reference, Tag):
            repository.tags.pop(reference, None)
        else:
            repository.manifests.discard(digest)

        if not event.detail.startswith(RUN_REASON):
            repository.deletions.add(reference)
            return
        repository.deletions.discard(reference)  # It must have come back since a client deleted it.
        if self._respects_retention(event.repository):
            repository.expirations.add((reference, digest))

    def _read_repository(self, name: RepositoryName) -> None:
        try:
            tags = list(self._client.items(catalog.list_tags, catalog.TagQuery(name.value)))
            manifests = list(self._client.items(catalog.list_manifests, catalog.ManifestQuery(name.value)))
        except ApiError as error:
            if error.problems[0].code in (NotFound.code, "DENIED"):  # The copy reports a missing permission.
                return
            raise

        repository = self.repositories[name]
        repository.manifests.update(Digest.parse(manifest.digest) for manifest in manifests)
        for tag in tags:
            repository.tags[Tag(tag.name)] = Digest.parse(tag.digest)
            is_imported = tag.imported and not tag.updated_by.endswith(MIRRORED_SUFFIX)
            if is_imported or tag.updated_by == UPSTREAM_ACTOR:
                repository.copied_tags[Tag(tag.name)] = parse_time(tag.updated) or 0

        if not self._keep_existing_tags:
            repository.movable_tags.update(repository.tags if self._overwrite else repository.copied_tags)
