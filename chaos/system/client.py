"""The client of all accounts. It records each call, and verifies the digest of everything that it downloads."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from random import Random
from typing import Any

import aiohttp
import msgspec

from chaos.checkers.finding import Finding
from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.system import scenario
from chaos.system.content import blobs_of
from chaos.system.history import Call, Event
from chaos.system.recorder import Recorder, Stalled, eventually
from chaos.system.scenario import ADMIN, MEMBERS, Json

_TIMEOUT = aiohttp.ClientTimeout(total=10)
_AVOID_SECONDS = 3.0
_MAX_ERROR_CHARACTERS = 600
_MAX_TIME_ERROR_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Reply:
    """A response. Without one, the status is 0 and the body has the reason."""

    status: int
    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict)


def api_request(path: str, body: Json | None = None) -> oci.Request:
    """Return a request to the management API: a POST if it has a body, and otherwise a linearizable GET."""
    if body is None:
        return oci.Request("GET", f"/api/v1{path}", 200, {"meridian-consistency": "linearizable"})
    return oci.Request("POST", f"/api/v1{path}", 200, {"content-type": "application/json"}, json.dumps(body).encode())


class SystemClient:
    """Sends each request once, to any member.

    Attributes:
        origins: The URL of each member.
        credentials: The values of the Authorization header of each account. The first has its key.
    """

    def __init__(
        self, session: aiohttp.ClientSession, origins: dict[str, str], recorder: Recorder, rng: Random
    ) -> None:
        self.origins = origins
        self.credentials: dict[str, list[str]] = {}
        self.recorder = recorder
        self._session = session
        self._rng = rng
        self._avoided_until = dict.fromkeys(MEMBERS, 0.0)
        self._reading_events = asyncio.Lock()

    def choose_member(self, repository: str = "", *, excluded: str = "") -> str:
        """Choose a member that may serve a repository. Avoid those that have just failed, as a load balancer does."""
        denied_region = scenario.DENIED_REGION if repository == scenario.VAULT else ""
        members = [name for name in MEMBERS if name != excluded and scenario.region_of(name) != denied_region]
        working = [name for name in members if self._avoided_until[name] <= self.recorder.now]
        return self._rng.choice(working or members)

    async def send(self, origin: str, request: oci.Request) -> Reply:
        """Send a request without recording it."""
        url = origin + request.target
        try:
            async with self._session.request(
                request.method, url, headers=request.headers, data=request.body, timeout=_TIMEOUT, middlewares=[_once]
            ) as response:
                reply = Reply(response.status, await response.read(), response.headers)
        except (aiohttp.ClientError, OSError) as error:
            return Reply(0, repr(error).encode())

        if reply.status >= 500 and reply.status not in (503, 507):
            self.recorder.report(Finding("server-error", f"{request.method} {url}", repr(reply.body)))
        return reply

    async def call(self, call: Call, request: oci.Request) -> Reply:
        """Send a request, and record it in `call`. By default, the repository's own project sends it to any member."""
        project = scenario.project_of(call.repository)
        call.account = call.account or (project if project in scenario.PROJECTS else ADMIN)
        call.member = call.member or self.choose_member(call.repository)
        self.recorder.history.calls.append(call)
        call.number = len(self.recorder.history.calls)
        headers = {
            "authorization": self._rng.choice(self.credentials[call.account]),
            "x-forwarded-for": call.address,
            "x-request-id": f"call-{call.number}",
        }

        call.start = self.recorder.now
        reply = await self.send(self.origins[call.member], request.with_headers(headers))
        call.end = self.recorder.now
        call.status = reply.status
        if "meridian-stale" in reply.headers:
            call.stale = float(reply.headers["meridian-stale"])
        if not call.is_ok:
            call.error = reply.body.decode(errors="replace")[:_MAX_ERROR_CHARACTERS]
        if call.is_unknown:
            self._avoided_until[call.member] = call.end + max(_AVOID_SECONDS, call.end - call.start)
        return reply

    async def pull(self, repository: str, tag: str, *, member: str = "", account: str = "") -> list[Call]:
        """Pull a manifest and then its blobs, and return the calls."""
        call = Call("pull", repository, tag, member=member, account=account)
        reply = await self.call(call, oci.get_manifest(repository, tag))
        if not call.is_ok:
            return [call]

        call.result = digest_of(reply.body)
        calls = [call]
        for digest in blobs_of(reply.body):
            blob_call = Call("pull-blob", repository, digest=call.result, member=member, account=account)
            calls.append(await self.pull_blob(blob_call, digest))
        return calls

    async def pull_blob(self, call: Call, digest: str) -> Call:
        """Pull a blob, and return the completed call."""
        reply = await self.call(call, oci.get_blob(call.repository, digest))
        if call.is_ok and digest_of(reply.body) != digest:
            self.recorder.report(Finding("digest", digest, f"other bytes were returned to {call}"))
        return call

    async def list_tags(self, repository: str, *, member: str = "", account: str = "") -> Call:
        """List the tags of a repository, and return the call."""
        call = Call("list", repository, member=member, account=account)
        reply = await self.call(call, oci.list_tags(repository))
        if call.is_ok:
            call.result = " ".join(json.loads(reply.body)["tags"])
        return call

    async def try_manage(self, path: str, body: Json | None = None) -> Any:
        """Send an administrator's request without recording it. Return its JSON, or None after a temporary failure.

        Raises:
            Stalled: the request was refused for good.
        """
        request = api_request(path, body).with_headers({"authorization": self.credentials[ADMIN][0]})
        member = self.choose_member()
        reply = await self.send(self.origins[member], request)
        if reply.status in (400, 401, 403, 410):
            raise Stalled(f"{member} refused {request}: {reply.body!r}")
        return json.loads(reply.body) if reply.status in (200, 202) else None

    async def manage(self, path: str, body: Json | None = None) -> Any:
        """Repeat `try_manage` until it succeeds. Raises Stalled."""
        return await eventually(f"a response to {path}", partial(self.try_manage, path, body))

    async def read_events(self) -> bool:
        """Add the new events to the history, and return whether it now has all of them."""
        history = self.recorder.history
        async with self._reading_events:
            started = self.recorder.now
            events: list[Event] = []
            while page := await self.try_manage(f"/events?limit=1000&after={len(history.events) + len(events)}"):
                events += msgspec.convert(page["items"], list[Event])
                if page["next"] is None:
                    self._append_events(events)
                    history.complete_until = started
                    return True
        return False

    def _append_events(self, events: list[Event]) -> None:
        history = self.recorder.history
        max_age_seconds = self.recorder.now - history.complete_until + _MAX_TIME_ERROR_SECONDS
        for event in events:
            history.events.append(event)
            if int(event.cursor) != len(history.events):
                raise Stalled(f"event {len(history.events)} is missing before {event}")
            age_seconds = time.time() - datetime.fromisoformat(event.time).timestamp()
            if not -_MAX_TIME_ERROR_SECONDS < age_seconds < max_age_seconds:
                self.recorder.report(Finding("clock", f"events of {event.actor}", f"the time is wrong in {event}"))


async def _once(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a PUT or a DELETE after a broken connection, when it may have taken effect."""
    try:
        return await handler(request)
    except (aiohttp.ClientError, OSError) as error:
        raise aiohttp.ClientError(repr(error)) from error
