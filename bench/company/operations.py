"""The operations that run during the load. Each one raises LoadFailed unless it has really done its work."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import httpx

from bench.company.dataset import Image
from bench.harness.load import LoadFailed
from bench.harness.state import sha256
from chaos.harness.node import NodeProcess
from chaos.harness.procfs import peak_bytes
from consensus.model.names import Digest
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.config.buckets import S3Config
from node.storage.bucket.links import links_of
from node.storage.bucket.s3 import S3Client

TIMEOUT_SECONDS = 900.0
POLL_SECONDS = 0.25


async def wait_until(condition: Callable[[], bool], description: str) -> None:
    """Poll a blocking condition in a thread. Raises LoadFailed after TIMEOUT_SECONDS."""
    deadline = clock.monotonic() + TIMEOUT_SECONDS
    while not await asyncio.to_thread(condition):
        if clock.monotonic() > deadline:
            raise LoadFailed(f"timed out after {TIMEOUT_SECONDS:.0f} s while waiting for {description}")
        await asyncio.sleep(POLL_SECONDS)


async def wait_until_ready(node: NodeProcess) -> None:
    """Wait until a started node is ready. Unlike `NodeProcess.wait_ready`, this adds almost no load."""

    def is_ready() -> bool:
        if not node.is_running:
            raise LoadFailed(f"node {node.directory.name} has exited: {node.log_tail()}")
        with suppress(httpx.TransportError):
            return node.admin("/readyz").is_success
        return False

    await wait_until(is_ready, f"node {node.directory.name} to become ready")


async def join(node: NodeProcess, images: int) -> None:
    """Start a new member, and check that it has at least this many images once it is ready."""
    node.start()
    await wait_until_ready(node)

    with closing(StateReader(node.data_dir / "state")) as reader:
        ((count,),) = reader.read_blocking(lambda txn: txn.unobserved_rows("SELECT count(*) FROM manifests"))
    if count < images:
        raise LoadFailed(f"the new member is ready, but has only {count} of {images} images")


async def run_backup(node: NodeProcess, destination: Path) -> tuple[dict[str, Any], int]:
    """Run `meridian backup create`, and return its result and its peak resident memory in bytes."""
    arguments = ["backup", "create", str(destination), "--without-secrets", "--config", str(node.config_file), "--json"]
    environment = {**os.environ, "TMPDIR": str(destination.parent)}
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "node.cli", *arguments, env=environment, stdout=pipe, stderr=pipe
    )

    memory_bytes = 0
    communication = asyncio.create_task(process.communicate())
    try:
        while not communication.done():
            memory_bytes = max(memory_bytes, peak_bytes(process.pid))
            await asyncio.wait([communication], timeout=POLL_SECONDS)
    finally:
        if process.returncode is None:
            process.kill()

    output, errors = communication.result()
    if process.returncode:
        raise LoadFailed(f"the backup exited with status {process.returncode}: {errors[-1000:]!r} {output[:1000]!r}")
    return json.loads(output), memory_bytes


async def back_up(node: NodeProcess, destination: Path, seeded: int, pushed: Sequence[Image]) -> int:
    """Take a backup that must have `seeded` blobs and copy those of `pushed`. Return its peak memory in bytes."""
    new_blobs = [content for image in pushed for content in image.blobs]
    result, memory_bytes = await run_backup(node, destination)
    has_all_blobs = result["blobs"] >= seeded + len(new_blobs)
    if not has_all_blobs or result["copied_bytes"] < sum(map(len, new_blobs)):
        raise LoadFailed(f"the backup lacks some of {seeded} seeded and {len(new_blobs)} pushed blobs: {result}")
    return memory_bytes


async def run_retention(node: NodeProcess, expired: int) -> None:
    """Run all retention policies, which must remove exactly this many images."""
    response = await asyncio.to_thread(node.api, "/retention/runs", {"confirm": True}, timeout=TIMEOUT_SECONDS)
    result = response.json()
    if (result.get("tags"), result.get("manifests")) != (expired, expired):
        raise LoadFailed(f"retention should have removed {expired} images: {response.status_code} {response.text}")


async def collect_garbage(
    disk_nodes: Sequence[NodeProcess], bucket: S3Config, removed: Sequence[Image], grace_seconds: int
) -> None:
    """Shorten the delays of garbage collection until no store has the own blobs of the removed images."""
    digests = [sha256(content) for image in removed for content in image.own_blobs]
    files = [node.data_dir / f"blobs/sha256/{digest.hex[:2]}/{digest.hex}" for node in disk_nodes for digest in digests]
    if not all(file.exists() for file in files):
        raise LoadFailed("blobs of removed images were deleted within the rollback window")

    def are_files_deleted() -> bool:
        while files and not files[-1].exists():
            files.pop()
        return not files

    change_settings = disk_nodes[0].change_settings
    await asyncio.to_thread(change_settings, gc_grace=f"{grace_seconds}s", history={"rollback_window": "0s"})
    await wait_until(are_files_deleted, "garbage collection on the disks")
    with closing(await asyncio.to_thread(S3Client(bucket).open)) as s3:
        await wait_until(lambda: _are_links_deleted(s3, digests), "garbage collection in the bucket")
    await asyncio.to_thread(change_settings, gc_grace=None, history=None)


def _are_links_deleted(s3: S3Client, digests: list[Digest]) -> bool:
    """Remove deleted blobs from the end of `digests`, and return whether none is left."""
    while digests and not s3.wait(links_of(s3, digests[-1])):
        digests.pop()
    return not digests
