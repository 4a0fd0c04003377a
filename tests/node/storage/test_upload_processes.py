"""Uploads that are shared between processes, or that run in a process with resource limits."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from replication.stores import UploadBusy
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.file_stores import FileStores
from tests.support.storage.suite import pull

ROOT = Path(__file__).parents[3]
MEMORY_BYTES = 12 * MIB  # Two write batches, one read, and the memory that the allocator retains.


@pytest.fixture
def files(tmp_path: Path) -> Iterator[FileStores]:
    with FileStores(tmp_path) as files:
        yield files


def command(task: str, data: Path) -> list[str]:
    return [sys.executable, "-m", "tests.support.storage.worker", task, str(data)]


def run(task: str, data: Path) -> str:
    return subprocess.run(command(task, data), cwd=ROOT, check=True, text=True, stdout=subprocess.PIPE).stdout


@contextmanager
def process_with_locked_upload(data: Path) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start a process that locks an upload, and yield the process and the upload's id."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command("hold", data), cwd=ROOT, text=True, stdin=pipe, stdout=pipe) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout.readline().strip()
        finally:
            process.kill()


async def test_upload_stays_locked_until_the_owning_process_dies(files: FileStores) -> None:
    with process_with_locked_upload(files.data) as (process, upload_id):
        uploads = files.uploads()
        with pytest.raises(UploadBusy):
            await uploads.resume(upload_id)
        assert await uploads.remove_expired(-3600.0) == 0
        process.kill()
        process.wait()
        upload = await uploads.resume(upload_id)
        assert upload.offset == 2 * MIB  # The bytes written after the last suspend were never acknowledged.
        assert (await upload.commit(typed_digest(noise(2 * MIB)))).size_bytes == 2 * MIB
        assert await pull(files.store(), typed_digest(noise(2 * MIB))) == noise(2 * MIB)


def test_file_size_limit_raises_store_full(tmp_path: Path) -> None:
    run("limit", tmp_path)


@pytest.mark.slow
def test_memory_use_is_independent_of_the_upload_size(tmp_path: Path) -> None:
    assert int(run("memory", tmp_path)) < MEMORY_BYTES
