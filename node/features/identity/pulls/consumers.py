"""The clients that have pulled an image lately. Each member keeps its own, so all members are asked."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice

import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.usage import DAY_MS
from consensus.state.read.repository_names import NameTimes, name_times
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.access import Action, Caller
from node.cluster.calls import MemberContext, peer_call
from node.cluster.former_members import former_members, record_gaps
from node.errors import Conflict, NotFound
from node.features.content.catalog.digests import MAX_REPOSITORIES, DigestSearch, visible_manifests
from node.features.identity.pulls import queries
from node.features.identity.pulls.file import wait_for_gateways, with_file, with_former_file
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.queries import children, parent_indexes
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

MAX_CONSUMERS = 1000
MAX_REPLY_BYTES = 240_000  # The peer client accepts a little more.
MAX_NAMES = 5  # The current and the former names of a repository.
MAX_RELATIVES = 200  # The indexes of a manifest, or the entries of an index.


class Consumer(Schema, frozen=True):
    """A client that has pulled an image from one repository in one region, or has resolved it with a HEAD request.

    Attributes:
        address: The IP address, as in the audit trail.
        client: The start of its User-Agent header, which the client chooses.
        count: Its pulls. The requests for an index and for its platforms count as one.
        is_shared: Whether it has only pulled a platform of the index, through another index that has it too.
    """

    principal: str
    region: str
    address: str
    client: str
    count: int
    last_time: Time
    repository: str
    is_shared: bool = False


class ImageConsumers(Schema, frozen=True):
    """The consumers of an image in the last 30 days.

    Attributes:
        consumers: Up to 1000 consumers, the latest first. It is null if those of all repositories are hidden.
        hidden_repositories: The repositories whose consumers are left out, because the caller may not audit them.
        missing_members: The members whose consumers are left out, because they did not respond.
        is_truncated: Whether further consumers are left out, because there are too many.
        lost_members: The members that were removed lately without their consumers.
    """

    consumers: tuple[Consumer, ...] | None
    hidden_repositories: tuple[str, ...]
    missing_members: tuple[str, ...]
    is_truncated: bool
    lost_members: tuple[str, ...] = ()


class PulledImage(Schema, frozen=True):
    """A manifest in a repository, with the names under which its pulls are wanted."""

    repository: str
    digest: str
    names: list[NameTimes]


class ConsumersQuery(Schema, frozen=True):
    """A request for the consumers that a member has served."""

    images: list[PulledImage]


class MemberConsumers(Schema, frozen=True):
    """A member's reply to `member_consumers`. `consumers` is None if its file cannot be read."""

    member: str
    region: str
    consumers: list[Consumer] | None
    is_truncated: bool = False


@operation("GET", "/consumers", Action.AUDIT, NotFound, Conflict, delegated=Action.PULL)
async def list_consumers(services: Services, query: DigestSearch) -> ImageConsumers:
    """List the clients that have pulled an image, its index or its platforms in the last 30 days, in all regions.

    Only the consumers of the repositories that the caller may audit are included.
    """
    find = partial(visible_manifests, services.caller, query, actions=(Action.PULL, Action.AUDIT))
    manifests = await read_in_background(services, find)
    digests = {digest for digest, _ in manifests}
    if not digests:
        raise NotFound(f"no repository that you may see has the image {query.digest}")
    if len(digests) > 1:
        raise Conflict(f"{query.digest} matches {len(digests)} images; give more of the digest")
    return await collect_consumers(services, [repository.name for _, repository in manifests], digests.pop())


async def collect_consumers(services: Services, repositories: Sequence[str], digest: Digest) -> ImageConsumers:
    """Return the consumers of a manifest in some repositories, as far as the caller may see them."""
    may_audit = services.caller.repository_filter(Action.AUDIT)
    audited = [name async for name in services.in_slices(repositories) if may_audit(name)]
    hidden = tuple(sorted({*repositories} - {*audited})[:MAX_REPOSITORIES])
    if not audited:
        return ImageConsumers(None, hidden, (), is_truncated=False)

    describe = partial(_pulled_images, services.caller, audited[:MAX_REPOSITORIES], digest)
    query = ConsumersQuery(await services.read_local(describe))
    consumers = []
    missing = []
    is_truncated = len(audited) > MAX_REPOSITORIES
    for reply in await services.cluster.call_all(member_consumers, query):
        if isinstance(reply, MemberConsumers) and reply.consumers is not None:
            consumers += reply.consumers
            is_truncated |= reply.is_truncated
        else:
            missing.append(reply.member)

    ranked = _ranked(consumers)
    listed = sorted(ranked[:MAX_CONSUMERS], key=lambda consumer: consumer.last_time, reverse=True)
    is_truncated |= len(ranked) > MAX_CONSUMERS
    gaps = await services.read_local(partial(record_gaps, since_ms=clock.cluster_ms() - queries.CONSUMER_DAYS * DAY_MS))
    lost = tuple(gap.member for gap in gaps)
    return ImageConsumers(tuple(listed), hidden, tuple(sorted(missing)), is_truncated, lost)


def _pulled_images(caller: Caller, repositories: Sequence[str], digest: Digest, txn: ReadTxn) -> list[PulledImage]:
    """A former name can belong to another project, whose audit trail has the pulls of that time."""
    earliest_ms = clock.cluster_ms() - queries.CONSUMER_DAYS * DAY_MS
    images = []
    for repository in repositories:
        names = [
            name._replace(since_ms=max(name.since_ms, earliest_ms))
            for name in islice(name_times(txn, repository), MAX_NAMES)
            if name.until_ms >= earliest_ms and caller.allows(Action.AUDIT, name.name)
        ]
        images.append(PulledImage(repository, str(digest), names))
    return images


@peer_call("pulls/consumers", processing_seconds=lambda _: 0.5, needs_store=False)
async def member_consumers(context: MemberContext, query: ConsumersQuery) -> MemberConsumers:
    """Return the consumers that the member has served until now, and those that former members have left to it."""
    member = context.this_member
    data_dir = member.state_dir.parent
    relatives = await member.read_local(lambda txn: [_relatives_of(txn, image) for image in query.images])
    consumers: list[Consumer] = []

    def read(region: str, connection: sqlite.Connection) -> bool:
        """Add the consumers in one file, and return whether it has omitted any."""
        has_omitted = False
        for image, (whole, entries) in zip(query.images, relatives, strict=True):
            for name in image.names:
                rows = queries.read_consumers(connection, name, whole, entries, MAX_CONSUMERS + 1)
                consumers.extend(_consumer(row, region, image.repository) for row in rows)
                has_omitted |= queries.has_omitted_consumers(connection, name, [*whole, *entries])
        return has_omitted

    await wait_for_gateways()
    try:
        is_truncated = await with_file(data_dir, partial(read, member.region))
        for former in await asyncio.to_thread(former_members, data_dir):
            is_truncated |= await with_former_file(former.directory, partial(read, former.region)) or False
    except sqlite.Error, OSError:
        return MemberConsumers(member.member, member.region, None)

    ranked = _ranked(consumers)
    sent = _fitting_in_reply(ranked[:MAX_CONSUMERS])
    return MemberConsumers(member.member, member.region, sent, is_truncated or len(sent) < len(ranked))


def _relatives_of(txn: ReadTxn, image: PulledImage) -> tuple[list[str], list[str]]:
    """Return an image with the indexes that contain it, and its entries."""
    repository = txn.repository_id(RepositoryName.parse(image.repository))
    digest = Digest.parse(image.digest)
    indexes = parent_indexes(txn, repository, digest, MAX_RELATIVES)
    entries = children(txn, repository, digest)[:MAX_RELATIVES]
    return [str(whole) for whole in (digest, *indexes)], list(map(str, entries))


def _consumer(row: queries.ConsumerRow, region: str, repository: str) -> Consumer:
    last_time = timestamp(row.last_ms)
    return Consumer(
        row.principal, region, row.address, row.client, row.pulls, last_time, repository, bool(row.is_shared)
    )


def _ranked(consumers: Iterable[Consumer]) -> list[Consumer]:
    """Merge the entries of each client, and order them so that a cut keeps the latest clients of every principal."""
    merged: dict[tuple[str, ...], Consumer] = {}
    for consumer in sorted(consumers, key=lambda consumer: consumer.last_time, reverse=True):
        key = (consumer.repository, consumer.principal, consumer.region, consumer.address, consumer.client)
        later = merged.get(key)
        merged[key] = msgspec.structs.replace(later, count=later.count + consumer.count) if later else consumer

    seen = Counter[tuple[str, str]]()
    ranks = {}
    for consumer in merged.values():
        seen[consumer.repository, consumer.principal] += 1
        ranks[consumer] = seen[consumer.repository, consumer.principal]
    return sorted(ranks, key=ranks.__getitem__)


def _fitting_in_reply(consumers: list[Consumer]) -> list[Consumer]:
    size_bytes = 0
    for count, consumer in enumerate(consumers):
        size_bytes += len(msgspec.json.encode(consumer)) + 1
        if size_bytes > MAX_REPLY_BYTES:
            return consumers[:count]
    return consumers
