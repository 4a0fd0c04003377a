"""The controller that matches packages against the feeds: new packages at once, and all of them after an update."""

import asyncio
import tempfile
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.model.names import Digest
from consensus.state.commands import ResultStatus
from consensus.state.scans.commands import FEED_KIND, MAX_BODY_BYTES, Notice, RecordMatches, RecordNotices
from consensus.state.scans.queries import has_unmatched_packages
from consensus.state.view import ReadTxn
from consensus.system import clock
from consensus.system.backoff import backoff_seconds
from consensus.version import RELEASE
from node.errors import BlobUnknown, RegionDenied
from node.features.security.advisories import feeds, notices
from node.features.security.advisories.metrics import MATCHING_SECONDS
from node.features.security.inspection import model
from node.features.security.inspection.model import SEVERITIES, Advisory, PackageMatches
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import Subscription, writes_while
from node.registry.purposes import Purpose
from node.runtime.launch import SCRATCH_DIRECTORY
from replication.stores import StoreError

INDEX_DIRECTORY = "advisories"  # In the data directory.
RETRY_SECONDS = 5.0
MAX_RETRY_SECONDS = 600.0
PAGE_SIZE = 2000
NOTICES_PER_COMMAND = 150
LIMITS = ProcessLimits(seconds=1800)

_UNMATCHED = "SELECT url, matches FROM packages WHERE matches IS NULL LIMIT ?"
_PAGE = "SELECT url, matches FROM packages WHERE url > ? ORDER BY url LIMIT ?"
_Rows = list[tuple[str, bytes | None]]


class _FeedsChanged(Exception):
    """The feeds are no longer those that a `_Matcher` uses."""


class _Matcher:
    """The work for one version of the feeds. It is sequential, so an older match never overwrites a newer one."""

    def __init__(self, context: ControllerContext, txn: ReadTxn) -> None:
        self._context = context
        self._scratch = context.config.data.absolute() / SCRATCH_DIRECTORY
        self._feeds = feeds.read_feeds(txn)
        self._version = txn.kind_mod_index(FEED_KIND)
        ((self._matched_version, self._previous),) = txn.query("SELECT feeds_version, feeds_digest FROM matching")
        self._digest = _digest_of(self._feeds)
        self._announced_ms = feeds.read_task(feeds.ANNOUNCED, txn).time_ms
        if clock.is_future(self._announced_ms, clock.cluster_ms()):  # New findings would be dated after that time.
            self._announced_ms = clock.cluster_ms()

    async def run(self) -> None:
        """Match packages until the feeds change, which raises _FeedsChanged."""
        changes = self._context.watch(FEED_KIND, feeds.TASK_KIND, writes_while(has_unmatched_packages))
        failures = 0
        while True:
            try:
                started = clock.monotonic()
                if self._digest and not self._index(self._digest).exists():
                    async with asyncio.TaskGroup() as group:
                        building = group.create_task(self._build_index())
                        building.add_done_callback(lambda _: changes.wake())
                        while not building.done():
                            await self._use_previous_index()
                            await changes.wait()
                    await self._context.read(self._check_version)
                    await feeds.change_feeds(self._context.read, self._context.proposer, building.result())
                if self._matched_version != self._version:
                    await self._match_all()
                    MATCHING_SECONDS.set(clock.monotonic() - started)
                await self._match_new(self._digest)
                for path in set(self._index("").parent.glob("*")) - {self._index(self._digest)}:
                    await asyncio.to_thread(path.unlink)
                failures = 0
                if await self._has_failed():
                    await self._context.propose(feeds.write_task(feeds.MATCHING, None))
                while True:
                    if not await self._match_new(self._digest):
                        await changes.wait()
            except* (InspectionFailed, StoreError, OSError) as errors:
                failures += 1
                await self._back_off(changes, failures, str(errors.exceptions[0]))

    async def _has_failed(self) -> bool:
        return bool(await self._context.read(lambda txn: feeds.read_task(feeds.MATCHING, txn).error))

    async def _back_off(self, changes: Subscription, failures: int, reason: str) -> None:
        task = feeds.AdvisoryTask(self._version, clock.cluster_ms(), failures, reason)
        await self._context.propose(feeds.write_task(feeds.MATCHING, task))
        deadline = clock.monotonic() + backoff_seconds(failures, RETRY_SECONDS, MAX_RETRY_SECONDS)
        while clock.monotonic() < deadline and await self._has_failed():
            await self._use_previous_index()
            await changes.wait(deadline - clock.monotonic())

    async def _use_previous_index(self) -> None:
        """Keep new images from waiting for the index. The pass that follows corrects their matches."""
        await self._context.read(self._check_version)
        if self._matched_version != self._version and (not (digest := self._previous) or self._index(digest).exists()):
            await self._match_new(digest)

    def _index(self, digest: str) -> Path:
        return self._scratch.parent / INDEX_DIRECTORY / f"{RELEASE}-{digest.removeprefix('sha256:')}.db"

    async def _build_index(self) -> dict[str, None]:
        """Build the index, and return the changes that remove the imported feeds that others have superseded."""
        this_member = self._context.cluster.this_member
        for directory in (self._scratch, self._index("").parent):
            directory.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._scratch) as work:
            for name, feed in self._feeds.items():
                try:
                    digests = [*map(Digest.parse, feed.content.parts)]
                    for grant in await self._context.fetch_blobs(Purpose.SCAN, feeds.REPOSITORY, digests):
                        content = b"".join([chunk async for chunk in this_member.stream_blob(grant)])
                        await asyncio.to_thread(Path(work, str(grant.digest)).write_bytes, content)
                except (StoreError, BlobUnknown, RegionDenied) as error:
                    raise InspectionFailed(f"cannot read the feed {name}: {error}") from error
            paths = {name: tuple(f"{work}/{part}" for part in f.content.parts) for name, f in self._feeds.items()}
            superseded = await model.BUILD_INDEX.run(model.IndexRequest(f"{work}/index", paths), self._scratch, LIMITS)
            kept = {name: feed for name, feed in self._feeds.items() if feed.is_synced or name not in superseded}
            await asyncio.to_thread(Path(work, "index").rename, self._index(_digest_of(kept)))
        return dict.fromkeys(self._feeds.keys() - kept.keys())

    async def _match_all(self) -> None:
        """Match all packages. New findings are found by their time, so those of an interrupted pass are included."""
        url = ""
        added = dict[str, list[Advisory]]()
        newest_ms = 0
        while rows := await self._rows(_PAGE, url):
            for url, matches in (await self._match(rows, self._digest)).items():
                if new := [each for each in matches.advisories if each.found_ms > self._announced_ms]:
                    added[url] = notices.worst_first(new)[: notices.MAX_IDS + 1]
                    newest_ms = max(newest_ms, *(each.found_ms for each in new))
            await self._match_new(self._digest)
        found = await self._context.cluster.this_member.read(lambda txn: notices.found_notices(added, txn))
        records = sum(sum(each.content.records.values()) for each in self._feeds.values())
        detail = f"{len(self._feeds)} feeds with {records} records; {len(found)} images have new findings"
        found.append(Notice("advisories.updated", detail))
        for start in range(0, len(found), NOTICES_PER_COMMAND):
            await self._context.propose(RecordNotices(tuple(found[start : start + NOTICES_PER_COMMAND])))
        if added:
            await self._context.propose(feeds.write_task(feeds.ANNOUNCED, feeds.AdvisoryTask(time_ms=newest_ms)))
        await self._record(RecordMatches((), self._version, is_last=True, feeds_digest=self._digest))
        self._matched_version = self._version

    async def _match_new(self, digest: str) -> bool:
        return bool((rows := await self._rows(_UNMATCHED)) and await self._match(rows, digest))

    async def _match(self, rows: _Rows, digest: str) -> dict[str, PackageMatches]:
        """Match at least the first of the packages against an index, store the changed matches, and return all."""
        results = [PackageMatches(not_covered="no advisories have been imported")] * len(rows)
        if digest:
            request = model.MatchRequest(str(self._index(digest)), tuple(url for url, _ in rows))
            try:
                results = await model.MATCH_PACKAGES.run(request, self._scratch, LIMITS)
            except InspectionFailed:
                self._index(digest).unlink(missing_ok=True)  # It may be damaged.
                raise
        now_ms = max(clock.cluster_ms(), self._announced_ms + 1)
        size_bytes = 0
        dated = dict[str, PackageMatches]()
        batch = list[tuple[str, bytes]]()
        for (url, old), result in zip(rows, results, strict=False):
            dated[url] = _with_times(result, old, now_ms)
            while len(body := msgspec.msgpack.encode(dated[url])) > MAX_BODY_BYTES:
                worst = notices.worst_first(dated[url].advisories)[: len(dated[url].advisories) * 3 // 4]
                dated[url] = PackageMatches(tuple(sorted(worst, key=lambda a: a.id)), "it has too many advisories")
            if body != old:
                if batch and size_bytes + len(url) + len(body) > MAX_BODY_BYTES:
                    await self._record(RecordMatches(tuple(batch), self._version))
                    batch = []
                    size_bytes = 0
                batch.append((url, body))
                size_bytes += len(url) + len(body)
        if batch:
            await self._record(RecordMatches(tuple(batch), self._version))
        return dated

    async def _record(self, command: RecordMatches) -> None:
        if (await self._context.proposer.propose(command)).status is not ResultStatus.DONE:
            raise _FeedsChanged

    async def _rows(self, query: str, *values: str) -> _Rows:
        return await self._context.read(lambda txn: self._check_version(txn).query(query, *values, PAGE_SIZE))

    def _check_version(self, txn: ReadTxn) -> ReadTxn:
        if txn.kind_mod_index(FEED_KIND) != self._version:
            raise _FeedsChanged
        return txn


def _digest_of(stored: dict[str, feeds.Feed]) -> str:
    return f"sha256:{sha256(' '.join(f.manifest for f in stored.values()).encode()).hexdigest()}" if stored else ""


def _with_times(new: PackageMatches, old: bytes | None, now_ms: int) -> PackageMatches:
    """Set `found_ms`. An advisory keeps its time if the package had it, under any id, with at least that severity."""
    if old is None:
        return new
    known = dict[str, list[Advisory]]()
    for each in msgspec.msgpack.decode(old, type=PackageMatches).advisories:
        for name in (each.id, *each.aliases):
            known.setdefault(name, []).append(each)

    def found_ms(advisory: Advisory) -> int:
        same = (each for name in (advisory.id, *advisory.aliases) for each in known.get(name, ()))
        rank = SEVERITIES.index(advisory.severity)
        first_ms = min((match.found_ms for match in same if SEVERITIES.index(match.severity) >= rank), default=now_ms)
        return 0 if clock.is_future(first_ms, now_ms) else first_ms

    return replace(new, advisories=tuple(replace(each, found_ms=found_ms(each)) for each in new.advisories))


async def match_packages(context: ControllerContext) -> None:
    """Keep the matches of all packages up to date, until cancelled."""
    while True:
        try:
            await (await context.read(lambda txn: _Matcher(context, txn))).run()
        except* _FeedsChanged:
            pass


CONTROLLER = Controller("advisory-matching", match_packages)
