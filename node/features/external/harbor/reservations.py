"""The operations with which an import records where a project's images come from, before its `Project` exists."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model.globs import END
from consensus.model.names import Digest
from consensus.model.projects import ProjectName, repositories_of
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.catalog import manifests_added_since
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import Conflict
from node.management.operation import operation
from node.management.services import Services
from node.resources.origins import RESERVATION_KIND, Reservation, find_reservation
from node.schemas.api import MAX_PAGE_SIZE, ApiRequest, Limit, Page, page_of
from node.schemas.base import Schema

MERGED = "several sources"  # The origin of a merged project. It replaces any other.


class ReservationQuery(ApiRequest, frozen=True):
    """The name of a project, which need not exist. `after` is the `next` value of the previous page."""

    project: ProjectName
    after: Annotated[str, Meta(pattern=f"^([a-z0-9._/-]{{1,255}}:[0-9]{{1,18}})?{END}")] = ""
    limit: Limit = MAX_PAGE_SIZE


class ReservationRequest(ApiRequest, frozen=True):
    """A request to reserve a project's name for the images of one origin.

    `checked_index` is the `index` of the first page of unchecked manifests, once the origin is known to have them all.
    """

    project: ProjectName
    origin: Annotated[str, Meta(min_length=1, max_length=100)] = MERGED
    checked_index: Annotated[int, Meta(ge=0)] = 0


class UncheckedManifest(Schema, frozen=True):
    """A manifest that no import has compared with the origin. It may be deleted, and can then still be restored."""

    repository: str
    digest: str


class ReservationPage(Page[UncheckedManifest], frozen=True):
    """The `origin` for which a name is reserved, or "", and the project's unchecked manifests at the log `index`."""

    origin: str
    index: int


@operation("GET", "/import-reservations/{project}", Action.INSPECT, Conflict)
async def get_reservation(services: Services, query: ReservationQuery) -> ReservationPage:
    """Get the origin for which an import has reserved a project's name, and the manifests that may have another."""
    return await services.read(partial(_read_page, query))


def _read_page(query: ReservationQuery, txn: ReadTxn) -> ReservationPage:
    reservation, _ = find_reservation(query.project, txn)
    repository, _, position = query.after.partition(":")
    after = (repository, int(position or 0))
    added = manifests_added_since(txn, query.project, reservation.checked_index, after, query.limit + 1)

    page = page_of(added, query.limit, lambda row: f"{row.repository}:{row.position}")
    items = tuple(UncheckedManifest(row.repository, str(Digest.from_bytes(row.digest))) for row in page.items)
    return ReservationPage(items=items, next=page.next, origin=reservation.origin, index=txn.applied)


@operation("PUT", "/import-reservations/{project}", Action.PUSH, Conflict, delegated=Action.PUSH)
async def reserve_project(services: Services, request: ReservationRequest) -> Reservation:
    """Reserve a project's name for an import. This needs the permission inspect, and push in the project.

    A reservation ends after a day if the project has no checked images.
    """
    services.caller.authorize(Action.INSPECT)
    services.caller.authorize(Action.PUSH, repositories_of(request.project))
    current, version = await services.read(partial(find_reservation, request.project))
    holder = current.origin
    if holder and request.origin not in (holder, MERGED):
        raise Conflict(f"the project {request.project} is reserved for images from {holder}; use --map-project")

    applied = await services.read(lambda txn: txn.applied)
    checked_index = max(current.checked_index, min(request.checked_index, applied))
    reservation = Reservation(request.origin, checked_index)
    write = ResourceWrite(RESERVATION_KIND, request.project, msgspec.json.encode(reservation), version)
    result = await services.proposer.propose(WriteResources((write,)))
    if result.status is not ResultStatus.DONE:
        raise Conflict(f"another import is reserving the project {request.project}; run the command again")
    return reservation
