"""A state, a store and a destination for tests of backups, without a running node."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec

from chaos.harness.images import descriptor_of
from consensus.model.manifest import OCI_MANIFEST
from consensus.model.names import Digest, StoreId
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.config.schema import Config, NodeConfig, StorageConfig
from node.features.loaded import KIND_CATALOG
from node.features.operations.backup.archive import BackupArchive
from node.features.operations.backup.create import CreatedBackup, create_backup
from node.features.operations.backup.prune import prune_backups
from node.features.operations.backup.restore import RestoredBackup, choose_backup, restore_backup, restoring
from node.features.operations.backup.scope import BackupScope
from node.features.operations.backup.source import BackupSource
from node.features.operations.backup.verify import DamagedFile, verify_backups
from node.storage.filesystem import FilesystemStore
from tests.support.consensus.manifests import APP, apply_manifest
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest

STORE = StoreId("a" * 32)
KEY = bytes(range(32))


def node_config(directory: Path, region: str = "eu") -> Config:
    return Config(node=NodeConfig(data_dir=str(directory), region=region), storage=StorageConfig(min_free_bytes=0))


@dataclass
class Registry:
    """A state, a store and a destination."""

    root: Path
    node: StateNode
    store: FilesystemStore
    archive: BackupArchive

    def push(self, tag: str) -> Digest:
        """Push an image whose only blob is its tag, which must have two characters."""
        self._store(tag.encode())
        apply_manifest(self.node, OCI_MANIFEST, {"config": descriptor_of(tag.encode()), "layers": []}, tag)
        return typed_digest(tag.encode())

    def upload(self, content: bytes) -> Digest:
        self.node.apply(RecordBlobs(APP, STORE, (BlobDescriptor(self._store(content), len(content)),)))
        return typed_digest(content)

    def put_resource(self, kind: str, **spec: object) -> None:
        self.node.apply(WriteResources((ResourceWrite(kind, "a", msgspec.json.encode(spec)),)))

    def file_of(self, digest: Digest) -> Path:
        return self.root / "backup" / self.archive.object_name(digest)

    async def create(self, region: str = "eu", schedule: str = "", **scope_fields: Any) -> CreatedBackup:
        no_other_members = AsyncMock(**{"call_others.return_value": []})
        source = BackupSource(node_config(self.root), self.node.views, self.store, no_other_members)
        scope = BackupScope((region,), **scope_fields)
        return await create_backup(
            source, self.archive, lambda *_: None, kinds=KIND_CATALOG, scope=scope, schedule=schedule
        )

    async def verify(self) -> list[DamagedFile]:
        return await verify_backups(self.archive, await self.archive.ids(), lambda *_: None)

    async def prune(self, keep: int, cluster_id: str = "cluster") -> list[str]:
        return await prune_backups(self.archive, cluster_id, "daily", keep, self.root / "scratch")

    async def restore(self, region: str = "eu", **options: bool) -> RestoredBackup:
        config = node_config(self.root / "new", region)
        with restoring(config):
            manifest = await choose_backup(self.archive)
            return await restore_backup(config, self.archive, manifest, lambda *_: None, kinds=KIND_CATALOG, **options)

    def _store(self, content: bytes) -> Digest:
        path = self.store.path(typed_digest(content))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        return typed_digest(content)
