"""Power cut scenarios for the files that are written outside the data directory: backups and OCI layouts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from chaos.harness.images import build_manifest, descriptor_of, digest_of
from chaos.powercut.scenario import Ack, RecordAck
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import Digest, RepositoryName, Tag
from node.features.external.client.client import RemoteManifest
from node.features.external.client.layout import LayoutReader, writing_layout
from node.features.operations.backup.destination import DirectoryDestination
from node.features.operations.backup.streams import stream_of

_CONTENT = b"content" * 500
_MANIFEST = build_manifest(descriptor_of(_CONTENT), [])
_APP = RepositoryName("app")
_TAG = Tag("v1")


class BackupDirectoryScenario:
    """Writes a file to a new directory of a backup destination, and deletes an older file."""

    name: ClassVar[str] = "backup directory"
    covers: ClassVar[tuple[str, ...]] = ("node/features/operations/backup/",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2

    def prepare(self, directory: Path) -> None:
        """Write the older file."""
        asyncio.run(DirectoryDestination(directory).write("old/file", stream_of(_CONTENT)))

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Write the new file, and delete the older one."""
        destination = DirectoryDestination(directory)
        asyncio.run(destination.write("new/nested/file", stream_of(_CONTENT)))
        ack(("written",))
        asyncio.run(destination.delete(["old/file"]))
        ack(("deleted",))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat both steps."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the new file is absent or complete, and that no finished step was undone."""
        path = directory / "new/nested/file"
        if path.exists() or acks:
            assert path.read_bytes() == _CONTENT, "the new file is damaged"
        assert ("deleted",) not in acks or not (directory / "old/file").exists(), "the deleted file has returned"


class LayoutScenario:
    """Writes one image to a new OCI layout, as `meridian image export` does."""

    name: ClassVar[str] = "OCI layout"
    covers: ClassVar[tuple[str, ...]] = ("node/features/external/client/layout.py",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 6

    def prepare(self, directory: Path) -> None:
        """Do nothing: the export creates its directory."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Export the image."""
        digest = Digest.parse(digest_of(_MANIFEST))
        parsed = parse_manifest(_MANIFEST, OCI_MANIFEST)
        with writing_layout(directory / "layout") as layout:
            asyncio.run(layout.put_blob(_APP, Digest.parse(digest_of(_CONTENT)), len(_CONTENT), stream_of(_CONTENT)))
            asyncio.run(layout.put_manifest(_APP, RemoteManifest(digest, _MANIFEST, parsed), _TAG))
        ack(("exported",))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Repeat the export."""
        self.run(directory, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that a finished export lists the image, and that a listed image is complete."""
        root = directory / "layout"
        is_listed = (root / "index.json").exists() and asyncio.run(LayoutReader(root).tags(_APP))
        assert is_listed or not acks, "the finished export is lost"
        if is_listed:
            for content in (_MANIFEST, _CONTENT):
                path = root / "blobs" / digest_of(content).replace(":", "/")
                assert path.read_bytes() == content, "a blob is damaged"
