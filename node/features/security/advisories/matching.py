"""The controller that matches packages against the feeds: new packages at once, and all of them after an update."""

import asyncio
import tempfile
from collections import defaultdict
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.state.commands.base import ResultStatus
from consensus.state.commands.scans import FEED_KIND, MAX_BODY_BYTES, Notice, RecordMatches, RecordNotices
from consensus.state.read.scans import MatchedFeeds, has_unmatched_packages, matched_feeds
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.backoff import backoff_seconds
from consensus.system.tasks import task_group
from consensus.version import RELEASE
from node.features.security.advisories import feeds, notices, queries
from node.features.security.advisories.queries import StoredPackage
from node.features.security.inspection import model
from node.features.security.inspection.model import Advisory, PackageMatches, Severity, rating_times
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from node.features.security.scanning.findings import MAX_NAMED_ADVISORIES, worst_first
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import Subscription, writes_while
from node.runtime.disk_space import while_space_lasts
from node.runtime.launch import SCRATCH_DIRECTORY
from replication.stores import StoreError

INDEX_DIRECTORY = "advisories"  # In the data directory.
RETRY_SECONDS = 5.0
MAX_RETRY_SECONDS = 600.0
PAGE_SIZE = 2000
NOTICES_PER_COMMAND = 150
LIMITS = ProcessLimits(seconds=1800)
INDEX_LIMITS = ProcessLimits(seconds=2 * 3600, file_bytes=32 * 1024**3)


class _FeedsChanged(Exception):
    """The feeds, or the cluster version, are no longer those that a `_Matcher` uses."""


class _Matcher:
    """The work for one version of the feeds. It is sequential, so an older match never overwrites a newer one."""

    def __init__(self, context: ControllerContext, txn: ReadTxn) -> None:
        self._context = context
        self._scratch = context.config.data.absolute() / SCRATCH_DIRECTORY
        self._index_directory = context.config.data.absolute() / INDEX_DIRECTORY

        self._feeds = feeds.read_feeds(txn)
        self._version = txn.kind_mod_index(FEED_KIND)
        self._cluster_version = txn.cluster_version
        self._digest = feeds.digest_of(self._feeds, self._cluster_version)
        self._matched = matched_feeds(txn)

        self._announced_ms = feeds.read_task(feeds.ANNOUNCED, txn).time_ms
        if clock.is_future(self._announced_ms, clock.cluster_ms()):  # New findings would be dated after that time.
            self._announced_ms = clock.cluster_ms()

    async def run(self) -> None:
        """Match packages until the feeds change, which raises _FeedsChanged."""
        changes = self._context.watch(
            FEED_KIND, feeds.TASKS.name, _cluster_version, writes_while(has_unmatched_packages)
        )
        failures = 0
        while True:
            try:
                await self._catch_up(changes)
                failures = 0
                if await self._has_failed():
                    await self._context.propose_or_raise(feeds.write_task(feeds.MATCHING, None))

                while True:
                    if not await self._match_new(self._digest):
                        await changes.wait()
            except (InspectionFailed, StoreError, OSError) as error:
                failures += 1
                await self._back_off(changes, failures, str(error))

    async def _catch_up(self, changes: Subscription) -> None:
        """Build the index and match all packages against it, as far as that is still needed. Delete older indexes."""
        if self._digest and not self._index(self._digest).exists():
            superseded = await self._build_index_while_matching(changes)
            await self._context.read_local(self._check_version)
            await feeds.change_feeds(self._context.read_local, self._context.proposer, dict.fromkeys(superseded))

        if not self._has_matched_all():
            await self._match_all()
        await self._match_new(self._digest)

        old_indexes = set(self._index_directory.glob("*")) - {self._index(self._digest)}
        for path in old_indexes:
            await asyncio.to_thread(path.unlink)

    def _has_matched_all(self) -> bool:
        return self._matched == MatchedFeeds(self._version, self._digest)

    async def _build_index_while_matching(self, changes: Subscription) -> set[str]:
        async with task_group() as group:
            building = group.create_task(self._build_index())
            building.add_done_callback(lambda _: changes.wake())
            while not building.done():
                await self._use_previous_index()
                await changes.wait()
        return building.result()

    async def _has_failed(self) -> bool:
        task = await self._context.read_local(partial(feeds.read_task, feeds.MATCHING))
        return bool(task.error)

    async def _back_off(self, changes: Subscription, failures: int, reason: str) -> None:
        task = feeds.AdvisoryTask(self._version, clock.cluster_ms(), failures, reason)
        await self._context.propose_or_raise(feeds.write_task(feeds.MATCHING, task))
        deadline = clock.monotonic() + backoff_seconds(failures, RETRY_SECONDS, MAX_RETRY_SECONDS)
        while clock.monotonic() < deadline and await self._has_failed():
            await self._use_previous_index()
            await changes.wait(deadline - clock.monotonic())

    async def _use_previous_index(self) -> None:
        """Keep new images from waiting for the index. The pass that follows corrects their matches."""
        await self._context.read_local(self._check_version)
        if self._has_matched_all():
            return

        had_no_feeds = not self._matched.digest
        if had_no_feeds or self._index(self._matched.digest).exists():
            await self._match_new(self._matched.digest)

    def _index(self, digest: str) -> Path:
        return self._index_directory / f"{RELEASE}-{digest.removeprefix('sha256:')}.db"

    async def _build_index(self) -> set[str]:
        """Build the index, and return the names of the imported feeds that others have superseded."""
        self._scratch.mkdir(exist_ok=True)
        self._index_directory.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._scratch) as work:
            draft = Path(work, "index")
            async with while_space_lasts(self._context.config):
                paths = {
                    name: await feeds.copy_parts(self._context, name, feed, work) for name, feed in self._feeds.items()
                }
                request = model.IndexRequest(str(draft), paths, feeds.successors(self._feeds))
                superseded = await model.BUILD_INDEX.run(request, self._scratch, INDEX_LIMITS)

            kept = {name: feed for name, feed in self._feeds.items() if feed.is_synced or name not in superseded}
            await asyncio.to_thread(draft.rename, self._index(feeds.digest_of(kept, self._cluster_version)))
        return self._feeds.keys() - kept.keys()

    async def _match_all(self) -> None:
        """Match all packages. New findings are found by their time, so those of an interrupted pass are included."""
        added: dict[str, list[Advisory]] = {}
        newest_ms = 0
        last_url = ""
        while packages := await self._context.read_local(partial(self._packages_after, last_url)):
            matches_by_url = await self._match(packages, self._digest)
            for url, matches in matches_by_url.items():
                last_url = url
                new = [advisory for advisory in matches.advisories if advisory.found_ms > self._announced_ms]
                if new:
                    added[url] = worst_first(new)[: MAX_NAMED_ADVISORIES + 1]  # One more shows that there are more.
                    newest_ms = max(newest_ms, *(advisory.found_ms for advisory in new))
            await self._match_new(self._digest)  # New images must not wait for the whole pass.

        await self._announce(added, newest_ms)
        await self._record(RecordMatches((), self._version, is_last=True, feeds_digest=self._digest))
        self._matched = MatchedFeeds(self._version, self._digest)

    async def _announce(self, added: dict[str, list[Advisory]], newest_ms: int) -> None:
        """Record the events of an update, and then the time up to which findings have been announced."""
        found = await self._context.this_member.read_local(partial(notices.found_notices, added))
        records = sum(sum(feed.content.records.values()) for feed in self._feeds.values())
        detail = f"{len(self._feeds)} feeds with {records} records; {len(found)} images have new findings"

        events = (*found, Notice("advisories.updated", detail))
        for start in range(0, len(events), NOTICES_PER_COMMAND):
            await self._context.propose_or_raise(RecordNotices(events[start : start + NOTICES_PER_COMMAND]))
        if added:
            await self._context.propose_or_raise(
                feeds.write_task(feeds.ANNOUNCED, feeds.AdvisoryTask(time_ms=newest_ms))
            )

    async def _match_new(self, digest: str) -> bool:
        """Match one page of the packages that have no matches yet, and return whether there were any."""
        packages = await self._context.read_local(self._unmatched_packages)
        if packages:
            await self._match(packages, digest)
        return bool(packages)

    async def _match(self, packages: list[StoredPackage], digest: str) -> dict[str, PackageMatches]:
        """Match at least the first of the packages against an index, store the changed matches, and return all."""
        results = await self._look_up(packages, digest)
        now_ms = max(clock.cluster_ms(), self._announced_ms + 1)

        matches_by_url = {}
        changed = {}
        for package, result in zip(packages, results, strict=False):
            matches = _within_size_limit(_with_times(result, package.matches, now_ms))
            matches_by_url[package.url] = matches
            body = msgspec.msgpack.encode(matches)
            if body != package.matches:
                changed[package.url] = body

        await self._store(changed)
        return matches_by_url

    async def _look_up(self, packages: list[StoredPackage], digest: str) -> list[PackageMatches]:
        if not digest:
            return [PackageMatches(not_covered="no advisories have been imported")] * len(packages)

        request = model.MatchRequest(str(self._index(digest)), tuple(package.url for package in packages))
        try:
            return await model.MATCH_PACKAGES.run(request, self._scratch, LIMITS)
        except InspectionFailed:
            self._index(digest).unlink(missing_ok=True)  # It may be damaged.
            raise

    async def _store(self, body_by_url: dict[str, bytes]) -> None:
        """Store encoded matches in as many commands as their size requires."""
        batch: list[tuple[str, bytes]] = []
        batch_bytes = 0
        for url, body in body_by_url.items():
            size_bytes = len(url) + len(body)
            if batch and batch_bytes + size_bytes > MAX_BODY_BYTES:
                await self._record(RecordMatches(tuple(batch), self._version))
                batch = []
                batch_bytes = 0
            batch.append((url, body))
            batch_bytes += size_bytes

        if batch:
            await self._record(RecordMatches(tuple(batch), self._version))

    async def _record(self, command: RecordMatches) -> None:
        result = await self._context.proposer.propose(command)
        if result.status is not ResultStatus.DONE:
            raise _FeedsChanged

    def _unmatched_packages(self, txn: ReadTxn) -> list[StoredPackage]:
        self._check_version(txn)
        return queries.unmatched_packages(txn, PAGE_SIZE)

    def _packages_after(self, url: str, txn: ReadTxn) -> list[StoredPackage]:
        self._check_version(txn)
        return queries.packages_after(txn, url, PAGE_SIZE)

    def _check_version(self, txn: ReadTxn) -> None:
        if txn.kind_mod_index(FEED_KIND) != self._version or txn.cluster_version != self._cluster_version:
            raise _FeedsChanged


def _cluster_version(txn: ReadTxn) -> int:
    return txn.cluster_version


def _within_size_limit(matches: PackageMatches) -> PackageMatches:
    """Drop the least severe quarter of the advisories until the rest fits in a command."""
    while len(msgspec.msgpack.encode(matches)) > MAX_BODY_BYTES:
        kept = worst_first(matches.advisories)[: len(matches.advisories) * 3 // 4]
        kept.sort(key=lambda advisory: advisory.id)
        matches = PackageMatches(tuple(kept), not_covered="it has too many advisories")
    return matches


def _with_times(new: PackageMatches, old: bytes | None, now_ms: int) -> PackageMatches:
    """Set `found_ms`. An advisory keeps its time if the package had it, under any id, with at least that severity."""
    if old is None:
        return new

    ratings = defaultdict[str, list[tuple[Severity, int]]](list)
    for advisory in msgspec.msgpack.decode(old, type=PackageMatches).advisories:
        for name in (advisory.id, *advisory.aliases):
            ratings[name] += [(advisory.severity, advisory.found_ms), *advisory.lower_ratings_ms]

    dated = []
    for advisory in new.advisories:
        earlier = [rating for name in (advisory.id, *advisory.aliases) for rating in ratings[name]]
        found_ms, lower_ratings_ms = rating_times(advisory.severity, earlier, now_ms)
        dated.append(replace(advisory, found_ms=found_ms, lower_ratings_ms=lower_ratings_ms))
    return replace(new, advisories=tuple(dated))


async def match_packages(context: ControllerContext) -> None:
    """Keep the matches of all packages up to date, until cancelled."""
    while True:
        with suppress(_FeedsChanged):
            matcher = await context.read_local(lambda txn: _Matcher(context, txn))
            await matcher.run()


CONTROLLER = Controller("advisory-matching", match_packages)
