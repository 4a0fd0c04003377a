"""The files that keep held manifests across a restart, so that a pull in progress still stores its image.

They are not synced. A file that is lost or damaged only means that the image is stored at its next pull.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS, ConsensusError
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, parse_reference
from consensus.system import clock
from node.features.external.client.client import RemoteManifest

DIRECTORY = "held-manifests"
MAX_AGE_SECONDS = 3600  # No pull takes longer from its manifest to its first layer.

type Source = tuple[str, ...]  # The parts of an upstream that decide which content a repository gets.
type SavedManifest = tuple[Source, RepositoryName, Reference, RemoteManifest]


class _Record(msgspec.Struct, frozen=True):
    source: tuple[str, ...]
    repository: str
    reference: str
    digest: str
    media_type: str
    content: bytes


class HeldFiles:
    """One file for each held tag and digest. One thread writes them, in the order of the calls."""

    def __init__(self, data: Path) -> None:
        self._directory = data / DIRECTORY
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="held-manifests")

    async def load(self) -> list[SavedManifest]:
        """Return the recent manifests, with their digests before their tags, and delete the others."""
        return await asyncio.to_thread(self._load) if self._directory.exists() else []

    def save(self, source: Source, repository: RepositoryName, reference: Reference, manifest: RemoteManifest) -> None:
        """Write a manifest in the background."""
        names = (repository.value, str(reference), str(manifest.digest))
        record = _Record(source, *names, manifest.media_type, manifest.content)
        self._submit(partial(self._write, self._path(source, repository, reference), record))

    def forget(self, source: Source, repository: RepositoryName, reference: Reference) -> None:
        """Delete a manifest in the background."""
        self._submit(self._path(source, repository, reference).unlink)

    async def close(self) -> None:
        """Wait for the writes."""
        await asyncio.to_thread(self._writer.shutdown)

    def _submit(self, change: Callable[[], None]) -> None:
        self._writer.submit(change)  # Its OSError is dropped.

    def _path(self, source: Source, repository: RepositoryName, reference: Reference) -> Path:
        name = "\n".join((*source, repository.value, str(reference)))
        return self._directory / hashlib.sha256(name.encode()).hexdigest()

    def _write(self, path: Path, record: _Record) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        path.write_bytes(msgspec.msgpack.encode(record))

    def _load(self) -> list[SavedManifest]:
        saved = []
        with suppress(OSError):
            for path in sorted(self._directory.iterdir(), key=lambda path: path.stat().st_mtime):
                if manifest := _read(path):
                    saved.append(manifest)
                else:
                    path.unlink()
        return sorted(saved, key=lambda manifest: not isinstance(manifest[2], Digest))


def _read(path: Path) -> SavedManifest | None:
    if clock.wall_ms() / 1000 - path.stat().st_mtime > MAX_AGE_SECONDS:
        return None
    with suppress(ConsensusError, *DECODE_ERRORS):
        record = msgspec.msgpack.decode(path.read_bytes(), type=_Record)
        digest = Digest.parse(record.digest)
        if digest.matches(record.content):
            manifest = RemoteManifest(digest, record.content, parse_manifest(record.content, record.media_type))
            return record.source, RepositoryName.parse(record.repository), parse_reference(record.reference), manifest
    return None
