"""The choice of a source time for each tag of an import or export."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from typing import Literal, Protocol, runtime_checkable

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.tag_order import UNDATED, TagAge, rank_tags
from consensus.system import clock
from node.features.external.client import tag_times
from node.features.external.client.copy import ImageCopier, ImageCopy, Side
from node.features.external.client.layout import LayoutWriter
from node.features.external.client.push import RegistryWriter
from node.features.external.client.session import RemoteError
from node.features.external.client.tag_times import RecordedTag

ResetTimes = Literal["none", "outdated", "all"]


@runtime_checkable
class TagRecords(Protocol):
    """A source or target that may know the times of its tags."""

    async def recorded_tags(self, repository: RepositoryName) -> list[RecordedTag]:
        """Return the tags whose times are recorded. Raises RemoteError."""


class TagDating:
    """The times of the tags that one copier writes. The coroutines raise CopyError.

    A tag that the target already has keeps its time, unless a pull-through cache has stored it or `reset` selects it.
    The time of a copied tag is outdated if the source has recorded a later one.
    """

    def __init__(self, copier: ImageCopier, *, reset: ResetTimes) -> None:
        self._copier = copier
        self._reset = reset
        self._source_times: dict[RepositoryName, dict[tuple[str, bytes], int]] = {}
        self._target_tags: dict[RepositoryName, dict[str, RecordedTag]] = {}
        self._config_times: dict[Digest, int] = {}
        self._parents = defaultdict[bytes, set[bytes]](set)

    async def load(self, source: RepositoryName, target: RepositoryName) -> None:
        """Read the times that both sides have recorded. Call this before the repository is copied."""
        source_tags = await self._recorded_tags("source", source)
        self._source_times[source] = tag_times.source_times([tag.age for tag in source_tags if not tag.is_cached])
        await self.read_target(target)

    async def read_target(self, target: RepositoryName) -> None:
        """Read the times that the target has recorded. It may not have accepted all that were sent."""
        recorded = await self._recorded_tags("target", target)
        self._target_tags.setdefault(target, {}).update((tag.age.name, tag) for tag in recorded)

    async def choose_time(self, image: ImageCopy, tag: Tag) -> int:
        """Return the source time of a tag whose image has been copied, in Unix milliseconds, or UNDATED."""
        digest = image.tags[tag].digest
        time_ms = self._source_times[image.source].get((tag.value, digest.packed))
        if time_ms is None:
            time_ms = await self._build_time(image, digest)
        if clock.is_future(time_ms, clock.wall_ms()):
            time_ms = UNDATED
        self._target_tags[image.target][tag.value] = RecordedTag(TagAge(tag.value, digest.packed, 0, 0, time_ms))
        return time_ms

    async def finish(self, image: ImageCopy, tag: Tag) -> None:
        """Take note of a copied image, and correct the time of its tag if the target had the tag with a wrong one."""
        for manifest in image.manifests.values():
            for child in manifest.parsed.facts.manifests:
                self._parents[child.packed].add(manifest.digest.packed)

        target = self._copier.target
        if image.tags[tag].action != "unchanged" or self._copier.dry_run or not isinstance(target, RegistryWriter):
            return
        known = self._target_tags[image.target].get(tag.value)
        if self._reset == "all" or (known and self._needs_new_time(image.source, known)):
            time_ms = await self.choose_time(image, tag)
            manifest = image.manifests[image.tags[tag].digest]
            await self._copier.call("target", partial(target.set_tag_time, image.target, manifest, tag, time_ms))

    def _needs_new_time(self, source: RepositoryName, known: RecordedTag) -> bool:
        if known.age.source_ms is None:
            return known.is_cached
        source_ms = self._source_times[source].get((known.age.name, known.age.digest), UNDATED)
        return self._reset == "outdated" and known.age.source_ms < source_ms

    def undated_tags(self) -> set[tuple[RepositoryName, Tag]]:
        """Return the target's tags that have no usable time."""
        undated = set[tuple[RepositoryName, Tag]]()
        for repository, tags in self._target_tags.items():
            ranks = rank_tags([tag.age for tag in tags.values()], self._parents)
            undated.update((repository, Tag(name)) for name in tags if name not in ranks)
        return undated

    async def _recorded_tags(self, side: Side, repository: RepositoryName) -> list[RecordedTag]:
        place = self._copier.source if side == "source" else self._copier.target
        if not isinstance(place, TagRecords):
            return []
        return await self._copier.call(side, partial(place.recorded_tags, repository)) or []

    async def _build_time(self, image: ImageCopy, root: Digest) -> int:
        """Return the latest time in a manifest and its descendants. An earlier one may be that of a base image."""
        latest_ms = UNDATED
        unvisited = dict(image.manifests)
        pending = [root]
        while pending:
            manifest = unvisited.pop(pending.pop(), None)
            if manifest is None:
                continue
            pending += manifest.parsed.facts.manifests
            latest_ms = max(latest_ms, tag_times.annotated_time(manifest.content))

            blobs = {str(digest): digest for digest in manifest.parsed.facts.blobs}
            config = blobs.get(tag_times.config_of(manifest.content))
            if config:
                config_ms = await self._copier.call("source", partial(self._config_time, image, config))
                latest_ms = max(latest_ms, config_ms or UNDATED)
        return latest_ms

    async def _config_time(self, image: ImageCopy, digest: Digest) -> int:
        if digest not in self._config_times:
            _, chunks = await self._open_blob(image, digest)
            self._config_times[digest] = await tag_times.config_time(digest, chunks)
        return self._config_times[digest]

    async def _open_blob(self, image: ImageCopy, digest: Digest) -> tuple[int | None, AsyncGenerator[bytes]]:
        """Open the target's copy of a blob if possible, which saves the source's rate limit."""
        if isinstance(self._copier.target, RegistryWriter | LayoutWriter):
            with suppress(RemoteError):
                return await self._copier.target.blob(image.target, digest)
        return await self._copier.source.blob(image.source, digest)
