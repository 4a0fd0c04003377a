"""The operation with which an import records where a project's images come from, before its `Project` exists."""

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


class ReservationRequest(ApiRequest, frozen=True):
    """A request to reserve a project's name for the images of one origin. Without an origin, it changes nothing."""

    project: ProjectName
    origin: Annotated[str, Meta(max_length=100)] = ""


@operation("POST", "/import-reservations", Action.INSPECT, Conflict)
async def reserve_project(services: Services, request: ReservationRequest) -> Reservation:
    """Reserve a project's name for an import, unless another has it. Return the reservation that then holds.

    Reserving needs the permission push in the project. A reservation ends after a day if the project has no images.
    """
    holder, version = await services.read(partial(reserved_origin, request.project))
    if not request.origin or (holder and request.origin not in (holder, MERGED)):
        return Reservation(holder)

    services.caller.authorize(Action.PUSH, repositories_of(request.project))
    reservation = Reservation(request.origin)
    write = ResourceWrite(RESERVATION_KIND, request.project, msgspec.json.encode(reservation), version)
    result = await services.proposer.propose(WriteResources((write,)))
    if result.status is not ResultStatus.DONE:
        raise Conflict(f"another import is reserving the project {request.project}; run the command again")
    return reservation
