"""The operations with which an import records where a project's images come from, before its `Project` exists."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model.projects import ProjectName, repositories_of
from consensus.state.commands import ResourceWrite, ResultStatus, WriteResources
from node.access import Action
from node.errors import Conflict
from node.management.operation import operation
from node.management.services import Services
from node.resources.origins import RESERVATION_KIND, Reservation, reserved_origin
from node.schemas.api import ApiRequest

MERGED = "several sources"  # The origin of a merged project. It replaces any other.


class ReservationQuery(ApiRequest, frozen=True):
    """The name of a project, which need not exist."""

    project: ProjectName


class ReservationRequest(ReservationQuery, frozen=True):
    """A request to reserve a project's name for the images of one origin."""

    origin: Annotated[str, Meta(min_length=1, max_length=100)] = MERGED


@operation("GET", "/import-reservations/{project}", Action.INSPECT)
async def get_reservation(services: Services, query: ReservationQuery) -> Reservation:
    """Get the origin for which an import has reserved a project's name."""
    origin, _ = await services.read(partial(reserved_origin, query.project))
    return Reservation(origin)


@operation("PUT", "/import-reservations/{project}", Action.PUSH, Conflict, delegated=Action.PUSH)
async def reserve_project(services: Services, request: ReservationRequest) -> Reservation:
    """Reserve a project's name for an import. This needs the permission inspect, and push in the project.

    A reservation ends after a day if the project has no images.
    """
    services.caller.authorize(Action.INSPECT)
    services.caller.authorize(Action.PUSH, repositories_of(request.project))
    holder, version = await services.read(partial(reserved_origin, request.project))
    if holder and request.origin not in (holder, MERGED):
        raise Conflict(f"the project {request.project} is reserved for images from {holder}; use --map-project")

    reservation = Reservation(request.origin)
    write = ResourceWrite(RESERVATION_KIND, request.project, msgspec.json.encode(reservation), version)
    result = await services.proposer.propose(WriteResources((write,)))
    if result.status is not ResultStatus.DONE:
        raise Conflict(f"another import is reserving the project {request.project}; run the command again")
    return reservation
