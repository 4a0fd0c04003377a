"""Builds real images offline, as OCI image layouts with tar.gz layers, configs, manifests and indexes.

The output depends only on the arguments, so the same call gives the same digests on every machine.
"""

from __future__ import annotations

import gzip
import io
import json
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from chaos.harness.images import (
    CONFIG,
    IMAGE_INDEX,
    IMAGE_MANIFEST,
    LAYER,
    Json,
    build_index,
    build_manifest,
    descriptor_of,
    digest_of,
    write_layout_index,
)
from tests.support.content import noise

DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"


def encode_json(document: Json) -> bytes:
    """Encode a document as compact JSON with sorted keys, the form in which layouts store it."""
    return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()


@dataclass(frozen=True)
class Layer:
    """A tar.gz layer: its compressed bytes and the digest of the uncompressed tar."""

    content: bytes
    diff_id: str


def layer(files: dict[str, bytes], *, links: dict[str, str] | None = None) -> Layer:
    """Build a layer with these regular files and symbolic links, and the parent directories of the files."""
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for directory in sorted({str(parent) for name in files for parent in Path(name).parents} - {"."}):
            entry = tarfile.TarInfo(directory + "/")
            entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(entry)
        for name, content in sorted(files.items()):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755 if name.startswith("bin/") else 0o644
            archive.addfile(entry, io.BytesIO(content))
        for name, target in sorted((links or {}).items()):
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            archive.addfile(entry)
    tar = raw.getvalue()
    return Layer(gzip.compress(tar, compresslevel=1, mtime=0), digest_of(tar))


@lru_cache(maxsize=8)
def layers_for(architecture: str, seed: str) -> Sequence[Layer]:
    """Build the four layers of a test image.

    The first is shared by all architectures, the second has a 3 MB file, the third has many small files, and the fourth
    deletes a file.
    """
    return [
        layer({"etc/os-release": b'NAME="Meridian test"\n', "etc/passwd": b"root:x:0:0:root:/root:/bin/sh\n"}),
        layer({"bin/app": noise(3_000_000, f"{seed}/{architecture}/app")}, links={"bin/app-latest": "app"}),
        layer({f"usr/share/app/{n:03}.txt": f"{architecture} {seed} {n}\n".encode() for n in range(200)}),
        layer({"etc/.wh.passwd": b"", "etc/app.conf": f"architecture = {architecture}\n".encode()}),
    ]


@dataclass
class Layout:
    """An OCI image layout in a directory. The `add_*` methods write a blob and return its descriptor."""

    directory: Path
    tags: dict[str, Json] = field(default_factory=dict)

    def __post_init__(self) -> None:
        (self.directory / "blobs/sha256").mkdir(parents=True, exist_ok=True)

    def add_blob(self, content: bytes, media_type: str) -> Json:
        """Store `content` under its digest."""
        (self.directory / "blobs" / digest_of(content).replace(":", "/")).write_bytes(content)
        return descriptor_of(content, media_type)

    def add_image(self, architecture: str = "amd64", *, seed: str = "image", layers: Sequence[Layer] = ()) -> Json:
        """Add a Linux image for this architecture. By default, it has the layers that `layers_for` builds."""
        layers = layers or layers_for(architecture, seed)
        config = {
            "architecture": architecture,
            "os": "linux",
            "created": "2026-01-01T00:00:00Z",
            "config": {"Entrypoint": ["/bin/app"], "Env": ["PATH=/bin"], "Labels": {"seed": seed}},
            "rootfs": {"type": "layers", "diff_ids": [image_layer.diff_id for image_layer in layers]},
            "history": [{"created": "2026-01-01T00:00:00Z", "created_by": f"layer {n}"} for n in range(len(layers))],
        }
        descriptors = [self.add_blob(image_layer.content, LAYER) for image_layer in layers]
        return self.add_blob(build_manifest(self.add_blob(encode_json(config), CONFIG), descriptors), IMAGE_MANIFEST)

    def add_index(self, architectures: Sequence[str] = ("amd64", "arm64"), *, seed: str = "image") -> Json:
        """Add an index with one image for each architecture."""
        children = [
            self.add_image(architecture, seed=seed) | {"platform": {"architecture": architecture, "os": "linux"}}
            for architecture in architectures
        ]
        return self.add_blob(build_index(children), IMAGE_INDEX)

    def tag(self, name: str, descriptor: Json) -> str:
        """Tag the manifest that `descriptor` refers to, and return its digest."""
        self.tags[name] = descriptor
        write_layout_index(self.directory, self.tags)
        return str(descriptor["digest"])

    def content(self, digest: str) -> bytes:
        """Return the content of a blob."""
        return (self.directory / "blobs" / digest.replace(":", "/")).read_bytes()

    def tree(self, digest: str) -> dict[str, bytes]:
        """Return all content reachable from a manifest, by digest, verifying each digest."""
        contents: dict[str, bytes] = {}
        pending = [digest]
        while pending:
            current = pending.pop()
            if current in contents:
                continue
            contents[current] = content = self.content(current)
            assert digest_of(content) == current
            pending += children_of(content)
        return contents


def only_digest(directory: Path) -> str:
    """Return the digest of the only entry in a layout's index.json."""
    entries = json.loads((directory / "index.json").read_bytes())["manifests"]
    assert len(entries) == 1
    return str(entries[0]["digest"])


def children_of(content: bytes) -> list[str]:
    """Return the digests that a manifest or index refers to, or an empty list for any other blob."""
    document = json.loads(content) if content.startswith(b"{") else {}
    if "schemaVersion" not in document:
        return []
    config = [document["config"]] if "config" in document else []
    return [
        descriptor["digest"] for descriptor in [*config, *document.get("layers", []), *document.get("manifests", [])]
    ]
