"""The operation that shows whether the upstreams can be reached."""

from __future__ import annotations

import asyncio
from typing import Literal

from node.access import Action
from node.errors import UpstreamUnavailable
from node.features.external.upstreams.kinds import UpstreamRoute, routes_without_url, upstream_routes
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Page
from node.schemas.base import Schema


class UpstreamStatus(Schema, frozen=True):
    """An upstream, and the result of a login that was just attempted.

    Attributes:
        member: The member that fetches from the upstream. It is empty after a failure, and without a URL.
        error: The reason why the login failed, or "".
    """

    name: str
    url: str
    prefix: str
    state: Literal["ok", "failing"]
    member: str = ""
    error: str = ""


@operation("GET", "/upstreams", Action.INSPECT)
async def list_upstreams(services: Services, _: ApiRequest) -> Page[UpstreamStatus]:
    """List the upstreams, and check that each one responds and accepts its credentials."""

    async def check(route: UpstreamRoute) -> UpstreamStatus:
        name, spec, _ = route
        if not spec.url:
            return UpstreamStatus(name=name, url="", prefix=spec.prefix, state="ok")
        try:
            member = await services.registry.upstreams.ping(name)
        except UpstreamUnavailable as error:
            return UpstreamStatus(name=name, url=spec.url, prefix=spec.prefix, state="failing", error=str(error))
        return UpstreamStatus(name=name, url=spec.url, prefix=spec.prefix, state="ok", member=member)

    routes = await services.read(lambda txn: [*upstream_routes(txn), *routes_without_url(txn)])
    routes.sort(key=lambda route: route.name)
    statuses = await asyncio.gather(*map(check, routes))
    return Page(items=tuple(statuses), next=None)
