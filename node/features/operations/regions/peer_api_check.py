"""The health check `peer_api`, which finds out whether other members can fetch from this one.

The other members renew their long polls every few seconds, and each request passes the check. Only after a silence does
the member ask them to call it back. The check has a fault only if no request arrives, and a member that replied is
well. That member has just been reached, so it passes its own check. The last reachable member therefore never has the
fault.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence

from starlette.types import ASGIApp, Receive, Scope, Send

from consensus.system import clock
from consensus.system.ticks import next_tick
from node.cluster.calls import peer_call
from node.health.checks import PASSED, Check, Outcome
from node.health.effects import NEEDED_FOR_CLIENTS
from node.health.probing import log_change
from node.health.table import HealthTable
from node.http.request import PEER_CONNECTION
from node.management.member_health import HealthRequest, MemberHealth, is_well, member_health
from node.management.services import Services
from node.pki.peer_tls import member_name
from node.schemas.base import Schema
from replication.timing import RESPONSE_SECONDS

SILENCE_SECONDS = 10.0
CHECK_SECONDS = 1.0
CURE = "Allow connections from the other members to its port listen.peer_api, and check its address."


class CallBackRequest(Schema, frozen=True):
    """A request to call the peer API of `member`."""

    member: str


@peer_call("call-back", processing_seconds=lambda _: RESPONSE_SECONDS)
async def call_back(services: Services, request: CallBackRequest) -> MemberHealth:
    """Call the member, which notices whether the call arrives, and then return this member's own health."""
    await services.cluster.call(request.member, member_health, HealthRequest())
    return await member_health.handler(services, HealthRequest())


def judge(*, was_reached: bool, replies: Sequence[MemberHealth]) -> Outcome:
    """Return the outcome of the check after the members that store blobs were asked to call back.

    Without a reply nothing is known, because the other members may be down.
    """
    if was_reached or not replies:
        return PASSED
    names = ", ".join(sorted(reply.member for reply in replies))
    cause = f"{names} cannot reach the peer API of this member, so no other member can fetch its layers"
    has_replacement = any(is_well(reply, NEEDED_FOR_CLIENTS) for reply in replies)
    return Outcome("degraded" if has_replacement else "warning", cause, CURE)


class PeerApiCheck:
    """One gateway's part of the check. The health table shares the time of the last request between the gateways."""

    def __init__(self, services: Services, table: HealthTable) -> None:
        self._services = services
        self._table = table

    def on_request(self, member: str) -> None:
        """Record that a request from this member has arrived."""
        if not self._has_passed_since(clock.monotonic() - CHECK_SECONDS) and member in self._blob_members():
            self._report(PASSED)

    async def watch(self) -> None:
        """Ask for calls whenever no request has arrived for SILENCE_SECONDS, until cancelled."""
        self._report(self._outcome())
        had_replies = False
        while True:
            await next_tick(CHECK_SECONDS)
            silent_since = clock.monotonic() - SILENCE_SECONDS
            if self._has_passed_since(silent_since):
                had_replies = False
                continue

            replies = await self._request_calls()
            if replies or not had_replies:  # One lost reply does not bring the member back.
                self._report(judge(was_reached=self._has_passed_since(silent_since), replies=replies))
            had_replies = bool(replies)

    async def _request_calls(self) -> list[MemberHealth]:
        request = CallBackRequest(self._services.config.node.name)
        calls = [self._services.cluster.call(member, call_back, request) for member in self._blob_members()]
        return [reply for reply in await asyncio.gather(*calls) if isinstance(reply, MemberHealth)]

    def _blob_members(self) -> Sequence[str]:
        """Return the names of the other members that store blobs."""
        membership = self._services.members.membership
        witnesses = {member.name for member in membership.members if not member.stores_blobs} if membership else set()
        return [name for name in self._services.cluster.others if name not in witnesses]

    def _has_passed_since(self, since: float) -> bool:
        record = self._table.record(Check.PEER_API)
        return record is not None and record.outcome == PASSED and record.reported_at > since

    def _outcome(self) -> Outcome:
        record = self._table.record(Check.PEER_API)
        return record.outcome if record else PASSED

    def _report(self, outcome: Outcome) -> None:
        if outcome.state != self._outcome().state:
            log_change(Check.PEER_API, outcome)
        self._table.report(Check.PEER_API, outcome, valid_seconds=math.inf)


def with_request_reports(app: ASGIApp, check: PeerApiCheck) -> ASGIApp:
    """Wrap the application of the peer API, so that the check learns of each request."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        check.on_request(member_name(scope[PEER_CONNECTION].certificate))
        await app(scope, receive, send)

    return serve
