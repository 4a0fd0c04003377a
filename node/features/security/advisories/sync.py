"""One attempt to update the feed of a source: from the changed records if possible, or from the whole file."""

import asyncio
import logging
import shutil
import tempfile
from pathlib import Path

from msgspec.structs import replace

from node.features.security.advisories import downloads, feeds
from node.features.security.inspection import model
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from node.management.controllers import ControllerContext
from node.outbound import Outbound, OutboundError
from node.partial_download import PartialDownload, conditions_for
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.runtime.disk_space import while_space_lasts
from node.runtime.launch import SCRATCH_DIRECTORY

LIMITS = ProcessLimits(seconds=3600)
HEAD_SECONDS = 60.0
RECORDS_SECONDS = 1800.0  # For the downloads of all changed records.

_EXPORT = "all.zip"

log = logging.getLogger(__name__)


class SourceSync:
    """The sync of one source. `directory` keeps an interrupted download for the next attempt."""

    def __init__(self, context: ControllerContext, name: str, url: str, directory: Path) -> None:
        self._context = context
        self._name = name
        self._url = url
        self._download_path = directory / "download"
        self._scratch = context.config.data.absolute() / SCRATCH_DIRECTORY
        self._outbound = Outbound(context.config)

    async def run(self, feed: feeds.Feed | None, conditions: dict[str, str]) -> dict[str, str]:
        """Replace the feed if its content has changed, and return the headers for the next conditional request.

        `feed` is the current feed, if it is intact and up to date with this release's conversion.
        """
        context = self._context
        await context.checks.authorize_add(context.requester(Purpose.OWN_ARTIFACT), Addition(feeds.REPOSITORY))

        self._download_path.parent.mkdir(parents=True, exist_ok=True)
        can_resume = False
        try:
            async with while_space_lasts(context.config):
                return await self._sync(feed, conditions)
        except OutboundError:
            can_resume = PartialDownload(self._download_path).size_bytes > 0
            raise
        finally:
            if not can_resume:
                await asyncio.to_thread(shutil.rmtree, self._download_path.parent, ignore_errors=True)

    async def _sync(self, feed: feeds.Feed | None, conditions: dict[str, str]) -> dict[str, str]:
        if feed and feed.content.origin == self._url and self._url.endswith(f"/{_EXPORT}"):
            try:
                current = await self._current_conditions()
                is_unchanged = bool(current) and current == conditions
                if is_unchanged or await self._apply_changes(feed):
                    return current or conditions
            except (OutboundError, InspectionFailed, TimeoutError) as error:  # A mirror has only the export.
                log.info("advisory_update_not_incremental", extra={"source": self._name, "reason": repr(error)})
        return await self._replace(conditions)

    async def _current_conditions(self) -> dict[str, str]:
        response = await self._outbound.request("HEAD", self._url, seconds=HEAD_SECONDS, headers={})
        return conditions_for(response.headers) if response.status == 200 else {}

    async def _apply_changes(self, feed: feeds.Feed) -> bool:
        """Update the feed from OSV's single records. Return False if their list has no change, as it may be stale."""
        base_url = self._url.removesuffix(_EXPORT)
        download = self._outbound.download
        with tempfile.TemporaryDirectory(dir=self._scratch) as work:
            list_path = Path(work, "modified_id.csv")
            await downloads.download_resuming(download, base_url + list_path.name, list_path, {})
            parts = await feeds.copy_parts(self._context, self._name, feed, work)
            changes = await model.LIST_CHANGES.run(model.ChangesRequest(str(list_path), parts), self._scratch, LIMITS)
            if not changes.changed and not changes.removed:
                return False

            async with asyncio.timeout(RECORDS_SECONDS):
                records = await downloads.download_records(download, base_url, changes.changed, Path(work))
            output = tempfile.mkdtemp(dir=work)
            request = model.UpdateRequest(parts, changes, tuple(map(str, records)), output)
            await self._store(await model.UPDATE_FEED.run(request, self._scratch, LIMITS), output)
        return True

    async def _replace(self, conditions: dict[str, str]) -> dict[str, str]:
        path = self._download_path
        next_conditions = await downloads.download_resuming(self._outbound.download, self._url, path, conditions)
        if next_conditions is None:
            return conditions

        if releases := await asyncio.to_thread(downloads.alpine_releases, self._url, path):
            await downloads.download_community(self._outbound.download, self._url, releases, path)
            next_conditions = {}  # The page of the directory stays the same when a file changes.

        output = tempfile.mkdtemp(dir=path.parent)
        summary = await model.CONVERT_FEED.run(model.ConvertRequest(str(path), output), self._scratch, LIMITS)
        await self._store(summary, output)
        return next_conditions

    async def _store(self, summary: model.FeedSummary, directory: str) -> None:
        context = self._context
        digests = []
        for file in feeds.part_files(directory):
            content = await asyncio.to_thread(file.read_bytes)
            digest = await context.artifacts.put_blob(feeds.REPOSITORY, content)
            digests.append(str(digest))

        converted = feeds.FeedContent(self._url, tuple(digests), summary.records, summary.skipped, summary.newest_ms)
        feed = await feeds.put_feed(context.read_local, context.artifacts, self._name, converted)
        await feeds.change_feeds(context.read_local, context.proposer, {self._name: replace(feed, is_synced=True)})
