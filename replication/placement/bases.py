"""Guesses which other blobs of a repository resemble a blob, as bases for `replication.fetch.delta`.

The guess comes from manifests, which clients write. A wrong one only wastes some work.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.read.view import ReadTxn
from replication.fetch.sources import BlobRequest
from replication.placement import queries

MAX_BASES = 32  # The caller takes the first one that its store has.
MAX_REFERENCES = 64
NEARBY_MANIFESTS = 48  # Before the blob's manifest, and as many after it, because rules copy the newest image first.
MAX_MANIFEST_BYTES = 128 * 1024
SIMILAR_SIZE_PERCENT = 25

_TITLE = "org.opencontainers.image.title"  # The name of a file in an artifact.


class _Platform(msgspec.Struct, frozen=True):
    os: str = ""
    architecture: str = ""
    variant: str = ""


class _Descriptor(msgspec.Struct):
    digest: str
    size: int
    annotations: dict[str, str] | None = None
    platform: _Platform | None = None


class _Document(msgspec.Struct):
    layers: list[_Descriptor] | None = None
    manifests: list[_Descriptor] | None = None


class _Layer(NamedTuple):
    digest: str
    size_bytes: int
    title: str
    position: int
    manifest: Digest
    platform: _Platform | None


def find_bases(request: BlobRequest, txn: ReadTxn) -> list[Digest]:
    """Return the likely bases for a blob, the best first. All of them belong to one repository that has the blob."""
    references = txn.manifests_referencing(request.digest, MAX_REFERENCES)
    if request.project:
        references = [(name, digest) for name, digest in references if project_of(name) == request.project]
    if len({project_of(name) for name, _ in references}) != 1:  # The saved bytes would tell one project about another.
        return []

    name, manifest = min(references, key=lambda reference: reference[0] != request.reason.repository)
    repository = RepositoryName(name)
    nearby = queries.nearby_manifests(txn, repository, manifest, NEARBY_MANIFESTS, MAX_MANIFEST_BYTES)
    layers = list(_layers_of(nearby))

    bases = []
    for text in _rank(layers, request, manifest)[:MAX_BASES]:
        with suppress(InvalidName):
            base = Digest.parse(text)
            blob = txn.blob(repository, base)  # A manifest can name a foreign layer that only another repository has.
            if blob and _is_comparable(blob.size_bytes, request.size_bytes):
                bases.append(base)
    return bases


def _layers_of(manifests: Sequence[tuple[Digest, bytes]]) -> Iterator[_Layer]:
    """Yield the layers of the images and artifacts. The indexes among the manifests give their platforms."""
    documents = {}
    for digest, content in manifests:
        with suppress(*DECODE_ERRORS):
            documents[digest] = msgspec.json.decode(content, type=_Document)

    platforms = {child.digest: child.platform for index in documents.values() for child in index.manifests or ()}
    for digest, document in documents.items():
        platform = platforms.get(str(digest))
        for position, layer in enumerate(document.layers or ()):
            title = (layer.annotations or {}).get(_TITLE, "")
            yield _Layer(layer.digest, layer.size, title, position, digest, platform)


def _rank(layers: Sequence[_Layer], request: BlobRequest, manifest: Digest) -> list[str]:
    """Return the digests of the layers of other manifests, the most similar first. Equal ones keep their order."""
    own = {layer.digest: layer for layer in layers if layer.manifest == manifest}
    wanted = own.get(str(request.digest))
    if wanted is None:
        return []
    related = {layer.manifest for layer in layers if layer.digest in own}

    def difference(layer: _Layer) -> tuple[bool, ...]:
        size_percent = 100 * abs(layer.size_bytes - request.size_bytes) // request.size_bytes
        return (
            layer.title != wanted.title,
            layer.platform != wanted.platform,
            size_percent > SIMILAR_SIZE_PERCENT,
            layer.position != wanted.position,
            layer.manifest not in related,
        )

    others = [layer for layer in layers if layer.digest not in own]
    comparable = [layer for layer in others if _is_comparable(layer.size_bytes, request.size_bytes)]
    return list(dict.fromkeys(layer.digest for layer in sorted(comparable, key=difference)))


def _is_comparable(base_bytes: int, size_bytes: int) -> bool:
    """Return whether a base is large enough to save much, and small enough to be read in proportionate time."""
    return size_bytes // 4 <= base_bytes <= 2 * size_bytes
