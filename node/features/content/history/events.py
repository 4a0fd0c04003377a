"""The operations that list and stream events, and that list the history of a tag."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import islice, takewhile
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.errors import CursorExpired, CursorUnknown
from consensus.model import globs
from consensus.model.changes import FieldChange
from consensus.model.globs import END
from consensus.model.names import RepositoryName, Tag
from consensus.model.projects import NO_PROJECT
from consensus.model.shares import is_limited
from consensus.proposer import current_actor
from consensus.state.read import events
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from node.access import ALL_REPOSITORIES, AccessDenied, Action, Caller, RateLimited
from node.errors import Gone, InvalidRequest, NotFound, Problem, RegistryError
from node.features.content.catalog.api import require_repository
from node.features.content.history.changes import tag_changes
from node.features.content.resources.visibility import maintains_resource, may_read_values
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.lease_reads import read_options
from node.metadata.watch import EVENTS
from node.schemas.api import ApiRequest, Limit, NumberCursor, Page, Repository, Time, page_of
from node.schemas.base import Schema
from node.schemas.images import DIGEST_PREFIX_PATTERN
from node.telemetry.logs import timestamp

LATEST = "latest"
HEARTBEAT_SECONDS = 5.0
MAX_PAUSE_RATIO = 50  # Many streams of one share together take 2% of a gateway's time.
MAX_PAUSE_SECONDS = 0.5

_TYPES_WITH_VALUES = ("resource.", "drill.", "backup.")
_stream_turns = FairQueue(1024, share_limit=1)
_Filter = Annotated[globs.TextGlob, Meta(max_length=255)]


class EventQuery(ApiRequest, frozen=True):
    """A request for the events after a cursor."""

    after: Annotated[
        str,
        Meta(pattern=f"^([0-9]{{0,18}}|{LATEST}){END}", examples=["4711", LATEST]),
        Meta(description='A cursor from any region, or "latest". By default the list starts at the oldest event.'),
    ] = ""
    repositories: Annotated[_Filter, Meta(description="A glob that the event's repository must match.")] = ""
    types: Annotated[_Filter, Meta(description="A glob that the event's type must match, such as `tag.*`.")] = ""
    limit: Limit = 100


class RecentEventQuery(ApiRequest, frozen=True):
    """A request for a page of events, newest first."""

    repositories: Annotated[_Filter, Meta(description="A glob that the event's repository must match.")] = ""
    types: Annotated[_Filter, Meta(description="A glob that the event's type must match, such as `tag.*`.")] = ""
    actor: Annotated[str, Meta(max_length=255, description="The event's actor, such as `user:alice`.")] = ""
    after: NumberCursor = ""
    limit: Limit = 100
    hide_system: Annotated[
        bool, Meta(description="Whether to omit the cluster's routine work, such as checkpoints, scans and copies.")
    ] = False
    tag: Annotated[str, Meta(max_length=128, description="The event's tag.")] = ""
    digest: Annotated[
        str, Meta(pattern=f"^{DIGEST_PREFIX_PATTERN}?{END}", description="The start of `digest` or `previous`.")
    ] = ""


class TagHistoryQuery(ApiRequest, frozen=True):
    """A request for a page of a tag's events."""

    repository: Repository
    tag: Annotated[str, Meta(max_length=128)]
    after: NumberCursor = ""
    limit: Limit = 100


class EventRecord(Schema, frozen=True):
    """One change. Fields that do not apply to its type are empty.

    Attributes:
        cursor: The position of the event, which is the same in every region.
        index: The log index of the change. The events of one atomic change have the same index.
        actor: The user or component that made the change.
        address: The IP address of the client. It is empty unless the caller has the permission audit, as are `key`
            and `hash`.
        key: The id of the robot key or personal access token that made the change.
        region: The region that received the request.
        digest: The manifest or blob that was pushed or deleted, or the target of the tag that was set or deleted.
        previous: The former target of a tag that was moved or deleted.
        resource: The resource that changed, as `<kind>/<name>`.
        detail: Additional text, such as "rollback".
        other_repository: A repository that `detail` names, such as the source of a promotion, if the caller may see it.
        hash: The SHA-256 that chains this event to the one before it.
        changes: The old and new values of the resource, without secrets, if the caller may read it.
    """

    cursor: str
    index: int
    time: Time
    type: str
    actor: str
    address: str
    region: str
    repository: str
    tag: str
    digest: str
    previous: str
    resource: str
    detail: str
    other_repository: str
    hash: str
    changes: tuple[FieldChange, ...]
    key: str = ""


class EventPage(Schema, frozen=True):
    """One page of events. A page with a filter can be empty although more events follow.

    Attributes:
        next: The value of `after` for the next page, or null if there are no more events for now.
        cursor: The value of `after` from which to continue, now or later.
    """

    items: tuple[EventRecord, ...]
    next: str | None
    cursor: str


async def stream_events(services: Services, query: EventQuery) -> AsyncIterator[bytes]:
    """Return the events as server-sent events (HTML Living Standard, section 9.2).

    The stream ends when the gateway stops or cannot confirm that its state is current, so that the client reconnects,
    possibly to another region. It also ends when the caller's credentials expire or are revoked.

    An error in the first read is raised here, before the response starts.
    """
    read_options.set(None)  # Reads without options never return stale results.
    first_page = await _read_page(services, query)
    return _follow(services, query, first_page)


@operation("GET", "/events", Action.INSPECT, Gone, stream=stream_events, delegated=Action.PULL)
async def list_events(services: Services, query: EventQuery) -> EventPage:
    """List events, oldest first, or follow them as they happen.

    With `Accept: text/event-stream` the response is an endless stream of server-sent events. The `id` of each message
    is a cursor, and the `Last-Event-ID` header takes precedence over `after`. Every region has the same events in the
    same order, so a client can resume from its last cursor anywhere.

    A caller sees the events of the repositories that it may pull or audit, and those of the resources of the projects
    that it maintains. The other events need the permission inspect.
    """
    return await _read_page(services, query)


@operation("GET", "/events/recent", Action.INSPECT, delegated=Action.PULL)
async def list_recent_events(services: Services, query: RecentEventQuery) -> Page[EventRecord]:
    """List the events that the caller may see, newest first. A page can be empty although `next` is set.

    The name of one repository also selects its events from before a rename. A drill's own pushes are listed only if
    `repositories` starts with `meridian-drill/`.
    """
    may_see = services.caller.repository_filter(Action.PULL, Action.AUDIT)
    is_outside_projects = query.types == events.EventType.ACTIVITY_UNUSUAL  # These events have no repository.
    read = partial(
        events.recent_events,
        before=int(query.after) if query.after else None,
        limit=query.limit,
        repositories=query.repositories,
        types=query.types,
        actor=query.actor,
        hide_routine=query.hide_system,
        tag=query.tag,
        digest=query.digest,
        is_visible=lambda name: may_see(name) if name else services.caller.allows(Action.INSPECT),
        is_own_resource=partial(maintains_resource, services.resources, services.caller),
        projects=[NO_PROJECT] if is_outside_projects else _visible_projects(services.caller),
    )
    found, cursor = await read_in_background(services, read)
    items = await _to_records(services, found)
    if len(items) < len(found):
        return Page(items=tuple(items), next=items[-1].cursor)
    return Page(items=tuple(items), next=None if cursor is None else str(cursor))


@operation("GET", "/repositories/{repository}/tags/{tag}/history", Action.PULL, NotFound)
async def list_tag_history(services: Services, query: TagHistoryQuery) -> Page[EventRecord]:
    """List the changes to a tag, which may have been deleted, newest first. The push of an index is one change."""
    tag = Tag.parse(query.tag)
    before = int(query.after) if query.after else None

    def read(txn: ReadTxn) -> list[events.Event]:
        require_repository(txn, query.repository)
        changes = tag_changes(txn, query.repository, tag.value, newest=before)
        unlisted = (change for change in changes if change.cursor != before)
        found = list(islice(unlisted, query.limit + 1))
        if not found and before is None and txn.resolve(RepositoryName(query.repository), tag) is None:
            raise NotFound(f"tag {query.repository}:{tag} not found, and it has no history")
        return found

    history = await read_in_background(services, read)
    keys = await _keys_of(services, history)
    records = [_to_history_record(services.caller, event, keys, query.repository) for event in history]
    return page_of(records, query.limit, lambda record: record.cursor)


def _to_history_record(caller: Caller, event: events.Event, keys: Mapping[int, str], repository: str) -> EventRecord:
    """An event under a former name that the caller may not see shows only how the tag changed, and when."""
    record = _to_record(caller, event, keys)
    if _is_visible(caller, event.repository):
        return record
    return msgspec.structs.replace(
        record, repository=repository, actor="", region="", detail="before a rename", other_repository=""
    )


async def _read_page(services: Services, query: EventQuery) -> EventPage:
    after = None
    if query.after == LATEST:
        after = await services.read(events.latest_cursor)
    elif query.after:
        after = int(query.after)

    read = partial(events.read_events, after=after, limit=query.limit, types=query.types)
    sees_all = _is_visible(services.caller, "") and _is_visible(services.caller, ALL_REPOSITORIES)
    if sees_all and not globs.is_costly(query.repositories):
        read = partial(read, repositories=query.repositories)
    else:
        projects = _visible_projects(services.caller)
        names, until = await services.read(partial(events.upcoming_repositories, after=after, projects=projects))
        wanted = {name async for name in services.in_slices(names) if _is_wanted(services.caller, query, name)}
        read = partial(read, is_visible=wanted.__contains__, until=until, projects=projects)
        if not query.repositories:
            read = partial(read, is_own_resource=partial(maintains_resource, services.resources, services.caller))

    batch = await services.read(partial(_with_api_errors, read))
    items = await _to_records(services, batch.events)
    if len(items) < len(batch.events):
        return EventPage(items=tuple(items), next=items[-1].cursor, cursor=items[-1].cursor)

    cursor = str(batch.cursor)
    return EventPage(items=tuple(items), next=cursor if batch.more else None, cursor=cursor)


def _with_api_errors(read: Callable[[ReadTxn], events.EventBatch], txn: ReadTxn) -> events.EventBatch:
    """Translate errors inside the query, so that they are confirmed like results. A stale state may lack a cursor."""
    try:
        return read(txn)
    except CursorExpired as error:
        raise Gone(Problem(f"{error}. Start again without a cursor to get the remaining ones.", "after")) from error
    except CursorUnknown as error:
        raise InvalidRequest(Problem(str(error), "after")) from error


def _is_wanted(caller: Caller, query: EventQuery, repository: str) -> bool:
    """The glob is matched only with visible names, so that the time taken reveals nothing about the others."""
    if not _is_visible(caller, repository):
        return False
    return not query.repositories or (bool(repository) and globs.matches((query.repositories,), repository))


def _visible_projects(caller: Caller) -> set[str] | None:
    """Return the projects outside which the caller sees no event, or None if its grants are not confined to some."""
    if caller.allows(Action.INSPECT):
        return None

    granted = {glob for action in (Action.PULL, Action.AUDIT, Action.GRANT) for glob in caller.granted_globs(action)}
    projects = set(map(globs.first_segment, granted))
    is_confined = globs.ANY_SEGMENT not in projects and all("/" in glob for glob in granted)
    return projects if is_confined else None


def _is_visible(caller: Caller, repository: str) -> bool:
    if not repository:
        return caller.allows(Action.INSPECT)
    return caller.allows(Action.PULL, repository) or caller.allows(Action.AUDIT, repository)


async def _follow(services: Services, query: EventQuery, page: EventPage) -> AsyncIterator[bytes]:
    changes = services.state_watch.subscribe(EVENTS)
    changes.wake()  # The first page was read before the subscription began.
    with suppress(RegistryError, AccessDenied, RateLimited):  # The client gets the reason when it reconnects.
        while not services.stopping.is_set():
            yield _encode_messages(page)
            await asyncio.sleep(0)
            if not page.next and not services.stopping.is_set():
                await changes.wait(HEARTBEAT_SECONDS)

            query = msgspec.structs.replace(query, after=page.cursor)
            async with _turn_to_read(services):
                caller = await services.reauthenticate()
                page = await _read_page(replace(services, caller=caller), query)


@asynccontextmanager
async def _turn_to_read(services: Services) -> AsyncIterator[None]:
    """Let the streams of a share read one at a time, with pauses that grow with the number that are waiting.

    Every event wakes every stream, so a share could otherwise multiply the cost of all changes by its streams.
    """
    share = current_actor.get().share
    if not is_limited(share):
        yield
        return

    async with _stream_turns.turn(share):
        await asyncio.sleep(0)  # The other streams that the same event has woken start to wait.
        started_at = clock.thread_cpu_seconds()
        yield
        cpu_seconds = clock.thread_cpu_seconds() - started_at
        ratio = 0 if services.stopping.is_set() else min(_stream_turns.waiting(share), MAX_PAUSE_RATIO)
        await asyncio.sleep(min(ratio * cpu_seconds, MAX_PAUSE_SECONDS))


def _encode_messages(page: EventPage) -> bytes:
    messages = [b"id: %b\ndata: %b\n\n" % (event.cursor.encode(), msgspec.json.encode(event)) for event in page.items]
    # A message without data serves as a heartbeat, and moves the client's cursor past filtered events.
    messages.append(b"id: %b\n\n" % page.cursor.encode())
    return b"".join(messages)


async def _to_records(services: Services, found: list[events.Event]) -> list[EventRecord]:
    """Return the records of the events, or only of the first ones if their values are large."""
    readable = [
        event.cursor
        async for event in services.in_slices(found)
        if event.type.startswith(_TYPES_WITH_VALUES)
        if may_read_values(services.resources, services.caller, event.resource)
    ]
    changes = await services.read(partial(events.changes_of, cursors=readable)) if readable else {}
    if len(changes) < len(readable):
        first_omitted = readable[len(changes)]
        found = list(takewhile(lambda event: event.cursor != first_omitted, found))

    keys = await _keys_of(services, found)
    return [
        _to_record(services.caller, event, keys, changes.get(event.cursor, ()))
        async for event in services.in_slices(found)
    ]


async def _keys_of(services: Services, found: Sequence[events.Event]) -> dict[int, str]:
    """Read the keys of events that have been read already, which needs no quorum."""
    cursors = [event.cursor for event in found]
    return await services.read_local(partial(events.keys_of, cursors=cursors)) if cursors else {}


def _to_record(
    caller: Caller, event: events.Event, keys: Mapping[int, str], changes: tuple[FieldChange, ...] = ()
) -> EventRecord:
    event = events.redact(event, partial(_is_visible, caller))
    may_audit = caller.allows(Action.AUDIT, event.repository or ALL_REPOSITORIES)
    return EventRecord(
        cursor=str(event.cursor),
        index=event.entry,
        time=timestamp(event.time_ms),
        type=event.type,
        actor=event.actor,
        address=event.address if may_audit else "",
        region=event.region,
        repository=event.repository,
        tag=event.tag,
        digest=event.digest,
        previous=event.previous,
        resource=event.resource,
        detail=event.detail,
        other_repository=event.other_repository,
        hash=event.hash.hex() if may_audit else "",
        changes=changes,
        key=keys.get(event.cursor, "") if may_audit else "",
    )
