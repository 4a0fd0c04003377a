"""The operations that show the state of webhooks, test them, and replay events."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Literal
from urllib.parse import urlsplit

from msgspec import Meta

from consensus.model.globs import END
from consensus.model.projects import qualified_name, split_name
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceName
from consensus.state.commands.events import DeliveryAttempt, MoveWebhookCursor, RecordDeliveries
from consensus.state.read import events
from consensus.state.read.resources import Section, get_resource, list_section
from consensus.state.read.view import ReadTxn
from consensus.state.read.webhooks import WebhookProgress, delivery_log, progress_of_webhook
from consensus.system import clock, entropy
from node.access import Action
from node.errors import Gone, InvalidRequest, NotFound, Problem
from node.features.content.history.events import LATEST
from node.features.lifecycle.webhooks import queries
from node.features.lifecycle.webhooks.endpoint import WebhookEndpoint, public_spec
from node.features.lifecycle.webhooks.kinds import WEBHOOK, Webhook
from node.features.lifecycle.webhooks.payload import build_notification
from node.management.operation import operation
from node.management.projects import allows_in_project, authorize_in_project
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.registry.purposes import Purpose
from node.schemas.api import MAX_PAGE_SIZE, NameCursor, Page, Time, page_of
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest
from node.telemetry.logs import timestamp

TEST_EVENT = "webhook.test"
MAX_COUNTED_EVENTS = 2000
MAX_COUNTED_IN_PROJECT = 200


class WebhooksQuery(ProjectRequest, frozen=True):
    """A request for the state of webhooks."""

    after: NameCursor = ""
    limit: Annotated[int, Meta(ge=0, le=MAX_PAGE_SIZE, description="The size of the page, or 0 for all.")] = 0


class WebhookRequest(ProjectRequest, frozen=True):
    """A request about one webhook."""

    name: ResourceName

    @property
    def qualified_name(self) -> str:
        """The name under which the webhook is stored."""
        return qualified_name(self.project, self.name)


class ReplayRequest(WebhookRequest, frozen=True):
    """A request to make a webhook continue after another cursor."""

    after: Annotated[
        str,
        Meta(pattern=f"^([0-9]{{1,18}}|{LATEST}){END}", examples=["4711", LATEST]),
        Meta(description='The cursor of the last event that is not sent, or "latest" to skip all pending events.'),
    ]


class WebhookStatus(Schema, frozen=True):
    """The state of a webhook. It can be a second behind the deliveries.

    Attributes:
        host: The host and port in the URL.
        cursor: All events up to this one have been delivered or filtered out.
        pending: The number of matching events among the next 2,000, or among the next 200 of its project.
        more_pending: Whether there are further events that were not examined.
        failing_since: The time of the first failed attempt to send the next event, or null.
        error: The reason why the last attempt to send the next event, or a test since then, failed.
    """

    name: str
    host: str
    state: Literal["ok", "failing", "paused"]
    cursor: str
    pending: int
    more_pending: bool
    failing_since: Time | None
    error: str
    project: str = ""


class WebhookDelivery(Schema, frozen=True):
    """One attempt to send an event.

    Attributes:
        cursor: The cursor of the event, which is 0 for a test.
        subject: What the event is about. It is empty for a repository that the caller may neither pull nor audit.
        status: The HTTP status, or 0 if there was no response.
        error: The reason why the attempt failed. It is empty after a success.
        member: The member that sent the request.
    """

    time: Time
    cursor: str
    type: str
    subject: str
    status: int
    error: str
    duration_ms: int
    member: str


@operation("GET", "/webhooks", Action.INSPECT, delegated=Action.GRANT)
async def list_webhooks(services: Services, request: WebhooksQuery) -> Page[WebhookStatus]:
    """List the state of all webhooks, or of those of one project. A maintainer sees those of their projects."""
    caller = services.caller
    if request.project:
        authorize_in_project(caller, Action.INSPECT, request.project)

    def read(txn: ReadTxn) -> Page[WebhookStatus]:
        visible = []
        for stored in list_section(txn, Section(WEBHOOK.name, request.project or None)):
            project, _ = split_name(stored.name)
            if allows_in_project(caller, Action.INSPECT, project) and stored.name > request.after:
                visible.append(stored)

        page = page_of(visible, request.limit or len(visible), lambda stored: stored.name)
        statuses = tuple(_status(txn, stored, progress_of_webhook(txn, stored.name)) for stored in page.items)
        return Page(items=statuses, next=page.next)

    return await read_in_background(services, read)


@operation("GET", "/webhooks/{name}/deliveries", Action.INSPECT, NotFound, delegated=Action.GRANT)
async def list_webhook_deliveries(services: Services, request: WebhookRequest) -> Page[WebhookDelivery]:
    """List the last 100 attempts of a webhook, newest first."""
    authorize_in_project(services.caller, Action.INSPECT, request.project)

    def read(txn: ReadTxn) -> list[DeliveryAttempt]:
        stored, _ = _find(request.qualified_name, txn)
        return delivery_log(txn, stored.name)

    attempts = await services.read(read)
    return Page(items=tuple(_to_delivery(services, attempt) for attempt in attempts), next=None)


@operation("POST", "/webhooks/{name}/test", Action.MANAGE, NotFound, delegated=Action.GRANT)
async def send_webhook_test(services: Services, request: WebhookRequest) -> WebhookDelivery:
    """Send a `webhook.test` event from this member now, whatever the filters, and even if the webhook is paused.

    The status is 200 even if the attempt fails. The attempt is added to the delivery log, and is not repeated.
    """
    authorize_in_project(services.caller, Action.MANAGE, request.project)
    stored, progress = await services.read(partial(_find, request.qualified_name))
    event = _test_event(services, stored.name)
    endpoint = WebhookEndpoint(services.config, services.keyring, stored)
    try:
        requester = services.requester(Purpose.WEBHOOK)
        notification = await build_notification(
            services.read, services.this_member, requester, event, endpoint.registry
        )
        attempt, _ = await endpoint.send(notification)
    finally:
        await endpoint.close()

    await propose_or_raise(
        services.proposer, RecordDeliveries(stored.name, progress.generation, cursor=0, attempts=(attempt,))
    )
    return _to_delivery(services, attempt)


@operation("POST", "/webhooks/{name}/replay", Action.MANAGE, NotFound, Gone, delegated=Action.GRANT)
async def replay_webhook(services: Services, request: ReplayRequest) -> WebhookStatus:
    """Make a webhook continue after a cursor. An earlier cursor repeats events, and a later one skips events."""
    authorize_in_project(services.caller, Action.MANAGE, request.project)

    def check(txn: ReadTxn) -> int:
        _find(request.qualified_name, txn)
        oldest = events.anchor(txn).cursor
        latest = events.latest_cursor(txn)
        cursor = latest if request.after == LATEST else int(request.after)
        if cursor < oldest:
            raise Gone(Problem(f"the events up to {oldest} have been trimmed. Replay after that cursor.", "after"))
        if cursor > latest:
            raise InvalidRequest(Problem(f"cursor {cursor} does not exist: the newest event is {latest}", "after"))
        return cursor

    cursor = await services.read(check)
    await propose_or_raise(services.proposer, MoveWebhookCursor(request.qualified_name, cursor))
    return await read_in_background(services, lambda txn: _status(txn, *_find(request.qualified_name, txn)))


def _find(name: str, txn: ReadTxn) -> tuple[StoredResource, WebhookProgress]:
    if stored := get_resource(txn, WEBHOOK.name, name):
        return stored, progress_of_webhook(txn, name)
    raise NotFound(f"webhook {name} not found. Check the list of webhooks (`meridian get webhooks`).")


def _test_event(services: Services, webhook: str) -> events.Event:
    return events.Event(
        cursor=0,
        entry=0,
        time_ms=clock.cluster_ms(),
        type=TEST_EVENT,
        actor=services.caller.name,
        address="",
        region=services.config.node.region,
        repository="",
        tag="",
        digest="",
        previous="",
        resource=f"{WEBHOOK.name}/{webhook}",
        detail="",
        other_repository="",
        hash=entropy.token_bytes(32),
    )


def _status(txn: ReadTxn, stored: StoredResource, progress: WebhookProgress) -> WebhookStatus:
    spec = public_spec(stored)
    project, name = split_name(stored.name)
    limit = MAX_COUNTED_IN_PROJECT if project else MAX_COUNTED_EVENTS
    unsent: Sequence[events.Event | queries.FilteredFields]
    if project:
        unsent = events.project_events(txn, project, progress.cursor, limit + 1)
    else:
        unsent = queries.events_after(txn, max(progress.cursor, events.anchor(txn).cursor), limit + 1)

    progress = _with_failed_test(txn, stored, progress)
    return WebhookStatus(
        name=name,
        project=project,
        host=urlsplit(spec.url).netloc,
        state=_state(spec, progress),
        cursor=str(progress.cursor),
        pending=sum(
            spec.selects(event.type, event.repository, event.tag, project, resource=event.resource)
            for event in unsent[:limit]
        ),
        more_pending=len(unsent) > limit,
        failing_since=timestamp(progress.failing_since_ms) if progress.error else None,
        error=progress.error,
    )


def _with_failed_test(txn: ReadTxn, stored: StoredResource, progress: WebhookProgress) -> WebhookProgress:
    """Count a failed test as a failure, until there is another attempt or the webhook is changed."""
    attempts = [] if progress.error else delivery_log(txn, stored.name)
    if not attempts:
        return progress
    latest = attempts[0]
    if latest.type == TEST_EVENT and latest.error and latest.time_ms >= stored.time_ms:
        return progress._replace(failing_since_ms=latest.time_ms, error=latest.error)
    return progress


def _state(spec: Webhook, progress: WebhookProgress) -> Literal["ok", "failing", "paused"]:
    if spec.paused:
        return "paused"
    return "failing" if progress.error else "ok"


def _may_see(services: Services, subject: str) -> bool:
    """Return whether a subject names no image, or one in a repository that the caller may pull or audit."""
    repository, separator, _ = subject.replace("@", ":").partition(":")
    if not separator:
        return True
    return services.caller.allows(Action.PULL, repository) or services.caller.allows(Action.AUDIT, repository)


def _to_delivery(services: Services, attempt: DeliveryAttempt) -> WebhookDelivery:
    return WebhookDelivery(
        time=timestamp(attempt.time_ms),
        cursor=str(attempt.cursor),
        type=attempt.type,
        subject=attempt.subject if _may_see(services, attempt.subject) else "",
        status=attempt.status,
        error=attempt.error,
        duration_ms=attempt.duration_ms,
        member=attempt.member,
    )
