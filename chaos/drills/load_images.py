"""Builds new images for a load generator, at a cost that does not depend on their size."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache

from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor, digest_of
from consensus.system import entropy

_SUFFIX_BYTES = 16


@dataclass(frozen=True, slots=True)
class LoadBlob:
    """A blob whose content is `body` followed by `suffix`. Many blobs can share one body."""

    digest: str
    body: bytes
    suffix: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The length of the content."""
        return len(self.body) + len(self.suffix)

    def pieces(self, piece_bytes: int) -> Iterator[bytes]:
        """Yield the content in pieces of about `piece_bytes`."""
        for start in range(0, len(self.body), piece_bytes):
            end = start + piece_bytes
            yield self.body[start:end] if end < len(self.body) else self.body[start:] + self.suffix


@dataclass(frozen=True, slots=True)
class LoadImage:
    """An image with the repository and the tag under which it is pushed."""

    repository: str
    tag: str
    config: LoadBlob
    layers: tuple[LoadBlob, ...]
    manifest: bytes

    @property
    def blobs(self) -> tuple[LoadBlob, ...]:
        """The config and the layers."""
        return (self.config, *self.layers)


@cache
def _shared_body(size_bytes: int) -> tuple[bytes, hashlib._Hash]:
    body = entropy.token_bytes(size_bytes)
    return body, hashlib.sha256(body)


def cheap_layer(size_bytes: int) -> LoadBlob:
    """Return a new layer that differs from the others of its size only in its last bytes, so only those are hashed."""
    body, body_hash = _shared_body(size_bytes - _SUFFIX_BYTES)
    suffix = entropy.token_bytes(_SUFFIX_BYTES)
    layer_hash = body_hash.copy()
    layer_hash.update(suffix)
    return LoadBlob(f"sha256:{layer_hash.hexdigest()}", body, suffix)


def random_layer(size_bytes: int) -> LoadBlob:
    """Return a new layer that has nothing in common with any other."""
    body = entropy.token_bytes(size_bytes)
    return LoadBlob(digest_of(body), body)


def new_image(repository: str, layers: Sequence[LoadBlob]) -> LoadImage:
    """Return an image of these layers with a tag of its own. The layers are no archives, so it cannot be unpacked."""
    root_file_system = {"type": "layers", "diff_ids": [layer.digest for layer in layers]}
    content = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": root_file_system}).encode()
    config = LoadBlob(digest_of(content), content)
    descriptors = [descriptor(layer.digest, layer.size_bytes, LAYER) for layer in layers]
    manifest = build_manifest(descriptor(config.digest, config.size_bytes, CONFIG), descriptors)
    return LoadImage(repository, f"t{config.digest[-16:]}", config, tuple(layers), manifest)
