"""The fixtures of the tests of backups."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from node.features.operations.backup.archive import open_archive
from node.storage.filesystem import FilesystemStore
from tests.support.backups import STORE, Registry
from tests.support.consensus.state_node import StateNode


@pytest.fixture
async def registry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncIterator[Registry]:
    monkeypatch.setattr("node.features.operations.backup.encryption.SCRYPT_COST", 16)
    monkeypatch.setattr("node.features.operations.backup.create.LOCK_POLL_SECONDS", 0.01)
    with (
        closing(StateNode(tmp_path / "state")) as node,
        closing(FilesystemStore(tmp_path / "blobs", STORE, 0)) as store,
    ):
        async with open_archive(str(tmp_path / "backup"), getattr(request, "param", ""), create=True) as archive:
            yield Registry(tmp_path, node, store, archive)
