"""The resource kind AdvisorySource, and the controller that syncs each source into the feed of the same name."""

import asyncio
import math
import shutil
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.globs import END
from consensus.model.rules import SCAN_SETTINGS
from consensus.model.spec import ResourceSpec
from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.resources import list_resources
from consensus.state.read.scans import repository_changed_index
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.backoff import backoff_seconds
from node.errors import RegistryError
from node.features.security.advisories import feeds
from node.features.security.advisories.metrics import (
    MATCHING_FAILURES,
    SOURCE_FAILURES,
    STALE_ECOSYSTEMS,
)
from node.features.security.advisories.sync import SourceSync
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning.coverage import stale_feeds
from node.management.controllers import Controller, ControllerContext
from node.management.scheduler import ScheduledJob
from node.outbound import OutboundError
from node.resources.kinds import KindGroup, ResourceKind
from node.runtime.launch import SCRATCH_DIRECTORY
from replication.stores import StoreError

RETRY_SECONDS = 30.0


class AdvisorySource(ResourceSpec, frozen=True):
    """A URL from which the leader downloads an OSV export, Alpine's secdb, the EPSS scores or the KEV catalog."""

    url: Annotated[
        str,
        Meta(max_length=2048, pattern=f"^https?://[!-.0-?A-~]+(/[!-~]*)?{END}", examples=["https://example.com/a.zip"]),
        Meta(description="The URL of the file, without credentials. Anyone with the permission inspect can read it."),
    ]
    interval_seconds: Annotated[int, Meta(ge=1, le=10**8, description="The time between two downloads.")] = 6 * 3600


SOURCE = ResourceKind(
    "AdvisorySource", AdvisorySource, title="Vulnerability feed", group=KindGroup.SECURITY, max_count=64
)


class _State(NamedTuple):
    source_versions: dict[str, int]
    task_names: set[str]
    stored_feeds: dict[str, feeds.Feed]


def _feed_tags_version(txn: ReadTxn) -> int:
    """Return a number that grows when a feed's tag is moved or deleted, which damages the feed."""
    return repository_changed_index(txn, feeds.REPOSITORY)


class SourcesJob(ScheduledJob):
    """Syncs the sources that are due, one at a time, removes what deleted sources leave, and reports the metrics."""

    topics = (SOURCE.name, feeds.TASKS.name, FEED_KIND, SCAN_SETTINGS, _feed_tags_version)

    async def step(self) -> float:
        """See `ScheduledJob.step`."""
        context = self.context
        state = await context.read_local(_read_state)
        await _remove_leftovers(context, state)
        due_ms = await _sync_due_sources(context, state)

        matching = await context.read_local(partial(feeds.read_task, feeds.MATCHING))
        MATCHING_FAILURES.set(matching.failures)
        STALE_ECOSYSTEMS.set(len(await context.read_local(stale_feeds)))
        return due_ms

    def close(self) -> None:
        """See `ScheduledJob.close`."""
        SOURCE_FAILURES.replace_series({})
        for gauge in (MATCHING_FAILURES, STALE_ECOSYSTEMS):
            gauge.set(math.nan)
        shutil.rmtree(_downloads(self.context), ignore_errors=True)


def _read_state(txn: ReadTxn) -> _State:
    return _State(
        source_versions={source.name: source.version for source in list_resources(txn, SOURCE.name)},
        task_names={task.name for task in list_resources(txn, feeds.TASKS.name)},
        stored_feeds=feeds.read_feeds(txn),
    )


async def _remove_leftovers(context: ControllerContext, state: _State) -> None:
    """Remove the feeds, tasks and interrupted downloads of deleted sources."""
    orphans = [
        name for name, feed in state.stored_feeds.items() if feed.is_synced and name not in state.source_versions
    ]
    if orphans:
        await feeds.change_feeds(context.read_local, context.proposer, dict.fromkeys(orphans))

    for name in state.task_names - {*state.source_versions, feeds.MATCHING, feeds.ANNOUNCED}:
        await context.propose_or_raise(feeds.write_task(name, None))
        await asyncio.to_thread(shutil.rmtree, _downloads(context) / name, ignore_errors=True)


def _downloads(context: ControllerContext) -> Path:
    """Return the directory that has a subdirectory for the interrupted download of each source."""
    return context.config.data.absolute() / SCRATCH_DIRECTORY / "advisory-downloads"


async def _sync_due_sources(context: ControllerContext, state: _State) -> float:
    """Sync the sources that are due, and return the Unix time in milliseconds at which the next one is."""
    sources = await context.resources(SOURCE) if state.source_versions else {}

    failures = {}
    due_ms = math.inf
    for name, source in sources.items():
        if name not in state.source_versions:  # It has just been created, and waits for the next round.
            continue
        task = await _sync_if_due(context, name, source, state.source_versions[name], state.stored_feeds.get(name))
        failures[name] = task.failures
        due_ms = min(due_ms, _due_ms(task, source))

    SOURCE_FAILURES.replace_series(failures)
    return due_ms


async def _sync_if_due(
    context: ControllerContext, name: str, source: AdvisorySource, version: int, feed: feeds.Feed | None
) -> feeds.AdvisoryTask:
    """Return the state of the source's task. A changed source and a damaged or outdated feed are due at once."""
    task = await context.read_local(partial(feeds.read_task, name))
    if task.version != version:
        task = feeds.AdvisoryTask(version, synced_ms=task.synced_ms)
        await asyncio.to_thread(shutil.rmtree, _downloads(context) / name, ignore_errors=True)  # Its URL may differ.

    is_usable = (
        feed is not None and not feed.is_outdated and await context.read_local(partial(feeds.is_intact, name, feed))
    )
    needs_repair = not is_usable and not task.failures
    if needs_repair or _due_ms(task, source) <= clock.cluster_ms():
        try:
            sync = SourceSync(context, name, source.url, _downloads(context) / name)
            conditions = await sync.run(feed if is_usable else None, task.conditions if is_usable else {})
            now_ms = clock.cluster_ms()
            task = feeds.AdvisoryTask(version, now_ms, conditions=conditions, synced_ms=now_ms)
        except (OutboundError, InspectionFailed, RegistryError, StoreError, OSError) as error:
            task = replace(task, time_ms=clock.cluster_ms(), failures=task.failures + 1, error=f"cannot sync: {error}")
        await context.propose_or_raise(feeds.write_task(name, task))
    return task


def _due_ms(task: feeds.AdvisoryTask, source: AdvisorySource) -> float:
    retry_seconds = backoff_seconds(task.failures, RETRY_SECONDS, source.interval_seconds)
    pause_seconds = retry_seconds if task.failures else source.interval_seconds
    age_ms = clock.age_ms(task.time_ms)
    return clock.cluster_ms() - age_ms + 1000 * pause_seconds


CONTROLLER = Controller("advisory-sources", SourcesJob.run)
