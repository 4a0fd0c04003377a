"""The operation that explains whether a subject can pull an image in a region."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from consensus.model.names import RepositoryName
from node.access import Action, Caller
from node.auth.kinds import Subject
from node.auth.principal import Principal
from node.config.addresses import parse_ip
from node.errors import Conflict, InvalidRequest, NotFound, Problem, StateUnconfirmed
from node.features.reports.check.account import check_subject
from node.features.reports.check.content import PulledContent, check_admission, check_residency, find_content
from node.features.reports.check.region import MemberCheckRequest, check_region, members_in, regions_by_member
from node.features.reports.check.results import PullCheck, PullStep
from node.features.reports.platforms import PlatformName
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.lease_reads import is_stale_request
from node.schemas.images import ImageQuery

_NEVER_CHECKED = "the client's own network and cache, the capacity of links, and damage inside stored blobs"


class PullCheckQuery(ImageQuery, frozen=True):
    """A question about a pull."""

    subject: Annotated[
        str, Meta(max_length=270, description="An account, a group or `anonymous`. The default is the caller.")
    ] = ""
    region: Annotated[str, Meta(max_length=63, description="The default is the region that answers.")] = ""
    platform: PlatformName = ""
    address: Annotated[
        str, Meta(max_length=45, description="The client's IP address. For the caller, the default is its own.")
    ] = ""


@operation("GET", "/pull-checks/{repository}", Action.CONNECT, NotFound, Conflict)
async def check_pull(services: Services, query: PullCheckQuery) -> PullCheck:
    """Explain whether a subject can pull an image in a region, and where its layers would come from.

    This fetches nothing, requests no scan and counts no pull. Asking about another subject needs the same permissions
    as `check_permission`. A caller who may not see the repository gets only the steps "account" and "access".
    """
    _validate(query)
    requested, reference = query.parse()
    repository = await services.registry.default_repository(requested)
    name = query.subject or services.caller.name
    region = query.region or services.this_member.region

    subject = await check_subject(services, name, repository.value, query.address)
    if not _may_see(services.caller, repository):
        hidden = PullStep("image", "unknown", "you may not pull from the repository, so nothing else was checked")
        return _conclude(name, region, [*subject.steps, hidden])

    regions = await regions_by_member(services)
    members = members_in(services, regions, region)
    find = partial(find_content, services.registry.upstreams, repository, reference, query.platform)
    content = await read_in_background(services, find)
    is_served_here = region == services.this_member.region and bool(content.manifests)
    if is_stale_request() and not is_served_here:
        raise StateUnconfirmed("this region has no quorum, so newer tags and rules may exist in another")

    residency = await check_residency(services, repository, region)
    steps = [*subject.steps, content.step, residency]
    admission = None
    if content.manifests:
        step, admission = await check_admission(services, subject.caller, repository, content.manifests)
        steps.append(step)
    if residency.result == "refused":
        content.blobs.clear()

    request = _member_request(services, subject.caller, content, query.address)
    if _is_private_for_person(subject.caller, repository):
        request = msgspec.structs.replace(request, is_private_for_person=True)
    answer = await check_region(services, members, request)

    not_checked = [*subject.not_checked, *sorted(content.not_checked)]
    if services.logins and request.login is None:
        not_checked.append("the subject's rate limits")
    if len(members) > 1 and answer.member:
        not_checked.append(f"the members of the region other than {answer.member}")
    return msgspec.structs.replace(
        _conclude(name, region, [*steps, *answer.steps]),
        digest=str(content.manifests[0]) if content.manifests else "",
        sources=tuple(answer.sources),
        not_checked=(*not_checked, _NEVER_CHECKED),
        regions=tuple(sorted(set(regions.values()) - {""})),
        admission=admission,
    )


def _validate(query: PullCheckQuery) -> None:
    if query.address and parse_ip(query.address) is None:
        raise InvalidRequest(Problem("expected an IP address, such as 192.0.2.1", "address"))
    if query.subject:
        try:
            msgspec.convert(query.subject, Subject)
        except msgspec.ValidationError as error:
            message = "expected a subject such as user:alice, robot:team/ci, group:devs or anonymous"
            raise InvalidRequest(Problem(message, "subject")) from error


def _may_see(caller: Caller, repository: RepositoryName) -> bool:
    """An auditor sees the tags, verdicts and locations of the repositories that it may list in other operations too."""
    is_auditor = caller.allows(Action.INSPECT) and caller.allows(Action.LIST, repository.value)
    return is_auditor or caller.allows(Action.PULL, repository.value)


def _is_private_for_person(subject: Caller, repository: RepositoryName) -> bool:
    if not (isinstance(subject, Principal) and subject.account and subject.account.is_user):
        return False
    return not subject.state.is_public(Action.PULL, repository.value)


def _member_request(services: Services, subject: Caller, content: PulledContent, address: str) -> MemberCheckRequest:
    """Leave out the rate limits of other people and addresses, which would show their activity in other projects."""
    caller = services.caller
    if not isinstance(subject, Principal):
        return MemberCheckRequest(content.blobs, None, "")

    login = (subject.name, subject.login.credential)
    own_address = services.address if subject is caller else ""
    if caller.allows(Action.INSPECT):
        return MemberCheckRequest(content.blobs, login, address or own_address)

    account = subject.account
    is_own_program = account is not None and caller.may_manage(account.kind, account.resource, account.spec)
    is_visible = subject is caller or (is_own_program and not subject.name.startswith("user:"))
    return MemberCheckRequest(content.blobs, login if is_visible else None, own_address)


def _conclude(subject: str, region: str, steps: list[PullStep]) -> PullCheck:
    refused = [step.detail for step in steps if step.result == "refused"]
    unknown = [step.detail for step in steps if step.result == "unknown"]
    result: Literal["allowed", "refused", "unknown"] = "allowed"
    if refused or unknown:
        result = "refused" if refused else "unknown"

    return PullCheck(
        subject=subject,
        region=region,
        result=result,
        allowed=result == "allowed",
        reason=next(iter(refused + unknown), ""),
        steps=tuple(steps),
    )
