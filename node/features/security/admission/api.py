"""The operations that explain the verdict on an image, and preview what policies would block."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.model.projects import project_of, qualified_name
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.config.unit_fields import parse_spec
from node.errors import Conflict, InvalidRequest, NotFound, Problem, TooLarge
from node.features.security.admission import queries
from node.features.security.admission.kinds import (
    ADMISSION_POLICY,
    AdmissionPolicy,
    admission_policies,
    check_expression,
)
from node.features.security.admission.verdict import Criteria, PolicyViolation, decide, needs_scan
from node.features.security.inspection.model import Claim
from node.features.security.scanning.api import ImageSelector
from node.features.security.scanning.coverage import CoverageGap
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import SignerSet, signer_ids
from node.features.security.scanning.verdict_inputs import VerdictInputs
from node.management.operation import operation
from node.management.projects import allows_in_project, authorize_in_project
from node.management.reads import read_in_background
from node.management.services import Services
from node.resources.validation import validate
from node.schemas.api import Limit
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest, ResourceDocument

PAGE_SECONDS = 1.0
MAX_LISTED = 100


class VerifiedClaim(Schema, frozen=True):
    """A valid signature or attestation by a signer that some policy trusts. Provenance has the last three fields."""

    type: str
    format: str
    identity: str
    predicate_type: str
    source: str
    revision: str
    builder: str


class AdmissionStatus(Schema, frozen=True):
    """Whether an image can be pulled, and why.

    Attributes:
        policies: The policies that select its repository.
        verified: The signatures and attestations of the image and of the indexes that contain it.
        rejected: The reasons why others were not accepted.
        gaps: What the scan does not cover, if a policy uses it. A gap refuses the image only through a violation.
        admitted_until: The time from which the image is refused, if only a grace period admits it.
        is_final: False while a scan or a verification that has not finished may still change `admitted`.
    """

    repository: str
    digest: str
    admitted: bool
    policies: tuple[str, ...]
    violations: tuple[PolicyViolation, ...]
    verified: tuple[VerifiedClaim, ...]
    rejected: tuple[str, ...]
    gaps: tuple[CoverageGap, ...] = ()
    admitted_until: str | None = None
    is_final: bool = True


class AdmissionPreviewQuery(ProjectRequest, frozen=True):
    """A request for one page of a preview, which checks up to `limit` tags.

    With `project`, it covers only the project's repositories, and `name` is a policy of that project.
    """

    name: Annotated[
        str,
        Meta(
            max_length=63,
            pattern=f"^[^/]*{globs.END}",
            description="The name of the policy. The default is all policies.",
        ),
    ] = ""
    after: Annotated[str, Meta(max_length=400, description="The `next` value of the previous page.")] = ""
    limit: Limit = 500


class AdmissionDraft(AdmissionPreviewQuery, frozen=True, kw_only=True):
    """A request for one page of the preview of an AdmissionPolicy that has not been applied."""

    spec: dict[str, Any]


class ViolatingImage(Schema, frozen=True):
    """A tag whose image breaks a policy."""

    repository: str
    tag: str
    digest: str
    violations: tuple[PolicyViolation, ...]


class AdmissionPreview(Schema, frozen=True):
    """One page of a preview. `checked` counts its tags, and `items` can be empty although `next` is not null."""

    checked: int
    items: tuple[ViolatingImage, ...]
    warnings: tuple[str, ...]
    next: str | None


@operation("GET", "/admissions/{repository}", Action.PULL, NotFound, Conflict, TooLarge)
async def get_admission(services: Services, query: ImageSelector) -> AdmissionStatus:
    """Get the verdict of the admission policies on an image, with its verified signatures and provenance."""

    def read(txn: ReadTxn) -> AdmissionStatus:
        repository, digest = query.resolve(txn)
        criteria = Criteria(admission_policies(txn).of(repository.value), ScanSettings(txn), clock.cluster_ms())
        return admission_status(criteria, digest, criteria.new_inputs(txn, repository))

    return await read_in_background(services, read)


def admission_status(criteria: Criteria, digest: Digest, inputs: VerdictInputs) -> AdmissionStatus:
    """Return the result of `get_admission`. Raises TooLarge. Call it in `read_in_background`."""
    repository = inputs.reader.repository
    policies = criteria.policies
    verdict = decide(criteria, repository, digest, inputs.reader.txn, inputs)

    gaps: tuple[CoverageGap, ...] = ()
    awaits_scan = False
    if any(map(needs_scan, policies.values())):
        with suppress(TooLarge):  # The verdict reports that.
            report = inputs.builder(digest).report
            gaps = report.gaps
            awaits_scan = report.status == "pending"

    trusted: list[Claim] = []
    rejected: list[str] = []
    for trust in criteria.settings.signers_of(repository.value):
        found = inputs.claims(digest, trust)
        trusted += [claim for claim in found.claims if trust.ids.intersection(claim.signers)]
        rejected += found.rejected
    verified = dict.fromkeys(msgspec.convert(claim, VerifiedClaim, from_attributes=True) for claim in trusted)
    broken = {violation.policy for violation in verdict.violations}  # The blocks of other images judge nothing.
    return AdmissionStatus(
        repository=repository.value,
        digest=str(digest),
        admitted=not verdict.enforced,
        policies=tuple(name for name, policy in policies.items() if policy.has_conditions or name in broken),
        violations=verdict.violations,
        verified=tuple(verified)[:MAX_LISTED],
        rejected=tuple(dict.fromkeys(rejected))[:MAX_LISTED],
        gaps=gaps,
        admitted_until=verdict.admitted_until,
        is_final=not (verdict.is_pending if verdict.enforced else awaits_scan),
    )


@operation("GET", "/admission-preview", Action.INSPECT, NotFound, Conflict, delegated=Action.GRANT)
async def preview_admission(services: Services, query: AdmissionPreviewQuery) -> AdmissionPreview:
    """List the tags that break the policies, whatever their mode, in the repositories that the caller may list.

    A maintainer gets those of their projects.
    """
    if query.project or query.name:
        authorize_in_project(services.caller, Action.INSPECT, query.project)
    return await read_in_background(services, partial(_preview, services, query, None))


@operation("POST", "/admission-preview", Action.MANAGE, Conflict, delegated=Action.GRANT)
async def preview_admission_draft(services: Services, request: AdmissionDraft) -> AdmissionPreview:
    """List the tags that would break a policy. This changes nothing. The maintainers of a project can use it there."""
    authorize_in_project(services.caller, Action.MANAGE, request.project)
    spec = request.spec
    if request.project:
        document = ResourceDocument(kind=ADMISSION_POLICY.name, project=request.project, name="draft", spec=spec)
        cluster_version = await services.read(lambda txn: txn.cluster_version)
        spec = validate(document, {ADMISSION_POLICY.name: ADMISSION_POLICY}, cluster_version)

    try:
        draft = msgspec.convert(spec if request.project else parse_spec(spec, AdmissionPolicy), AdmissionPolicy)
        check_expression(_draft_name(request), draft)
    except (msgspec.ValidationError, ValueError) as error:
        raise InvalidRequest(Problem(str(error), "spec")) from error
    return await read_in_background(services, partial(_preview, services, request, draft))


def _draft_name(request: AdmissionPreviewQuery) -> str:
    return qualified_name(request.project, request.name or "draft")


def _preview(
    services: Services, request: AdmissionPreviewQuery, draft: AdmissionPolicy | None, txn: ReadTxn
) -> AdmissionPreview:
    policies = {_draft_name(request): draft} if draft else _stored_policies(txn, request)
    settings = ScanSettings(txn)
    warnings = _draft_warnings(draft, settings.signers.of(request.project)) if draft else ()
    deadline = clock.monotonic() + PAGE_SECONDS

    checked = 0
    images = []
    last_repository, _, last_tag = request.after.partition(":")
    prefix = f"{request.project}/" if request.project else ""
    for repository in queries.tagged_repositories(txn, last_repository, prefix):
        if repository == ADVISORY_REPOSITORY:  # The cluster reads its feeds without admission.
            continue
        candidates = policies if draft or request.name else admission_policies(txn).of(repository)
        selected = {
            name: policy for name, policy in candidates.items() if globs.matches(policy.repositories, repository)
        }
        may_preview = allows_in_project(
            services.caller, Action.MANAGE if draft else Action.INSPECT, project_of(repository)
        )
        if not (selected and may_preview and services.caller.allows(Action.LIST, repository)):
            continue

        criteria = Criteria(selected, settings, clock.cluster_ms())
        after = last_tag if repository == last_repository else ""
        for tag in queries.tags_after(txn, repository, after, request.limit):
            verdict = decide(criteria, RepositoryName(repository), tag.digest, txn)
            if verdict.violations:
                images.append(ViolatingImage(repository, tag.name, str(tag.digest), verdict.violations))

            checked += 1
            if checked == request.limit or clock.monotonic() > deadline:
                return AdmissionPreview(checked, tuple(images), warnings, next=f"{repository}:{tag.name}")
    return AdmissionPreview(checked, tuple(images), warnings, next=None)


def _stored_policies(txn: ReadTxn, request: AdmissionPreviewQuery) -> Mapping[str, AdmissionPolicy]:
    """Return the policy that the request names, or all policies if it names none."""
    policies = admission_policies(txn).all
    if not request.name:
        return policies
    name = qualified_name(request.project, request.name)
    if name not in policies:
        raise NotFound(f"AdmissionPolicy {name} not found")
    return {name: policies[name]}


def _draft_warnings(draft: AdmissionPolicy, trust: SignerSet) -> tuple[str, ...]:
    if all(signer_ids(signers) <= trust.ids for signers in draft.signer_groups):
        return ()
    return (
        "no signature has been verified against some of the draft's signers, so their images appear to be unsigned. "
        "Apply the policy with mode: warn, and repeat the dry run.",
    )
