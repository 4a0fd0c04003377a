"""Reading and verifying the files of a backup."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from pathlib import Path

import pytest

from consensus.model.names import Digest
from node.features.operations.backup.streams import CHUNK_BYTES, read_file, verified
from tests.support.work.steps import record_calls


@pytest.mark.parametrize(("size_bytes", "thread_jobs"), [(0, 1), (100, 1), (CHUNK_BYTES, 3), (CHUNK_BYTES + 1, 3)])
async def test_only_reads_and_large_chunks_go_to_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size_bytes: int, thread_jobs: int
) -> None:
    content = b"x" * size_bytes
    (tmp_path / "blob").write_bytes(content)
    jobs = record_calls(monkeypatch, asyncio, "to_thread")

    chunks = verified(read_file(tmp_path / "blob"), Digest("sha256", sha256(content).hexdigest()), size_bytes)
    assert b"".join([chunk async for chunk in chunks]) == content
    assert len(jobs) == thread_jobs
