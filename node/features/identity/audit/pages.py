"""The console page of the audit records."""

from __future__ import annotations

from collections import deque

from msgspec.structs import replace
from starlette.responses import Response

from consensus.system import clock
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.history.filters import activity_filters
from node.features.identity.audit.query import AuditPage, AuditQuery, list_audit_records
from node.schemas.api import MAX_PAGE_SIZE
from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp

AUDIT_RECORDS_SHOWN = 100
MAX_AUDIT_REQUESTS = 4
AUDIT_SECONDS = 3.0  # No request starts after this time, because each one waits for a member that does not respond.
PERIODS = {"5 minutes": 300, "hour": 3600, "day": 86_400, "week": 7 * 86_400, "90 days": 90 * 86_400}

PAGES = PageGroup(__file__, Tab("Audit", "/activity/audit", position=20, actions=("audit",)))


@PAGES.get("/activity/audit")
async def show_audit(view: View) -> Response:
    """List the newest audit records of a period, from all members. With `resource`, list that resource's history."""
    default_period = "90 days" if view["resource"] else "hour"
    period = view["period"] if view["period"] in PERIODS else default_period
    since_ms = clock.cluster_ms() - 1000 * PERIODS[period]
    filters = activity_filters(view)
    query = AuditQuery(
        principal=filters.actor,
        repositories=filters.repositories,
        types=filters.types,
        since=timestamp(since_ms),
        until=view["until"],
        after=view["after"],
        limit=MAX_PAGE_SIZE,
        digest=filters.digest,
        tag=filters.tag,
        resource=view["resource"],
    )
    records, is_cut = await view.soon(_read_newest(view, query, since_ms)) or (None, False)
    return view.render("audit", records=records, is_cut=is_cut, period=period, periods=PERIODS)


async def _read_newest(view: View, query: AuditQuery, since_ms: int) -> tuple[AuditPage, bool]:
    """Return the newest records, and whether older ones may exist.

    The API lists the oldest records first. For a period with too many, this bisects the time at which it starts.
    """
    deadline = clock.monotonic() + AUDIT_SECONDS
    best = await _read_audit(view, query, deadline)
    if best.next is None:
        return best, len(best.items) == AUDIT_RECORDS_SHOWN

    too_early_ms = since_ms
    too_late_ms = clock.cluster_ms()
    while too_late_ms - too_early_ms > 1 and clock.monotonic() < deadline:
        middle_ms = (too_early_ms + too_late_ms) // 2
        found = await _read_audit(view, replace(query, since=timestamp(middle_ms), after=""), deadline)
        if found.next is not None:
            too_early_ms = middle_ms
            continue

        too_late_ms = middle_ms
        if found.items:
            best = found
        if len(found.items) == AUDIT_RECORDS_SHOWN:
            break
    return best, bool(best.items)


async def _read_audit(view: View, query: AuditQuery, deadline: float) -> AuditPage:
    """Read a few pages, which start with the oldest record, and return the newest of their records in reverse."""
    newest = deque[AuditRecord](maxlen=AUDIT_RECORDS_SHOWN)
    for _ in range(MAX_AUDIT_REQUESTS):
        found = await view.api.call(list_audit_records, query)
        newest += found.items
        if found.next is None or clock.monotonic() > deadline:
            break
        query = replace(query, after=found.next)
    return replace(found, items=tuple(reversed(newest)))
