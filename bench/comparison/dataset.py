"""The data that each server stores before the read cases run: blobs, a manifest and many tags."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from bench.harness import credentials, load
from bench.harness.load import KB, MB, SyntheticBlob
from bench.harness.servers import RunningServer
from chaos.harness import oci
from chaos.harness.images import (
    CONFIG,
    IMAGE_MANIFEST,
    LAYER,
    build_manifest,
    descriptor,
    descriptor_of,
    digest_of,
    write_layout_index,
)

REPOSITORY = credentials.REPOSITORY
TAG = "v1"
WHOLE_PULL_TAG = "whole"
TAGS_REPOSITORY = "bench/tags"
TAG_COUNT = 10_000
TAGGING_CLIENTS = 16


def blob(size_bytes: int) -> SyntheticBlob:
    """Return the standard test blob of this size, which is the same for every server."""
    return SyntheticBlob.create("stock", size_bytes)


def image_manifest() -> bytes:
    """Return the standard test manifest, which references three blobs."""
    return _manifest(blob(4 * KB), [blob(4 * KB), blob(200 * KB), blob(MB)])


def whole_pull_blobs() -> list[SyntheticBlob]:
    """Return the config and the two layers of the image for whole pulls."""
    return [SyntheticBlob.create(f"whole pull {number}", 200 * KB) for number in range(3)]


def whole_pull_manifest() -> bytes:
    """Return the manifest of the image for whole pulls."""
    config, *layers = whole_pull_blobs()
    return _manifest(config, layers)


def store_whole_pull_image(server: RunningServer) -> None:
    """Push the image for whole pulls under `WHOLE_PULL_TAG`."""
    with closing(load.connect_to(server)) as connection:
        for content in whole_pull_blobs():
            load.upload(connection, REPOSITORY, content)
        oci.call(connection, oci.put_manifest(REPOSITORY, WHOLE_PULL_TAG, whole_pull_manifest()))


def tag_names(count: int) -> list[str]:
    """Return the tags that `store_tags` creates, in ASCII order."""
    return [f"v{number:05}" for number in range(count)]


def store_blob(server: RunningServer, size_bytes: int, repository: str = REPOSITORY) -> None:
    """Push the test blob of this size unless it exists. For a file server, write it as a file."""
    content = blob(size_bytes)
    if not server.product.is_registry:
        file = _static_directory(server, "blobs") / content.digest
        if not file.exists():
            file.write_bytes(content.to_bytes())
        return
    with closing(load.connect_to(server)) as connection:
        if not load.has_blob(connection, repository, content):
            load.upload(connection, repository, content)


def store_image(server: RunningServer) -> None:
    """Push the test manifest under `TAG`, with its blobs. For a file server, write them as files."""
    for size_bytes in (4 * KB, 200 * KB, MB):
        store_blob(server, size_bytes)
    if not server.product.is_registry:
        for name in (TAG, digest_of(image_manifest())):
            (_static_directory(server, "manifests") / name).write_bytes(image_manifest())
        return
    with closing(load.connect_to(server)) as connection:
        oci.call(connection, oci.put_manifest(REPOSITORY, TAG, image_manifest()))


def store_tags(server: RunningServer, repository: str = TAGS_REPOSITORY, count: int = TAG_COUNT) -> None:
    """Create a repository in which `count` tags point to one image.

    For servers that store OCI image layouts, write the layout directly, because pushing each tag would take minutes.
    """
    tags = tag_names(count)
    layers = [blob(4 * KB)]
    if server.product.uses_oci_layout:
        write_layout(server.directory / "data" / repository, layers, tags)
        return

    store_blob(server, 4 * KB, repository)

    def put(batch: list[str]) -> None:
        with closing(load.connect_to(server)) as connection:
            for tag in batch:
                oci.call(connection, oci.put_manifest(repository, tag, _manifest(blob(4 * KB), layers)))

    with ThreadPoolExecutor(TAGGING_CLIENTS) as pool:
        for _ in pool.map(put, [tags[first::TAGGING_CLIENTS] for first in range(TAGGING_CLIENTS)]):
            pass


def write_layout(directory: Path, layers: Sequence[SyntheticBlob], tags: Sequence[str]) -> None:
    """Write an OCI image layout that contains one image with the given tags."""
    config = SyntheticBlob.create("config", 4 * KB)
    manifest = _manifest(config, layers)
    blobs = directory / "blobs/sha256"
    blobs.mkdir(parents=True)
    for content in (config, *layers):
        with (blobs / content.digest.removeprefix("sha256:")).open("wb") as file:
            file.writelines(content.blocks())
    (blobs / digest_of(manifest).removeprefix("sha256:")).write_bytes(manifest)
    write_layout_index(directory, dict.fromkeys(tags, descriptor_of(manifest, IMAGE_MANIFEST)))


def _manifest(config: SyntheticBlob, layers: Sequence[SyntheticBlob]) -> bytes:
    descriptors = [descriptor(layer.digest, layer.size_bytes, LAYER) for layer in layers]
    return build_manifest(descriptor(config.digest, config.size_bytes, CONFIG), descriptors, indent=2)


def _static_directory(server: RunningServer, kind: str) -> Path:
    directory = server.directory / "data/v2" / REPOSITORY / kind
    directory.mkdir(parents=True, exist_ok=True)
    return directory
