"""Layers in the format eStargz, as https://github.com/containerd/stargz-snapshotter specifies it."""

from __future__ import annotations

import gzip
import json
import struct
import tarfile
from collections.abc import Mapping

from chaos.harness.images import LAYER, digest_of
from tests.support.security.disguises import config_of, labeled
from tests.support.security.images import Pushable


def estargz_image(files: Mapping[str, bytes]) -> Pushable:
    """Return an image with one layer. Each file starts a gzip member, whose offset is in a table at the end."""
    blob = b""
    entries = []
    for name, content in {".no.prefetch.landmark": b"\x0f", **files}.items():
        blob += _compress(_header(name, content))
        digests = {"digest": digest_of(content), "chunkDigest": digest_of(content)}
        entries.append(
            {"name": name, "type": "reg", "mode": 0o644, "size": len(content), "offset": len(blob), **digests}
        )
        blob += _compress(_padded(content))

    table = json.dumps({"version": 1, "entries": entries}).encode()
    footer = _footer(table_offset=len(blob))
    blob += _compress(_header("stargz.index.json", table) + _padded(table) + bytes(2 * tarfile.BLOCKSIZE)) + footer

    image = labeled(config_of(gzip.decompress(blob)), [blob], LAYER)
    manifest = json.loads(image.manifest)
    manifest["layers"][0]["annotations"] = {"containerd.io/snapshot/stargz/toc.digest": digest_of(table)}
    return image._replace(manifest=json.dumps(manifest).encode())


def _compress(content: bytes) -> bytes:
    return gzip.compress(content, compresslevel=1, mtime=0)


def _header(name: str, content: bytes) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    return entry.tobuf()


def _padded(content: bytes) -> bytes:
    return content + bytes(-len(content) % tarfile.BLOCKSIZE)


def _footer(table_offset: int) -> bytes:
    """Return an empty gzip member of 51 bytes, whose extra field has the offset."""
    field = b"%016xSTARGZ" % table_offset
    extra = b"SG" + struct.pack("<H", len(field)) + field
    header = b"\x1f\x8b\x08\x04" + bytes(5) + b"\xff" + struct.pack("<H", len(extra)) + extra
    return header + b"\x01\x00\x00\xff\xff" + bytes(8)
