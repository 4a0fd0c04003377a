"""The operations that create, renew, list and remove pins for callers who cannot manage resources."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model import globs
from consensus.model.history import DAY_SECONDS
from consensus.model.names import Digest, RepositoryName, parse_reference
from consensus.model.projects import OptionalProject, project_of
from consensus.model.rules import AUTOMATIC_PIN_PREFIX, PIN_KIND, Pin, automatic_pin_name
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action, Caller
from node.errors import Conflict, NotFound
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.kinds import PIN
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest, Page, Repository, Time
from node.schemas.base import Schema
from node.schemas.impact import Impact
from node.telemetry.logs import timestamp

MAX_PINS_PER_PRINCIPAL = 2000  # For callers without the permission manage, so that one cannot use up all pins.
GUARANTEED_PER_PROJECT = 200  # A project can have this many pins, however many the others have.
MAX_DELETIONS = 1000


class PinnedImage(ApiRequest, frozen=True):
    """An image, given by a tag or a digest."""

    repository: Repository
    reference: Annotated[str, Meta(max_length=255)]


class PinRequest(ApiRequest, frozen=True):
    """A request to pin images for `seconds` from now. A tag stands for the image that it points to now."""

    images: Annotated[tuple[PinnedImage, ...], Meta(min_length=1, max_length=200)]
    seconds: Annotated[int, Meta(ge=1, le=366 * DAY_SECONDS)] = 30 * DAY_SECONDS
    reason: Annotated[str, Meta(max_length=200)] = ""


class PinQuery(ApiRequest, frozen=True):
    """A request for the pins in the repositories that match a glob, and that are in `project` if it is given."""

    repositories: globs.RepositoryGlob = ALL_REPOSITORIES
    project: OptionalProject = ""


class UnpinRequest(ApiRequest, frozen=True):
    """A request to remove a pin."""

    name: Annotated[str, Meta(max_length=63)]
    dry_run: Annotated[bool, Meta(description="Whether to only report the change.")] = False


class PinRecord(Schema, frozen=True):
    """A pin. `name` is the name of its resource, and `actor` is the principal that last changed it."""

    name: str
    repository: str
    digest: str
    expires: Time
    reason: str
    actor: str


class RemovedPin(PinRecord, frozen=True):
    """A pin that was removed. In a dry run it stays, and `impact` has the images that retention would then remove."""

    impact: Impact | None = None


class PinResult(Schema, frozen=True):
    """The pins that were created or renewed, and the reason for each image that could not be pinned."""

    items: tuple[PinRecord, ...]
    problems: tuple[str, ...]


@operation("POST", "/pins", Action.PUSH, NotFound, Conflict, delegated=Action.PUSH)
async def pin_images(services: Services, request: PinRequest) -> PinResult:
    """Protect images from retention policies until a time. The caller needs the permissions pull and push on them.

    Each principal has its own pin on an image, and pinning it again sets the new expiry. An image that is missing or
    forbidden does not keep the others from being pinned. The request fails only if that is true of all images.
    """
    caller = services.caller
    now_seconds = (clock.cluster_ms() + 999) // 1000  # Rounded up.
    expires = datetime.fromtimestamp(now_seconds + request.seconds, UTC)
    resolved = await read_in_background(services, partial(_resolve, caller, request.images))

    pins: dict[str, Pin] = {}
    for image, digest in zip(request.images, resolved, strict=True):
        if isinstance(digest, Digest):
            name = automatic_pin_name(caller.name, image.repository, str(digest))
            pins[name] = Pin(repository=image.repository, digest=str(digest), expires=expires, reason=request.reason)
    if not pins and isinstance(resolved[0], Exception):
        raise resolved[0]

    await _check_limits(services, pins)
    writes = tuple(ResourceWrite(PIN_KIND, name, msgspec.json.encode(pin)) for name, pin in pins.items())
    await services.proposer.propose(WriteResources(writes))

    # A run may have removed an image just before its pin took effect.
    pinned = [PinnedImage(pin.repository, pin.digest) for pin in pins.values()]
    resolved += await read_in_background(services, partial(_resolve, caller, pinned))
    return PinResult(
        items=tuple(_record(name, pin, caller.name) for name, pin in pins.items()),
        problems=tuple(str(outcome) for outcome in resolved if isinstance(outcome, Exception)),
    )


@operation("GET", "/pins", Action.PULL, delegated=Action.PULL)
async def list_pins(services: Services, query: PinQuery) -> Page[PinRecord]:
    """List the pins in the repositories that the caller may pull, in one page. Some of them may have expired."""

    def read(txn: ReadTxn) -> list[PinRecord]:
        prefix = globs.literal_prefix(query.repositories)
        if not services.caller.allows(Action.PULL, f"{prefix}**"):
            prefix = ""  # Otherwise the time taken would reveal whether hidden pins have the prefix.

        records = []
        for stored, pin in queries.pins(txn, prefix):
            is_visible = services.caller.allows(Action.PULL, pin.repository)
            is_in_project = query.project in ("", project_of(pin.repository))
            if is_visible and is_in_project and globs.matches((query.repositories,), pin.repository):
                records.append(_record(stored.name, pin, stored.actor))
        return sorted(records, key=lambda record: (record.repository, record.digest, record.name))

    return Page(items=tuple(await read_in_background(services, read)), next=None)


@operation("DELETE", "/pins/{name}", Action.PUSH, NotFound, delegated=Action.PUSH)
async def remove_pin(services: Services, request: UnpinRequest) -> RemovedPin:
    """Remove a pin. Removing that of another principal needs the permission delete on its repository."""
    caller = services.caller
    stored = await services.read(lambda txn: get_resource(txn, PIN_KIND, request.name))
    pin = msgspec.json.decode(stored.spec, type=Pin) if stored else None
    if stored is None or pin is None or not caller.allows(Action.PULL, pin.repository):
        raise NotFound(f"pin {request.name} not found")

    caller.authorize(Action.PUSH if stored.actor == caller.name else Action.DELETE, pin.repository)
    if not stored.name.startswith(AUTOMATIC_PIN_PREFIX):  # An administrator has applied it as a resource.
        caller.authorize(Action.MANAGE)

    writes = (ResourceWrite(PIN_KIND, stored.name, None),)
    record = msgspec.structs.asdict(_record(stored.name, pin, stored.actor))
    if request.dry_run:
        return RemovedPin(**record, impact=await services.resources.impact.estimate(writes, caller, [pin.repository]))

    await services.proposer.propose(WriteResources(writes))
    return RemovedPin(**record)


def expired_pins(now_ms: int, txn: ReadTxn) -> WriteResources | None:
    """Return a command that deletes expired pins unless they are renewed first, or None if there are none."""
    deletions = tuple(
        ResourceWrite(PIN_KIND, stored.name, spec=None, expected=stored.version)
        for stored, pin in queries.pins(txn)
        if stored.name.startswith(AUTOMATIC_PIN_PREFIX) and pin.expires_ms < now_ms
    )
    return WriteResources(deletions[:MAX_DELETIONS]) if deletions else None


async def _check_limits(services: Services, new_pins: dict[str, Pin]) -> None:
    """Raise Conflict if a project or the caller would have too many pins. Renewing a pin is always allowed.

    Beyond its guaranteed pins, a project can have as many as remain free in the cluster.
    """
    caller = services.caller
    holders = await read_in_background(services, queries.pin_holders)
    added = {
        name: queries.PinHolder(caller.name, project_of(pin.repository))
        for name, pin in new_pins.items()
        if name not in holders
    }
    if not added:
        return

    holders |= added
    counts = Counter(holder.project for holder in holders.values())
    free = PIN.max_count - len(holders)
    for project in sorted({holder.project for holder in added.values()}):
        has_room = free >= 0 if caller.allows(Action.MANAGE) else counts[project] <= free
        if counts[project] > GUARANTEED_PER_PROJECT and not has_room:
            raise Conflict(
                f"the project {project} has used its share of the cluster's {PIN.max_count} pins; "
                "remove some (`meridian image pin delete`)"
            )

    own_count = sum(holder.actor == caller.name for holder in holders.values())
    if own_count > MAX_PINS_PER_PRINCIPAL and not caller.allows(Action.MANAGE):
        raise Conflict(f"{caller.name} can have at most {MAX_PINS_PER_PRINCIPAL} pins; remove some or let them expire")


def _resolve(caller: Caller, images: Sequence[PinnedImage], txn: ReadTxn) -> list[Digest | Exception]:
    """Return the digest of each image, or the error that keeps the caller from pinning it."""
    results: list[Digest | Exception] = []
    for image in images:
        repository = RepositoryName.parse(image.repository)
        reference = parse_reference(image.reference)
        lacking = [action for action in (Action.PULL, Action.PUSH) if not caller.allows(action, repository.value)]
        if lacking:
            results.append(caller.denial(lacking[0], repository.value))
        elif view := txn.resolve(repository, reference):
            results.append(view.digest)
        else:
            results.append(NotFound(f"image {reference} not found in repository {repository}"))
    return results


def _record(name: str, pin: Pin, actor: str) -> PinRecord:
    expires = timestamp(min(max(pin.expires_ms, 0), MAX_TIME_MS))
    return PinRecord(name, pin.repository, pin.digest, expires, pin.reason, actor)
