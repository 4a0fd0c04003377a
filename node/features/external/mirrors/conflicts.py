"""The tags that a mirror would move or delete in its target. A restored cluster shows them before it resumes."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import batched, chain
from typing import Annotated

from msgspec import Meta

from consensus.model.names import RepositoryName, Tag
from consensus.model.spec import ResourceName
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system.tasks import run_all
from node.access import Action
from node.errors import NotFound, SecretUnavailable, TooLarge
from node.features.external.client.client import RegistryClient
from node.features.external.client.session import RegistrySession, RemoteError, guarded_client
from node.features.external.mirrors import queries
from node.features.external.mirrors.kinds import MIRROR, Mirror
from node.features.external.mirrors.names import name_problem
from node.features.external.mirrors.plan import ImageSkipped, MirroredTag, MirrorPlan, plan_tag, tag_page
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

COMPARED_TAGS = 64  # For each request.
CONCURRENT_TAGS = 8


class ConflictQuery(ApiRequest, frozen=True):
    """A request to compare the next tags of a mirror."""

    name: ResourceName
    after: Annotated[str, Meta(max_length=512, description="The `next` of the previous page.")] = ""


class MirrorConflict(Schema, frozen=True):
    """A tag, as `repository:tag`. The target has the digest `found`. `wanted` is "" if the tag would be deleted."""

    image: str
    found: str
    wanted: str


class MirrorConflicts(Schema, frozen=True):
    """A page, which can be empty although more follow. `error` is the reason why the comparison has ended early."""

    items: tuple[MirrorConflict, ...]
    next: str | None
    error: str = ""


@operation("GET", "/mirrors/{name}/conflicts", Action.MANAGE, NotFound)
async def list_mirror_conflicts(services: Services, query: ConflictQuery) -> MirrorConflicts:
    """List the tags that a mirror would move or delete in its target. This changes nothing there."""
    stored = await services.read(lambda txn: get_resource(txn, MIRROR.name, query.name))
    if stored is None:
        raise NotFound(f"Mirror {query.name} not found")

    conflicts = list[MirrorConflict]()
    try:
        spec = await services.keyring.decrypt_spec(MIRROR, stored.name, stored.spec)
        tags = [] if spec.paused else await services.read_local(partial(_next_tags, spec, query.after))
        async with guarded_client(services.config, spec) as http:
            compare = partial(_compare, services, spec, RegistryClient(RegistrySession(http, spec)))
            for batch in batched(tags, CONCURRENT_TAGS, strict=False):
                conflicts += chain.from_iterable(await run_all(map(compare, batch)))
    except (RemoteError, SecretUnavailable) as error:
        return MirrorConflicts(tuple(conflicts), None, str(error))
    return MirrorConflicts(tuple(conflicts), str(tags[-1]) if len(tags) == COMPARED_TAGS else None)


def _next_tags(spec: Mirror, after: str, txn: ReadTxn) -> list[MirroredTag]:
    last_repository, _, last_tag = after.partition(":")
    tags = list[MirroredTag]()
    for name in queries.repositories_from(txn, last_repository):
        if len(tags) == COMPARED_TAGS:
            break
        if spec.selects_repository(name):
            repository = RepositoryName(name)
            page = tag_page(
                spec, repository, last_tag if name == last_repository else "", COMPARED_TAGS - len(tags), txn
            )
            tags += (MirroredTag(repository, Tag(tag)) for tag in page)
    return tags


async def _compare(
    services: Services, spec: Mirror, target: RegistryClient, mirrored: MirroredTag
) -> list[MirrorConflict]:
    plan = MirrorPlan()
    with suppress(ImageSkipped, TooLarge):
        plan = await services.read_local(partial(plan_tag, spec, mirrored))
    target_name = spec.target_name(mirrored.repository.value)
    if name_problem(spec.host_names[0], target_name):
        return []

    conflicts = []
    for tag in [mirrored.tag] if plan.deletable else plan.tags:
        found = await target.resolve(RepositoryName(target_name), tag)
        wanted = plan.tags.get(tag)
        would_change = str(found) in plan.deletable if plan.deletable else found not in (None, wanted)
        if would_change:
            conflicts.append(MirrorConflict(f"{mirrored.repository}:{tag}", str(found), str(wanted or "")))
    return conflicts
