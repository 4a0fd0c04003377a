"""The limits of isolated calls. A script named syft stands in for a call that hangs or crashes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.features.security.inspection.model import CATALOG_IMAGE, READ_SBOM, PackageList
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from tests.support.security.catalog import image_request


async def chunks(*parts: bytes | Exception) -> AsyncIterator[bytes]:
    for part in parts:
        if isinstance(part, Exception):
            raise part
        yield part


async def run_script(script: str, directory: Path) -> PackageList:
    program = directory / "syft"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    return await CATALOG_IMAGE.run(image_request([], str(program)), directory / "scratch", ProcessLimits())


def is_running(pid: str) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


async def test_time_limit_ends_a_call_whose_input_is_blocked(tmp_path: Path) -> None:
    with pytest.raises(InspectionFailed, match=r"time limit of 0\.01 s"):
        await READ_SBOM.run("", tmp_path, ProcessLimits(seconds=0.01), chunks(bytes(10**7)))
    assert not os.listdir(tmp_path)


async def test_memory_limit(tmp_path: Path) -> None:
    document = b"[" + b"[]," * 3_000_000 + b"[]]"
    with pytest.raises(InspectionFailed, match="memory"):
        await READ_SBOM.run("", tmp_path, ProcessLimits(memory_bytes=80 * 1024**2), chunks(document))


async def test_file_size_limit(tmp_path: Path) -> None:
    content = bytes(100_000)
    request = image_request([content], "syft")
    with pytest.raises(InspectionFailed, match="File too large"):
        await CATALOG_IMAGE.run(request, tmp_path, ProcessLimits(file_bytes=50_000), chunks(content))


async def test_errors_of_the_stream_propagate(tmp_path: Path) -> None:
    for error in (TimeoutError(), BrokenPipeError()):
        with pytest.raises(type(error)):
            await READ_SBOM.run("", tmp_path, ProcessLimits(), chunks(b"{", error))


async def test_a_call_need_not_read_its_whole_stream(tmp_path: Path) -> None:
    with pytest.raises(InspectionFailed, match="syft failed"):
        await CATALOG_IMAGE.run(image_request([], "/bin/false"), tmp_path, ProcessLimits(), chunks(bytes(10**7)))


async def test_a_crash_is_a_failure(tmp_path: Path) -> None:
    with pytest.raises(InspectionFailed, match="crashed with status -11"):
        await run_script("kill -SEGV $PPID", tmp_path)


async def test_a_killed_process_is_not_blamed_on_the_content(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="was killed"):
        await run_script("kill -9 $PPID", tmp_path)


async def test_cancellation_kills_the_process_and_its_children(tmp_path: Path) -> None:
    task = asyncio.create_task(run_script("echo $PPID $$ > new; /bin/mv new pids; exec /bin/sleep 60", tmp_path))
    async with asyncio.timeout(30):
        while not (files := list(tmp_path.rglob("pids"))):  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)
        pids = files[0].read_text().split()
        assert all(map(is_running, pids))
        task.cancel()
        await asyncio.wait([task])
        while any(map(is_running, pids)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert not os.listdir(tmp_path / "scratch")
