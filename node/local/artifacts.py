"""Builds OCI images and artifacts in memory for the demo. The same input always gives the same digests."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"

Files = Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class BuiltBlob:
    """Content with its media type. `annotations` go into its descriptor."""

    media_type: str
    content: bytes
    annotations: Mapping[str, str] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """The SHA-256 digest of the content."""
        return digest_of(self.content)

    @property
    def descriptor(self) -> dict[str, Any]:
        """The OCI descriptor of the content."""
        fields = {"mediaType": self.media_type, "digest": self.digest, "size": len(self.content)}
        return fields | ({"annotations": self.annotations} if self.annotations else {})


@dataclass(frozen=True, slots=True)
class BuiltManifest(BuiltBlob):
    """A manifest with its blobs, or an index with its children."""

    blobs: tuple[BuiltBlob, ...] = ()
    children: tuple[BuiltManifest, ...] = ()


def digest_of(content: bytes) -> str:
    """Return the SHA-256 digest of `content`, with its algorithm."""
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def json_blob(media_type: str, document: object, annotations: Mapping[str, str] | None = None) -> BuiltBlob:
    """Encode a JSON document as a blob."""
    return BuiltBlob(media_type, json.dumps(document).encode(), annotations or {})


def build_layer(files: Files, media_type: str = LAYER_TYPE) -> BuiltBlob:
    """Pack files, keyed by their paths, into a gzip-compressed tar archive."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return BuiltBlob(media_type, gzip.compress(archive.getvalue(), compresslevel=1, mtime=0))


def build_manifest(config: BuiltBlob, layers: Sequence[BuiltBlob], **fields: object) -> BuiltManifest:
    """Build an image manifest. `fields` are further fields of its JSON, such as `subject`."""
    document = {"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config.descriptor}
    content = json.dumps(document | {"layers": [layer.descriptor for layer in layers]} | fields).encode()
    return BuiltManifest(MANIFEST_TYPE, content, blobs=(config, *layers))


def build_config(layers: Sequence[BuiltBlob], **fields: object) -> BuiltBlob:
    """Build the image config of `layers`. `fields` add to or replace the fields of its JSON."""
    contents = (gzip.decompress(layer.content) if layer.media_type == LAYER_TYPE else layer.content for layer in layers)
    rootfs = {"type": "layers", "diff_ids": [digest_of(content) for content in contents]}
    return json_blob(CONFIG_TYPE, {"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs} | fields)


def build_index(children: Sequence[tuple[BuiltManifest, Mapping[str, object]]], **fields: object) -> BuiltManifest:
    """Build an index. Each child comes with further fields of its descriptor, such as `platform`."""
    manifests = [{**child.descriptor, **extra} for child, extra in children]
    content = json.dumps({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests} | fields).encode()
    return BuiltManifest(INDEX_TYPE, content, children=tuple(child for child, _ in children))
