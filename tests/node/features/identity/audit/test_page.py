"""The Audit page opens on the newest records, although the API lists the oldest first."""

from types import SimpleNamespace

import msgspec

from consensus.system import clock
from node.features.identity.audit import pages
from node.features.identity.audit.query import AuditQuery
from node.telemetry.logs import timestamp


class Found(msgspec.Struct):
    items: tuple
    next: str | None


async def test_page_has_the_newest_records_after_a_burst_that_exceeds_what_it_reads(monkeypatch):
    monkeypatch.setattr(pages, "AUDIT_SECONDS", 600.0)
    now_ms = clock.cluster_ms()
    times = [timestamp(now_ms - 3_000_000 + 2 * number) for number in range(20_000)] + [timestamp(now_ms - 1000)]

    async def call(_, query):
        matching = [time for time in times if time >= query.since and time > query.after]
        return Found(tuple(matching[:1000]), matching[999] if len(matching) > 1000 else None)

    since_ms = now_ms - 3_600_000
    view = SimpleNamespace(api=SimpleNamespace(call=call))
    found, has_older = await pages._read_newest(view, AuditQuery(since=timestamp(since_ms)), since_ms)
    assert (found.items, found.next, has_older) == (tuple(reversed(times[-100:])), None, True)
