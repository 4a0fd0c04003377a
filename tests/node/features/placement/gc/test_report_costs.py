"""The reports of garbage collection do no work in Python for the blobs that are in order."""

from __future__ import annotations

from pathlib import Path

import pytest

from consensus.model.names import Digest
from node.storage import filesystem
from tests.support.content import typed_digest
from tests.support.management import managed_node
from tests.support.work.steps import record_calls


async def test_reports_skip_referenced_blobs_and_unchanged_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filesystem, "_TIME_RESOLUTION_SECONDS", 0)
    async with managed_node(tmp_path) as api:
        await api.node.push_image("team/app", "v1")
        await api.node.push_blob("team/other", b"unreferenced")

        decoded = record_calls(monkeypatch, Digest, "from_bytes")
        status = await api.get("/gc")
        assert (status["blobs"], status["size_bytes"], len(decoded)) == (1, len(b"unreferenced"), 1)

        (first,) = (await api.get("/gc/unknown"))["members"]
        unknown = typed_digest(b"from another log")
        file = tmp_path / "blobs/sha256" / unknown.hex[:2] / unknown.hex
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(b"from another log")
        listed = record_calls(monkeypatch, filesystem.FilesystemStore, "accessible_blobs")
        (second,) = (await api.get("/gc/unknown"))["members"]
        assert (first["examples"], second["examples"], len(listed)) == ([], [str(unknown)], 1)
