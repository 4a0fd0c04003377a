"""The operation that lists the unusual activity that was detected."""

from consensus.state.read.events import EventType
from node.access import Action
from node.errors import Conflict
from node.features.content.history.events import EventRecord, RecentEventQuery, list_recent_events
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NumberCursor, Page


class AnomalyQuery(ApiRequest, frozen=True):
    """A request for a page of unusual activity."""

    after: NumberCursor = ""
    limit: Limit = 100


@operation("GET", "/anomalies", Action.INSPECT, Conflict)
async def list_anomalies(services: Services, query: AnomalyQuery) -> Page[EventRecord]:
    """List the `activity.unusual` events, newest first. A page can be empty although `next` is set."""
    event_query = RecentEventQuery(types=EventType.ACTIVITY_UNUSUAL, after=query.after, limit=query.limit)
    return await list_recent_events.handler(services, event_query)
