"""The manifests that clients have read, and that wait until a client asks for one of their layers."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial

from cachetools import FIFOCache

from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.system import clock
from node.features.external.client.client import RemoteManifest
from node.features.external.upstreams.held_files import HeldFiles, Source

MAX_HELD_BYTES = 16 * 1024 * 1024  # Per upstream. A manifest counts once for its digest, and once for each tag.


@dataclass(slots=True, eq=False)
class HeldManifest:
    """A verified manifest that is not stored. `wanted` has those of its layers that a pull is known to need."""

    manifest: RemoteManifest
    wanted: set[Digest] = field(default_factory=set)
    read_at: float = field(default_factory=clock.monotonic)  # When a client last asked for it.

    def is_pulled(self, missing: Collection[Digest]) -> bool:
        """Return whether each of its layers is either wanted or not among the blobs that the repository lacks."""
        return all(layer in self.wanted or layer not in missing for layer in layers_of(self.manifest))


class _IndexedCache(FIFOCache[tuple[RepositoryName, Reference], HeldManifest]):
    """A cache that also lists the references of each repository, so that a request never scans the others."""

    def __init__(self, forget: Callable[[RepositoryName, Reference], None]) -> None:
        super().__init__(MAX_HELD_BYTES, _size)
        self._forget = forget
        self.references: dict[RepositoryName, dict[Reference, None]] = {}

    def __setitem__(self, key: tuple[RepositoryName, Reference], held: HeldManifest) -> None:
        super().__setitem__(key, held)
        repository, reference = key
        self.references.setdefault(repository, {})[reference] = None

    def __delitem__(self, key: tuple[RepositoryName, Reference]) -> None:
        super().__delitem__(key)
        repository, reference = key
        self._forget(repository, reference)
        del self.references[repository][reference]
        if not self.references[repository]:
            del self.references[repository]


class HeldManifests:
    """The held manifests of one upstream. Those that were fetched longest ago are forgotten first."""

    def __init__(self, files: HeldFiles, source: Source) -> None:
        self._held = _IndexedCache(partial(files.forget, source))
        self._save = partial(files.save, source)

    def get(self, repository: RepositoryName, reference: Reference) -> HeldManifest | None:
        """Return the manifest that is held under a tag or digest."""
        return self._held.get((repository, reference))

    def add(self, repository: RepositoryName, manifest: RemoteManifest, tag: Tag | None) -> None:
        """Hold a manifest under its digest and the tag."""
        for reference in (manifest.digest, tag) if tag else (manifest.digest,):
            self.restore(repository, reference, manifest)
            self._save(repository, reference, manifest)

    def restore(self, repository: RepositoryName, reference: Reference, manifest: RemoteManifest) -> None:
        """Hold a manifest under one tag or digest, without saving it."""
        self._held[repository, reference] = self.get(repository, manifest.digest) or HeldManifest(manifest)

    def clear(self) -> None:
        """Forget all manifests."""
        for key in list(self._held):
            del self._held[key]

    def remove(self, repository: RepositoryName, reference: Reference) -> None:
        """Forget a tag or digest, if it is held."""
        self._held.pop((repository, reference), None)

    def references(self, repository: RepositoryName, digest: Digest) -> list[Reference]:
        """Return the tags under which a manifest is held, and then its digest if it is held under that."""
        references = [reference for reference, held in self._of(repository) if held.manifest.digest == digest]
        return sorted(references, key=lambda reference: isinstance(reference, Digest))

    def indexes_with(self, repository: RepositoryName, child: Digest) -> list[HeldManifest]:
        """Return the indexes that list a manifest."""
        return [held for held in self._manifests(repository) if child in held.manifest.parsed.facts.manifests]

    def listing(self, repository: RepositoryName, digest: Digest) -> list[HeldManifest]:
        """Return the manifests that list a blob or an entry."""
        return [held for held in self._manifests(repository) if digest in held.manifest.parsed.sizes]

    def want(self, repository: RepositoryName, layer: Digest) -> list[HeldManifest]:
        """Record a request for a layer, and return the images that have any of the layers which it makes wanted."""
        candidates = [held for held in self.listing(repository, layer) if layer in layers_of(held.manifest)]
        if not candidates:
            return []

        wanted = _layers_of_pull(layer, candidates)
        images = [held for held in self._manifests(repository) if not wanted.isdisjoint(layers_of(held.manifest))]
        for image in images:
            image.wanted.update(wanted.intersection(layers_of(image.manifest)))
        return images

    def _of(self, repository: RepositoryName) -> list[tuple[Reference, HeldManifest]]:
        references = self._held.references.get(repository, ())
        return [(reference, self._held[repository, reference]) for reference in references]

    def _manifests(self, repository: RepositoryName) -> list[HeldManifest]:
        return list(dict.fromkeys(held for _, held in self._of(repository)))


def layers_of(manifest: RemoteManifest) -> tuple[Digest, ...]:
    """Return the blobs of a manifest apart from its config, which is the first one."""
    return manifest.parsed.facts.blobs[1:]


def _layers_of_pull(layer: Digest, candidates: list[HeldManifest]) -> set[Digest]:
    """Return the layers of the image that a client pulls, as far as its request for one of them shows.

    Usually a request for a higher layer follows, and identifies the image. None follows that for the top layer, so it
    is attributed to the image that was read last.
    """
    latest = max(candidates, key=lambda held: held.read_at)
    if layers_of(latest.manifest)[-1] == layer:
        return set(layers_of(latest.manifest))
    return set.intersection(*(set(layers_of(held.manifest)) for held in candidates))


def _size(held: HeldManifest) -> int:
    return len(held.manifest.content)
