"""Builds images with incompressible layers that no registry has seen."""

from __future__ import annotations

import gzip
import io
import json
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

from chaos.harness.images import (
    CONFIG,
    IMAGE_MANIFEST,
    LAYER,
    build_manifest,
    descriptor_of,
    digest_of,
    write_layout_index,
)
from consensus.system import entropy

LAYER_BYTES = 100_000
TAG = "v1"


@dataclass(frozen=True)
class LayoutImage:
    """An image, which is also stored under `TAG` in the OCI layout at `layout`. `blobs` includes the config."""

    layout: Path
    manifest: bytes
    blobs: tuple[bytes, ...]

    @property
    def repository(self) -> str:
        """A repository name that only this image uses."""
        return f"bench/{digest_of(self.manifest)[-12:]}"


def new_image(parent: Path, layer_count: int) -> LayoutImage:
    """Write an image with layers of about `LAYER_BYTES` to a new directory in `parent`."""
    archives = [_random_archive() for _ in range(layer_count)]
    layers = [gzip.compress(archive, compresslevel=1) for archive in archives]
    root_file_system = {"type": "layers", "diff_ids": [digest_of(archive) for archive in archives]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": root_file_system}).encode()
    manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer, LAYER) for layer in layers])

    layout = Path(tempfile.mkdtemp(prefix="image-", dir=parent))
    (layout / "blobs/sha256").mkdir(parents=True)
    for content in (*layers, config, manifest):
        blob_path(layout, content).write_bytes(content)
    write_layout_index(layout, {TAG: descriptor_of(manifest, IMAGE_MANIFEST)})
    return LayoutImage(layout, manifest, (*layers, config))


def blob_path(layout: Path, content: bytes) -> Path:
    """Return the file in which an OCI layout stores `content`."""
    return layout / "blobs" / digest_of(content).replace(":", "/")


def _random_archive() -> bytes:
    buffer = io.BytesIO()
    member = tarfile.TarInfo("data")
    member.size = LAYER_BYTES
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.addfile(member, io.BytesIO(entropy.token_bytes(LAYER_BYTES)))
    return buffer.getvalue()
