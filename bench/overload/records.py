"""Checks that a webhook's receiver and the audit trail have a record of every completed push and pull."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web

from bench.overload.monitor import Observations, highest_metrics
from bench.overload.sites import Site
from bench.overload.traffic import Outcome
from bench.overload.verdicts import Verdict
from chaos.harness import access
from chaos.harness.node import NodeProcess
from consensus.system import clock

DELIVERY_SECONDS = 120.0  # The time after the load in which the last events must arrive.
_DROPPED_RECORDS = "meridian_audit_dropped_records_total"


@asynccontextmanager
async def receiving_webhook(node: NodeProcess) -> AsyncIterator[set[str]]:
    """Run the receiver of a new webhook, and yield the growing set of the tags whose events it has received."""
    tags: set[str] = set()

    async def receive(request: web.BaseRequest) -> web.Response:
        event = await request.json()
        tags.add(event["data"]["tag"])
        return web.Response()

    runner = web.ServerRunner(web.Server(receive, access_log=None))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        spec = {"url": f"http://127.0.0.1:{runner.addresses[0][1]}/", "events": ["tag.set"], "secret": "b" * 32}
        await asyncio.to_thread(access.apply, node, {"kind": "Webhook", "name": "bench", "spec": spec})
        yield tags
    finally:
        await runner.cleanup()


async def check_webhook(received: set[str], pushes: Sequence[Outcome], seen: Observations) -> Verdict:
    """Wait for the event of each completed push."""
    expected = {push.image.tag for push in pushes if push.is_completed and push.image}
    started = clock.monotonic()
    while not expected <= received and clock.monotonic() - started < DELIVERY_SECONDS:  # noqa: ASYNC110
        await asyncio.sleep(0.5)

    missing = len(expected - received)
    logged = seen.count_logged("webhook_missed_events", "controller_missed_events")
    figures = f"{missing} of {len(expected)} missing after {clock.monotonic() - started:.0f} s, {logged} losses logged"
    return Verdict("no webhook event is lost", not (missing or logged), figures)


def check_audit(site: Site, pushes: Sequence[Outcome], pulls: Sequence[Outcome]) -> Verdict:
    """Look for the record of each completed pull, and of the tag and every blob of each completed push."""
    node = next(iter(site.nodes.values()))
    images = [push.image for push in pushes if push.is_completed and push.image]
    tags = {image.tag for image in images}
    digests = {blob.digest for image in images for blob in image.blobs}
    sources = {pull.source for pull in pulls if pull.is_completed}

    missing_tags = tags - _recorded(node, "tag.set", "tag")
    missing_blobs = digests - _recorded(node, "blob.pushed", "digest")
    missing_pulls = sources - _recorded(node, "manifest.pulled", "address")
    dropped = highest_metrics(site, _DROPPED_RECORDS)[_DROPPED_RECORDS]
    figures = (
        f"missing: {len(missing_tags)} of {len(tags)} tags, {len(missing_blobs)} of {len(digests)} blobs, "
        f"{len(missing_pulls)} of {len(sources)} pulls; {dropped:.0f} counted as dropped"
    )
    return Verdict("no audit record is lost", not (missing_tags or missing_blobs or missing_pulls or dropped), figures)


def _recorded(node: NodeProcess, record_type: str, field: str) -> set[str]:
    values: set[str] = set()
    query: dict[str, Any] = {"types": record_type, "limit": 1000}
    while True:
        page = access.call(node, "GET", "/audit/records", **query)
        values.update(record.get(field, "") for record in page["items"])
        if not page["next"]:
            return values
        query["after"] = page["next"]
