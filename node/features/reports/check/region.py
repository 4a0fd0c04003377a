"""The steps of a pull check that only the serving member can make: its state, its rate limits and its links."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model.names import Digest, StoreId
from consensus.model.policy import BandwidthLimit
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import InvalidCredentials, RateLimited
from node.auth import stale_access
from node.auth.principal import Login, Principal
from node.auth.state import AccessState
from node.cluster.calls import peer_call
from node.cluster.client import PresenceReply
from node.cluster.members import published_stores
from node.errors import NotFound, StateUnconfirmed
from node.features.reports.check.results import LayerSource, PullStep
from node.management.services import Services
from node.metadata.lease_reads import ReadOptions, is_stale_request, read_options
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS, DigestText
from node.units import format_count, format_size
from replication.fetch.ratelimit import PASSTHROUGH_CONSUMER, UNLIMITED, BandwidthLimiter
from replication.stores import StoreError
from replication.timing import RESPONSE_SECONDS


class MemberCheckRequest(Schema, frozen=True):
    """A pull that a member is asked about.

    Attributes:
        blobs: The sizes in bytes by digest.
        login: The principal and the id of its credential, or None to skip the rate limits.
        address: The client's IP address, or "" if it is unknown.
        is_private_for_person: Whether a person pulls from a repository that is not public.
    """

    blobs: Annotated[dict[DigestText, int], Meta(max_length=MAX_DIGESTS)]
    login: tuple[str, str] | None
    address: str
    is_private_for_person: bool = False


class MemberPullCheck(Schema, frozen=True):
    """A member's steps of a pull check, starting with "region"."""

    member: str
    region: str
    steps: list[PullStep]
    sources: list[LayerSource] = msgspec.field(default_factory=list)


async def regions_by_member(services: Services) -> dict[str, str]:
    """Return the region of each member, or "" if it is unknown."""
    membership = services.members.membership
    regions = {member.name: member.region for member in membership.members} if membership else {}
    if not regions or "" in regions.values():  # The log of a new cluster does not have the regions yet.
        regions |= {reply.member: reply.region for reply in await services.cluster.presence([]) if reply.region}
    return regions


def members_in(services: Services, regions: Mapping[str, str], region: str) -> list[str]:
    """Return the names of a region's members.

    Raises:
        NotFound: the region has none.
    """
    if region not in regions.values():
        known = ", ".join(sorted(set(regions.values()) - {""}))
        raise NotFound(f"region {region} not found; the regions are: {known}")
    return sorted(name for name in regions if regions[name] == region)


async def check_region(services: Services, members: list[str], request: MemberCheckRequest) -> MemberPullCheck:
    """Return this member's answer if it is one of `members`, and otherwise that of one that serves clients."""
    if services.this_member.member in members:
        return await _check_here(services, request)

    replies = await asyncio.gather(*(services.cluster.call(member, check_member, request) for member in members))
    answers = [reply for reply in replies if isinstance(reply, MemberPullCheck)]
    if answers:
        return min(answers, key=lambda answer: answer.steps[0].result == "refused")

    detail = (
        f"the region is unreachable from {services.this_member.region}. If it is down, pulls there fail. If it is only "
        "cut off, it serves the layers that it has for a limited time."
    )
    return MemberPullCheck("", "", [PullStep("region", "unknown", detail)])


@peer_call("pull-check", processing_seconds=lambda _: 2 * RESPONSE_SECONDS, needs_store=False)
async def check_member(services: Services, request: MemberCheckRequest) -> MemberPullCheck:
    """Return whether the member would serve a pull, and where it would get the blobs."""
    read_options.set(ReadOptions())  # This call is a POST request, but a pull may use a stale read.
    return await _check_here(services, request)


async def _check_here(services: Services, request: MemberCheckRequest) -> MemberPullCheck:
    member = services.this_member
    refusal = services.client_refusal() or services.registry.halt_reason()
    if refusal:
        return MemberPullCheck(member.member, member.region, [PullStep("region", "refused", refusal)])
    try:
        state = await services.read(services.access.load)
    except StateUnconfirmed as error:
        return MemberPullCheck(member.member, member.region, [PullStep("region", "refused", str(error))])
    if request.is_private_for_person and stale_access.refuses_people(services.members, member.member):
        return MemberPullCheck(member.member, member.region, [PullStep("region", "refused", stale_access.REFUSAL)])

    steps = [await _serving_step(services)]
    if request.login:
        steps.append(_rate_limit_step(services, state, Login(*request.login), request.address))
    sources: list[LayerSource] = []
    if request.blobs:
        step, sources = await _locate(services, request.blobs)
        steps.append(step)
    return MemberPullCheck(member.member, member.region, steps, sources)


async def _serving_step(services: Services) -> PullStep:
    name = services.this_member.member
    if is_stale_request():
        detail = f"member {name} has no quorum. For a limited time, it answers from tags and rules that may be old."
        return PullStep("region", "warning", detail)
    if reason := await services.check_health():
        detail = f"{reason}, so DNS sends clients elsewhere. Member {name} still answers those that reach it."
        return PullStep("region", "warning", detail)
    return PullStep("region", "passed", f"member {name} serves clients")


def _rate_limit_step(services: Services, state: AccessState, login: Login, address: str) -> PullStep:
    try:
        principal = Principal(state, login)
        services.authenticator.check_rate_limits(principal, address)
    except InvalidCredentials as error:
        return PullStep("account", "refused", str(error))
    except RateLimited as error:
        return PullStep("rate_limit", "refused", str(error))

    limits = principal.grants.limits
    if not limits:
        return PullStep("rate_limit", "passed", "no RateLimit applies")
    detail = "; ".join(
        f"RateLimit {name} allows {limit.burst} requests at once, and then {limit.requests_per_second:g} per second"
        for name, limit in limits
    )
    needs_address = principal.account is None or any(limit.per != "principal" for _, limit in limits)
    if needs_address and not address:
        return PullStep("rate_limit", "warning", f"{detail}. The client's own allowance was not checked.")
    return PullStep("rate_limit", "passed", detail)


async def _locate(services: Services, sizes: Mapping[str, int]) -> tuple[PullStep, list[LayerSource]]:
    """Ask the stores themselves, over this member's links, because a recorded copy may be lost or unreachable."""
    try:
        replies = await services.cluster.presence([Digest.parse(digest) for digest in sizes])
    except StoreError:
        return PullStep("layers", "unknown", "the blob store is failing, so a pull depends on other members"), []

    sources, missing = await _assign_sources(services, sizes, replies)
    if missing:
        return PullStep("layers", "refused", _why_missing(services, missing, replies)), sources

    remote = [source for source in sources if not source.is_local]
    if not remote:
        return PullStep("layers", "passed", f"all blobs are stored in {services.this_member.region}"), sources
    size = format_size(sum(source.size_bytes for source in remote))
    detail = f"{size} would be fetched from {', '.join(sorted({source.region for source in remote}))}"
    limits = sorted({name for source in remote for name in source.limits})
    if limits:
        detail += f", slowed by BandwidthLimit {', '.join(limits)}"
    return PullStep("layers", "warning", detail), sources


async def _assign_sources(
    services: Services, sizes: Mapping[str, int], replies: Sequence[PresenceReply]
) -> tuple[list[LayerSource], list[str]]:
    """Assign each blob to the nearest member that has it. Return those members, and the blobs that none has."""
    own, *others = replies
    report = (await services.this_member.status()).replication
    round_trips = {peer.member: peer.round_trip_seconds for peer in report.members} if report else {}
    rates = {transfer.digest: transfer.bytes_per_second for transfer in report.transfers} if report else {}
    others.sort(key=lambda reply: round_trips.get(reply.member) or math.inf)
    stored = {reply.member: set(reply.presence.present) for reply in (own, *others) if reply.presence}

    assigned = defaultdict[str, list[str]](list)
    for digest in sizes:
        nearest = next((member for member, present in stored.items() if digest in present), "")
        assigned[nearest].append(digest)

    all_limits = services.state.read_blocking(_bandwidth_limits)
    sources = []
    for reply in (own, *others):
        digests = assigned[reply.member]
        if not digests:
            continue
        size_bytes = sum(sizes[digest] for digest in digests)
        source = LayerSource(reply.member, reply.region, reply is own, len(digests), size_bytes)
        if reply is not own:
            limits = _limits_on_link(all_limits, reply, own.region)
            holders = {member for member, present in stored.items() if present.issuperset(digests)}
            source = msgspec.structs.replace(
                source,
                alternatives=tuple(sorted(holders - {reply.member})),
                round_trip_seconds=round_trips.get(reply.member),
                current_bytes_per_second=sum(rates.get(digest, 0) for digest in digests) or None,
                limits=limits,
                min_seconds=size_bytes / min(limits.values()) if limits else None,
            )
        sources.append(source)
    return sources, assigned[""]


def _why_missing(services: Services, missing: list[str], replies: Sequence[PresenceReply]) -> str:
    stores = services.state.read_blocking(lambda txn: txn.blob_locations(Digest.parse(missing[0])))
    recorded = {record.member for record in services.state.read_blocking(published_stores) if record.store in stores}
    silent = [reply for reply in replies if reply.presence is None]
    holders = [reply.member for reply in silent if reply.member in recorded or reply.store_id in stores]

    problem = f"{format_count(len(missing), 'blob')} cannot be delivered: {missing[0]}"
    if holders:
        return f"{problem} is stored only on {', '.join(holders)}, which is unreachable. Retry when it is back."
    if silent:
        return f"{problem} is on no reachable member. Retry when all members are back, or push the image again."
    return f"{problem} is lost, because no member has it. Push the image again."


def _bandwidth_limits(txn: ReadTxn) -> dict[str, BandwidthLimit]:
    resources = list_resources(txn, "BandwidthLimit")
    return {stored.name: msgspec.json.decode(stored.spec, type=BandwidthLimit) for stored in resources}


def _limits_on_link(limits: Mapping[str, BandwidthLimit], source: PresenceReply, region: str) -> dict[str, int]:
    """Return the rates of the limits that the replicator's limiter would now apply to a client's pull, by name."""
    limiter = BandwidthLimiter(region, lambda _: source.region)
    rates = {}
    for name, limit in limits.items():
        limiter.configure([limit], clock.cluster_ms())
        if limiter.max_slice_bytes(PASSTHROUGH_CONSUMER, StoreId(source.store_id)) != UNLIMITED:
            rates[name] = limit.bytes_per_second
    return rates
