"""The operations that set up sources, import and remove feeds, and show their state and that of matching."""

from functools import partial
from hashlib import sha256
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import Conflict, InvalidRequest, NotFound, RegionDenied
from node.features.security.advisories import feeds
from node.features.security.advisories.feeds import FeedContent
from node.features.security.advisories.sources import SOURCE
from node.features.security.advisories.standard import StandardFile, standard_files
from node.features.security.inspection.model import MAX_PART_BYTES
from node.features.security.scanning.coverage import CoverageGap, are_matched, stale_feeds
from node.management.operation import operation
from node.management.services import Services
from node.registry.purposes import CONTINUATION
from node.registry.rules import Addition
from node.schemas.api import ApiRequest, Page, Time
from node.schemas.base import Schema
from node.schemas.resources import ApplyRequest, ResourceDocument
from node.telemetry.logs import timestamp

MAX_IMPORTED_FEEDS = 100


class FeedStatus(Schema, frozen=True):
    """A feed, or a source that has none yet. `checked` is the time of a source's last attempt to sync."""

    name: str
    is_synced: bool
    origin: str
    records: dict[str, int]
    skipped: int
    updated: Time | None
    checked: Time | None
    problem: str


class AdvisoryStatus(Schema, frozen=True):
    """The feeds, and whether all packages have been matched against them. `error` is the reason if that fails.

    `stale` has each ecosystem whose advisories are older than `scan.max_advisory_age` in ClusterSettings.
    """

    feeds: tuple[FeedStatus, ...]
    matching: Literal["done", "running", "failing"]
    error: str
    stale: tuple[CoverageGap, ...] = ()


class FeedPart(ApiRequest, frozen=True):
    """One part of a converted file."""

    content: Annotated[bytes, Meta(min_length=1, max_length=MAX_PART_BYTES)]


class StoredFeedPart(Schema, frozen=True):
    """The digest by which a feed refers to a part."""

    digest: str


class PublishFeedsRequest(ApiRequest, frozen=True):
    """The feeds to add."""

    feeds: Annotated[tuple[FeedContent, ...], Meta(min_length=1, max_length=MAX_IMPORTED_FEEDS)]


class FeedRequest(ApiRequest, frozen=True):
    """The name of a feed."""

    name: Annotated[str, Meta(max_length=255)]


class SetupRequest(ApiRequest, frozen=True):
    """The standard sources to create.

    Attributes:
        ecosystems: The OSV ecosystems, or none for all that are supported. EPSS and KEV are always included.
        mirror: The base URL of a copy of the files, or "" for their public URLs.
        replace: Whether to change the URL of a source that already exists.
    """

    ecosystems: Annotated[tuple[Annotated[str, Meta(max_length=100)], ...], Meta(max_length=100)] = ()
    mirror: Annotated[str, Meta(max_length=1900)] = ""
    replace: bool = False
    dry_run: bool = False


class SourceSetup(Schema, frozen=True):
    """The source of one standard file. It is "kept" if it has another URL than the requested one."""

    name: str
    url: str
    action: Literal["created", "updated", "unchanged", "kept"]


@operation("POST", "/advisories/setup", Action.MANAGE, Conflict)
async def set_up_advisories(services: Services, request: SetupRequest) -> Page[SourceSetup]:
    """Create the sources for OSV, EPSS and KEV that do not exist yet. Those that cannot sync are retried at once."""
    try:
        files = standard_files(request.ecosystems, request.mirror)
    except ValueError as error:
        raise InvalidRequest(str(error)) from None

    existing = await services.read(partial(_source_documents, services))
    setups = [_plan_source(file, existing, request) for file in files]
    documents = tuple(_document_for(setup, existing) for setup in setups if setup.action in ("created", "updated"))
    if documents:
        change = ApplyRequest(resources=documents, dry_run=request.dry_run)
        await services.resources.apply(change, caller=services.caller)

    if not request.dry_run:
        for name in (*(setup.name for setup in setups), feeds.MATCHING):
            task = await services.read(partial(feeds.read_task, name))
            if task.error:
                due = replace(task, time_ms=0, error="")
                await services.proposer.propose(feeds.write_task(name, due))
    return Page(items=tuple(setups), next=None)


def _source_documents(services: Services, txn: ReadTxn) -> dict[str, ResourceDocument]:
    txn.observe(txn.applied)
    return {stored.name: services.resources.to_document(stored) for stored in list_resources(txn, SOURCE.name)}


def _plan_source(file: StandardFile, existing: dict[str, ResourceDocument], request: SetupRequest) -> SourceSetup:
    urls = {name: document.spec["url"] for name, document in existing.items()}
    name = file.find_source(urls)
    if name is None:
        return SourceSetup(file.name, file.url, "created")
    if urls[name] == file.url:
        return SourceSetup(name, file.url, "unchanged")
    return SourceSetup(name, file.url, "updated") if request.replace else SourceSetup(name, urls[name], "kept")


def _document_for(setup: SourceSetup, existing: dict[str, ResourceDocument]) -> ResourceDocument:
    """Return the source to apply. Its version makes the change fail if someone else has made one meanwhile."""
    current = existing.get(setup.name) or ResourceDocument(kind=SOURCE.name, name=setup.name, spec={}, version=0)
    spec = current.spec | {"url": setup.url}
    return ResourceDocument(kind=SOURCE.name, name=setup.name, spec=spec, version=current.version, owner=current.owner)


@operation("GET", "/advisories", Action.INSPECT, Conflict)
async def get_advisory_status(services: Services, _: ApiRequest) -> AdvisoryStatus:
    """Get the feeds of advisories, and the state of their sources and of matching."""
    return await services.read(_status)


@operation("POST", "/advisories/parts", Action.MANAGE, Conflict)
async def upload_feed_part(services: Services, request: FeedPart) -> StoredFeedPart:
    """Store one part of a feed. It has no effect until the feed is published."""
    await _prepare_write(services)
    return StoredFeedPart(str(await services.registry.artifacts.put_blob(feeds.REPOSITORY, request.content)))


@operation("POST", "/advisories/feeds", Action.MANAGE, Conflict)
async def publish_feeds(services: Services, request: PublishFeedsRequest) -> Page[str]:
    """Add feeds atomically, and return their names, which depend only on their parts. Existing feeds are repaired."""
    await _prepare_write(services)

    names = [_name_of(content) for content in request.feeds]
    stored = await services.read(feeds.read_feeds)
    imported = {name for name, feed in stored.items() if not feed.is_synced}
    if len(imported.union(names)) > MAX_IMPORTED_FEEDS:
        raise Conflict(f"at most {MAX_IMPORTED_FEEDS} feeds can be imported. Remove some, or import fewer files.")

    new = {}
    for name, content in zip(names, request.feeds, strict=True):
        new[name] = await feeds.put_feed(services.read, services.registry.artifacts, name, content)
    await feeds.change_feeds(services.read, services.proposer, new)
    await services.proposer.propose(feeds.write_task(feeds.MATCHING, None))  # Failed matching is retried at once.
    return Page(items=tuple(names), next=None)


@operation("DELETE", "/advisories/feeds/{name}", Action.MANAGE, NotFound, Conflict)
async def remove_feed(services: Services, request: FeedRequest) -> FeedStatus:
    """Remove an imported feed. All packages are then matched again."""
    status = await services.read(_status)
    feed = next((feed for feed in status.feeds if feed.name == request.name), None)
    if feed is None:
        raise NotFound(f"there is no feed named {request.name!r}. `meridian advisories status` lists the feeds.")
    if feed.is_synced:
        raise Conflict(f"the feed {feed.name} is synced from a URL. Delete AdvisorySource/{feed.name} to remove it.")
    await feeds.change_feeds(services.read, services.proposer, {feed.name: None})
    return feed


def _name_of(content: FeedContent) -> str:
    checksum = sha256(" ".join(content.parts).encode()).hexdigest()
    return f"import-{checksum[:16]}"


async def _prepare_write(services: Services) -> None:
    await services.read(lambda txn: txn.observe(txn.applied))
    try:
        await services.registry.checks.authorize_add(CONTINUATION, Addition(feeds.REPOSITORY))
    except RegionDenied as error:
        raise Conflict(str(error)) from error


def _status(txn: ReadTxn) -> AdvisoryStatus:
    txn.observe(txn.applied)
    stored = feeds.read_feeds(txn)
    sources = {source.name for source in list_resources(txn, SOURCE.name)}
    statuses = tuple(_feed_status(txn, name, stored.get(name)) for name in sorted(stored.keys() | sources))

    stale = tuple(stale_feeds(txn).values())

    version = txn.kind_mod_index(FEED_KIND)
    task = feeds.read_task(feeds.MATCHING, txn)
    if task.error and task.version == version:
        return AdvisoryStatus(statuses, matching="failing", error=task.error, stale=stale)
    return AdvisoryStatus(statuses, matching="done" if are_matched(txn) else "running", error="", stale=stale)


def _feed_status(txn: ReadTxn, name: str, feed: feeds.Feed | None) -> FeedStatus:
    task = feeds.read_task(name, txn)
    source = SOURCE.get(txn, name)
    stored = get_resource(txn, SOURCE.name, name)
    if stored and stored.version != task.version:  # The last attempt was for an earlier version of the source.
        task = feeds.AdvisoryTask()

    problem = task.error
    if feed and not problem and not feeds.is_intact(name, feed, txn):
        repair = "The next sync repairs it." if source else "Import the file again to repair it."
        problem = f"the tag {feeds.REPOSITORY}:{name} was moved or deleted, so the feed may be lost. {repair}"
    if feed and not problem and feed.is_outdated and not source:
        problem = "an older release converted this feed, so its findings may be wrong. Import the file again."

    content = feed.content if feed else FeedContent(origin="", parts=(), records={})
    return FeedStatus(
        name=name,
        is_synced=bool(source),
        origin=source.url if source else content.origin,
        records=content.records,
        skipped=content.skipped,
        updated=timestamp(feed.time_ms) if feed else None,
        checked=timestamp(task.time_ms) if task.time_ms else None,
        problem=problem,
    )
