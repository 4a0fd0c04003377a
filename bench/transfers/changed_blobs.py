"""Builds an old and a new version of a model, and of a layer in several formats."""

from __future__ import annotations

import gzip
import io
import json
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

import httpx

from bench.harness.servers import program
from chaos.harness.images import build_manifest, descriptor_of, digest_of, write_layout_index

HUB_URL = "https://huggingface.co/{name}/resolve/main/model.safetensors"
IMAGE_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar"
CONFIG = "application/vnd.oci.image.config.v1+json"
SKIPPED_DIRECTORIES = {"__pycache__", "site-packages"}


class Versions(NamedTuple):
    """Two versions of a blob."""

    old: bytes
    new: bytes


def read_model(name: str) -> bytes:
    """Return a safetensors file, given its path or the name of a model on Hugging Face."""
    if Path(name).is_file():
        return Path(name).read_bytes()
    return httpx.get(HUB_URL.format(name=name), follow_redirects=True, timeout=300).raise_for_status().content


def fine_tune(model: bytes, *, is_scattered: bool) -> Versions:
    """Lengthen the header, and change every value of the last tensors, or of random ones, up to 25% of the bytes."""
    header_bytes = int.from_bytes(model[:8], "little")
    header = json.loads(model[8 : 8 + header_bytes])
    weights = bytearray(model[8 + header_bytes :])
    tensors = sorted((range(*entry["data_offsets"]) for entry in header.values() if "data_offsets" in entry), key=max)
    if is_scattered:
        Random(1).shuffle(tensors)

    remaining_bytes = len(weights) // 4
    flip_lowest_bit = bytes(value ^ 1 for value in range(256))
    for tensor in reversed(tensors):
        if len(tensor) <= remaining_bytes:
            low_bytes = slice(tensor.start, tensor.stop, 4)
            weights[low_bytes] = weights[low_bytes].translate(flip_lowest_bit)
            remaining_bytes -= len(tensor)

    header["__metadata__"] = {**header.get("__metadata__", {}), "description": "A fine-tuned version"}
    new_header = json.dumps(header).encode()
    return Versions(model, len(new_header).to_bytes(8, "little") + new_header + weights)


def archives(tree: Path, *, is_rebuilt: bool) -> Versions:
    """Return two tar files of a directory that differ in one file. A rebuild also changes the time of every file."""
    files = list(_files(tree))
    changed = [file for file in files if file.suffix == ".py"][100]

    def archive(mtime: int, addition: bytes) -> bytes:
        output = io.BytesIO()
        with tarfile.open(fileobj=output, mode="w") as tar:
            for file in files:
                content = (addition if file == changed else b"") + file.read_bytes()
                info = tarfile.TarInfo(str(file.relative_to(tree)))
                info.size = len(content)
                info.mtime = mtime
                tar.addfile(info, io.BytesIO(content))
        return output.getvalue()

    return Versions(archive(1_700_000_000, b""), archive(1_700_000_000 + 86_400 * is_rebuilt, b"# A change\n" * 100))


def _files(tree: Path) -> Iterator[Path]:
    for path in sorted(tree.rglob("*")):
        if path.is_file() and SKIPPED_DIRECTORIES.isdisjoint(path.relative_to(tree).parts):
            yield path


def plain_gzip(versions: Versions) -> Versions:
    """Compress both versions as one stream each."""
    return Versions(*(gzip.compress(tar, 6, mtime=0) for tar in versions))


def zstd_chunked(versions: Versions, directory: Path) -> Versions:
    """Compress both versions with skopeo, which shares that code with podman and buildah."""
    return Versions(_convert(versions.old, directory / "old"), _convert(versions.new, directory / "new"))


def _convert(tar: bytes, directory: Path) -> bytes:
    rootfs = {"type": "layers", "diff_ids": [digest_of(tar)]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).encode()
    manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(tar, LAYER)])
    blobs = directory / "plain" / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    for content in (tar, config, manifest):
        (blobs / digest_of(content).removeprefix("sha256:")).write_bytes(content)
    write_layout_index(directory / "plain", {"v1": descriptor_of(manifest, IMAGE_MANIFEST)})

    options = ["--quiet", "--insecure-policy", "--dest-compress", "--dest-compress-format", "zstd:chunked"]
    layouts = [f"oci:{directory / name}:v1" for name in ("plain", "chunked")]
    subprocess.run([program("skopeo"), "copy", *options, *layouts], check=True)
    layer = max((directory / "chunked" / "blobs" / "sha256").iterdir(), key=lambda file: file.stat().st_size)
    return layer.read_bytes()
