"""Each scheduled backup opens its own clients and files, and a change of leader can cancel it at any time."""

from __future__ import annotations

import asyncio
import os
import threading
import tracemalloc
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from node.config.schema import Config, NodeConfig, S3Config
from node.features.operations.backup.archive import open_archive
from node.features.operations.backup.streams import DamagedContent, read_file
from node.runtime.identity import NodeIdentity
from node.storage.bucket.s3 import S3Client
from node.storage.bucket.services import connect
from node.storage.factory import open_store
from tests.support.waiting import until

BUCKET = S3Config(bucket="blobs", endpoint="http://127.0.0.1:1")  # Opening a client sends no request.


@pytest.fixture(autouse=True)
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")


def is_open(path: Path) -> bool:
    return any(os.path.realpath(link) == str(path) for link in Path("/proc/self/fd").iterdir())


def test_second_client_does_not_load_the_service_models_again() -> None:
    connect(BUCKET).close()

    tracemalloc.start()
    try:
        with closing(connect(BUCKET)):
            held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < 3_000_000


@pytest.mark.parametrize("role", ["source", "destination"])
async def test_cancellation_closes_a_client_that_is_still_opening(
    role: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client_threads: list[threading.Thread] = []
    is_cancelled = threading.Event()

    async def connect_slowly(_: S3Client) -> None:
        client_threads.append(threading.current_thread())
        await until(is_cancelled.is_set)

    async def open_bucket() -> None:
        async with AsyncExitStack() as stack:
            if role == "source":
                config = Config(node=NodeConfig(data_dir=str(tmp_path), region="eu"), s3=BUCKET)
                await open_store(config, NodeIdentity.from_config(config), stack)
            else:
                await stack.enter_async_context(open_archive(f"s3://backups?endpoint={BUCKET.endpoint}", ""))

    monkeypatch.setattr(S3Client, "_connect", connect_slowly)
    opening = asyncio.create_task(open_bucket())
    await until(lambda: client_threads)
    opening.cancel()
    await asyncio.wait([opening])
    is_cancelled.set()

    await until(lambda: not client_threads[0].is_alive())


async def test_cancellation_closes_a_file_that_is_still_opening(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "state"
    path.touch()
    is_cancelled = threading.Event()
    real_open = os.open

    def open_slowly(name: str, flags: int) -> int:
        descriptor = real_open(name, flags)
        is_cancelled.wait(30)
        return descriptor

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_slowly)
        reading = asyncio.ensure_future(anext(read_file(path)))
        await until(lambda: is_open(path))
    reading.cancel()
    await asyncio.wait([reading])
    is_cancelled.set()

    await until(lambda: not is_open(path))


async def test_directory_in_place_of_a_file_is_not_left_open(tmp_path: Path) -> None:
    with pytest.raises(DamagedContent, match="Is a directory"):
        await anext(read_file(tmp_path))
    assert not is_open(tmp_path)
