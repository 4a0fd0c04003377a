"""The removal of cached images: those that their upstream has blocked, and the least recently pulled on a full disk."""

from __future__ import annotations

import logging
from functools import partial
from itertools import batched
from typing import NamedTuple

from cachetools import TTLCache

from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.images import MAX_IMAGE_TAGS, DeleteImage, PurgeImages, RemovalStep
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.errors import TooLarge
from node.features.external.client.session import RemoteError
from node.features.external.upstreams import queries
from node.features.external.upstreams.direct import RouteClients
from node.features.external.upstreams.kinds import ACTOR, UpstreamRoute, route_of, upstream_routes
from node.features.external.upstreams.space import CacheSpace
from node.features.lifecycle.retention.planner import BATCH_STEPS
from node.features.placement.gc.erasure import erase_everywhere
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.graph import ManifestReader
from node.registry.mirrored import mirrors_of
from node.registry.reachable import required_blobs

MAX_CANDIDATES = 10_000  # For each upstream and round.
SKIP_SECONDS = 600.0  # How long an image that may not be evicted is not examined again.

log = logging.getLogger(__name__)


class _CachedImage(NamedTuple):
    """An image that only the cache has written. `manifests` starts with `parts`, and then has their attachments."""

    repository: RepositoryName
    tags: tuple[Tag, ...]
    parts: list[Digest]
    manifests: list[Digest]

    @property
    def deletion(self) -> DeleteImage:
        """The command that deletes it, unless a pin or a tag rule protects it, or its tags have changed."""
        return DeleteImage(self.repository, self.parts[0], self.tags)


async def remove_blocked(services: Services, repository: RepositoryName, reference: Reference) -> None:
    """Delete the cached image that an upstream has blocked, and its indexes. It then stays refused during an outage."""

    def find(txn: ReadTxn) -> list[_CachedImage]:
        found = txn.resolve(repository, reference)
        digests = ManifestReader(txn, repository).with_ancestors(found.digest) if found else []
        images = [_cached_image(repository, digest, txn) for digest in reversed(digests)]
        return [image for image in images if image]

    for image in await read_in_background(services, find):
        blobs = await read_in_background(services, partial(_blobs_of, image))
        await _remove(services, image, blobs)


class Eviction:
    """Frees the space that a node's cached images take from its pushes."""

    def __init__(self, services: Services, clients: RouteClients, space: CacheSpace) -> None:
        self._services = services
        self._clients = clients
        self._space = space
        self._skipped = TTLCache[queries.Candidate, None](MAX_CANDIDATES, SKIP_SECONDS, clock.monotonic)

    async def run_round(self) -> None:
        """Evict images until enough space is free, or none is left that can be fetched again."""
        refused_bytes = self._space.refused_bytes
        self._space.refused_bytes = 0
        if not await self._space.missing_bytes(refused_bytes):
            return

        failing = set[str]()
        for candidate, route in await read_in_background(self._services, self._find_candidates):
            if route.name in failing or candidate in self._skipped:
                continue
            try:
                is_evicted = await self._evict(candidate, route)
            except RemoteError as error:
                is_evicted = False
                if error.is_transient or not error.status:
                    failing.add(route.name)
                    continue

            if not is_evicted:
                self._skipped[candidate] = None
            elif not await self._space.missing_bytes(refused_bytes):
                return

    def _find_candidates(self, txn: ReadTxn) -> list[tuple[queries.Candidate, UpstreamRoute]]:
        found = []
        for route in filter(self._clients.may_connect, upstream_routes(txn)):
            for candidate in queries.least_recently_pulled(txn, route.spec.prefix, ACTOR, MAX_CANDIDATES):
                # A mirror would delete the tag in its target too.
                is_mirrored = bool(mirrors_of(txn, candidate.repository.value))
                if route_of(txn, candidate.repository) == route and not is_mirrored:
                    found.append((candidate, route))
        return sorted(found, key=lambda pair: pair[0].used_ms)

    async def _evict(self, candidate: queries.Candidate, route: UpstreamRoute) -> bool:
        services = self._services
        find = partial(_evictable, candidate, services)
        image, blobs = await read_in_background(services, find)
        remote = route.remote_name(candidate.repository)
        if image is None or remote is None:
            return False

        client = await self._clients.of(route)
        for digest in image.parts:
            if await client.resolve(remote, digest) != digest:
                return False
        for tag in image.tags:
            if await client.resolve(remote, tag) is None:  # The cache keeps a tag that the upstream has deleted.
                return False
        if not await _remove(services, image, blobs):
            return False

        log.info("cached_image_evicted", extra={"repository": image.repository.value, "digest": str(candidate.digest)})
        return True


async def _remove(services: Services, image: _CachedImage, blobs: list[Digest]) -> bool:
    """Delete an image permanently with its unused blobs. Return False if it is protected or has changed."""
    if (await services.proposer.propose(image.deletion)).status is not ResultStatus.DONE:
        return False

    # A platform that another index has, or that was pulled again meanwhile, stays.
    deleted = await services.read(lambda txn: txn.missing(image.repository, (), image.manifests))
    for batch in batched(deleted, BATCH_STEPS, strict=False):
        steps = tuple(RemovalStep(None, digest) for digest in batch)
        await services.proposer.propose(PurgeImages(image.repository, steps, blobs=()))
    await erase_everywhere(services, list(map(str, blobs)))
    return True


def _blobs_of(image: _CachedImage, txn: ReadTxn) -> list[Digest]:
    return required_blobs(txn, image.repository, image.manifests)


def _evictable(
    candidate: queries.Candidate, services: Services, txn: ReadTxn
) -> tuple[_CachedImage | None, list[Digest]]:
    """Return an image with its blobs, unless it was promoted or takes no space in the store.

    A blocked image stays too, because its manifest tells which layers to refuse.
    """
    image = _cached_image(candidate.repository, candidate.digest, txn)
    if image is None or any(queries.actors_of(txn, digest) != {ACTOR} for digest in image.manifests):
        return None, []
    if services.registry.checks.why_not_move_tag(txn, image.repository, *image.parts):
        return None, []
    blobs = _blobs_of(image, txn)
    return (image, blobs) if txn.blobs_in_store(services.this_member.store_id, blobs) else (None, [])


def _cached_image(repository: RepositoryName, digest: Digest, txn: ReadTxn) -> _CachedImage | None:
    """Return an image, or None if anyone but the cache has set one of its tags or those of its platforms."""
    reader = ManifestReader(txn, repository)
    try:
        parts = [part.digest for part in reader.with_descendants(digest)]
        manifests = list(parts)
        for subject in manifests:  # The list grows, because an attachment can have attachments.
            attached = [
                Digest.from_bytes(found.packed_digest) for found in reader.possible_attachments(subject, (b"",))
            ]
            manifests += [attachment for attachment in attached if attachment not in manifests]
    except TooLarge:
        return None

    tags = {part: list(map(Tag, txn.manifest_tags(repository, part, MAX_IMAGE_TAGS))) for part in parts}
    actors = {queries.tag_actor(txn, repository, tag) for names in tags.values() for tag in names}
    return _CachedImage(repository, tuple(tags[digest]), parts, manifests) if parts and actors <= {ACTOR} else None
