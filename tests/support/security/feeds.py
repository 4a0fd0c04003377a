"""Imports advisories into an in-process node, and runs the controllers that match its packages."""

from __future__ import annotations

import asyncio
import base64
import io
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority, Notice
from consensus.state.read.view import ReadTxn
from node.features.security.advisories import feeds, matching
from node.features.security.inspection.model import ConvertRequest, PackageMatches
from node.features.security.scanning.coverage import are_matched
from node.features.security.scanning.results import ScanResult
from node.management.controllers import Controller
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode
from tests.support.security.advisories import osv_zip
from tests.support.waiting import until


async def import_records(node: ManagedNode, *records: dict[str, Any], origin: str = "all.zip") -> str:
    """Import OSV records as one feed, and return its name. This does not match any package."""
    from node.features.security.inspection.advisories.feed import convert_feed

    with tempfile.TemporaryDirectory() as work, tempfile.TemporaryDirectory() as directory:
        summary = convert_feed(ConvertRequest(str(osv_zip(Path(work, "all.zip"), *records)), directory), io.BytesIO())
        parts = [each.read_bytes() for each in feeds.part_files(directory)]
    return await publish_parts(node, *parts, origin=origin, records=summary.records, newest_ms=summary.newest_ms)


async def publish_parts(node: ManagedNode, *parts: bytes, origin: str = "all.zip", **summary: dict[str, int]) -> str:
    """Upload and publish the parts of one feed, and return its name."""
    stored = [await node.post("/advisories/parts", content=base64.b64encode(each).decode()) for each in parts]
    feed = {"origin": origin, "parts": [each["digest"] for each in stored], **summary}
    return str((await node.post("/advisories/feeds", feeds=[feed]))["items"][0])


@asynccontextmanager
async def running_controller(node: ManagedNode, controller: Controller = matching.CONTROLLER) -> AsyncIterator[None]:
    """Run a controller, by default the one that matches packages. If it fails, the block ends with its error."""
    context = controller_context(node, controller.name)

    async def run() -> None:
        current_actor.set(Actor(f"system:{controller.name}"))
        with suppress(asyncio.CancelledError):
            await controller.run(context)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(run())
        yield
        task.cancel()


def is_matched(txn: ReadTxn) -> bool:
    """Return whether all packages have been matched against the current feeds."""
    is_current = are_matched(txn)
    return is_current and not txn.query("SELECT 1 FROM packages WHERE matches IS NULL")


async def match_all(node: ManagedNode) -> None:
    """Run the matching controller until all packages have been matched against the current feeds."""
    async with running_controller(node):
        await until(lambda: node.services.read(is_matched))


async def record_scan(node: ManagedNode, repository: str, *packages: str) -> str:
    """Push an image, store a scan result with these package URLs for it, and return its digest."""
    digest = await node.node.push_image(repository, "v1", seed=" ".join(packages))
    await store_scan(node, repository, digest, *packages)
    return digest


async def store_scan(node: ManagedNode, repository: str, digest: str, *packages: str) -> None:
    """Store a scan result with these package URLs for a manifest."""
    job = Job(JobKind.SCAN, RepositoryName(repository), Digest.parse(digest))
    result = msgspec.msgpack.encode(ScanResult(engine="test"))
    notice = Notice("scan.cataloged", "", job.repository, job.digest)
    await node.services.proposer.propose(AssignJobs(((job, "eu-1"),), JobPriority.PUSH))
    await node.services.proposer.propose(FinishJob(job, result, packages, (notice,)))


async def stored_matches(node: ManagedNode) -> dict[str, PackageMatches]:
    """Return the matches of the packages that have been matched."""
    rows = await node.services.read(lambda txn: txn.query("SELECT url, matches FROM packages WHERE matches NOT NULL"))
    return {url: msgspec.msgpack.decode(matches, type=PackageMatches) for url, matches in rows}
