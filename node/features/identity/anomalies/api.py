"""The settings for the detection of unusual activity, and the operation that lists what was detected."""

from typing import Annotated

from msgspec import Meta

from consensus.model.spec import ResourceSpec, choices_from
from node.access import Action
from node.errors import Conflict
from node.features.content.history.events import EventRecord, RecentEventQuery, list_recent_events
from node.management.operation import operation
from node.management.services import Services
from node.resources.kinds import KindGroup, ResourceKind
from node.schemas.api import ApiRequest, Limit, NumberCursor, Page


class AnomalyPolicy(ResourceSpec, frozen=True):
    """The settings for the detection of unusual activity. Without this resource, the defaults apply."""

    enabled: Annotated[bool, Meta(description="Whether to learn from activity and report what is unusual.")] = True
    learning_seconds: Annotated[
        int,
        Meta(ge=0, le=90 * 86_400, description="How long activity is observed before it counts as normal."),
        Meta(title="Learning period"),
    ] = 7 * 86_400
    ignored_principals: Annotated[
        tuple[str, ...],
        Meta(max_length=256, description="Principals that are never reported, such as `robot:mirror`."),
        choices_from("subjects"),
        Meta(title="Ignored accounts"),
    ] = ()


class AnomalyQuery(ApiRequest, frozen=True):
    """A request for a page of unusual activity."""

    after: NumberCursor = ""
    limit: Limit = 100


POLICY = ResourceKind(
    "AnomalyPolicy", AnomalyPolicy, title="Unusual activity detection", group=KindGroup.SECURITY, singleton=True
)


@operation("GET", "/anomalies", Action.INSPECT, Conflict)
async def list_anomalies(services: Services, query: AnomalyQuery) -> Page[EventRecord]:
    """List the `activity.unusual` events, newest first. A page can be empty although `next` is set."""
    event_query = RecentEventQuery(types="activity.*", after=query.after, limit=query.limit)
    return await list_recent_events.handler(services, event_query)
