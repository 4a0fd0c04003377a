"""The resource kind of admission policies."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Literal

from msgspec import Meta

from consensus.model.globs import END, RepositoryGlob, ends_in_single_star, has_wildcard
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import repositories_of, split_name
from consensus.model.rules import RuleIndex, ScopedSpec
from consensus.model.spec import CLUSTER_WIDE_ONLY, ResourceSpec, since
from consensus.state.read.view import ReadTxn
from consensus.version import PULLS_AND_TRANSFERS_VERSION
from node.access import ALL_REPOSITORIES
from node.features.security.admission.expression import compile_expression, unknown_fields
from node.features.security.admission.queries import has_deleted
from node.features.security.inspection.model import SEVERITIES, Severity
from node.features.security.scanning.coverage import NOT_COVERED_REASONS, GapReason
from node.features.security.scanning.kinds import DigestText, ShortGlob, Signers
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.resources.kinds import InvalidField, KindGroup, ResourceKind, Review
from node.schemas.resources import BLOCK_POLICY_NAME
from node.units import format_count

MAX_BLOCKED_PLATFORMS = 32  # Further ones are blocked only while their repository has the index.
MAX_SELECTED_REPOSITORIES = 64  # The limit of `ScopedSpec.repositories`.

BlockReason = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=200,
        pattern=rf"^ *[^\x00-\x20\x7f-\x9f][^\x00-\x1f\x7f-\x9f]*{END}",
        examples=["Leaks a key, see INC-42"],
    ),
    Meta(description="One line that clients get with each refusal."),
]
_Choice = Literal["deny", "allow"]
_Globs = Annotated[tuple[ShortGlob, ...], Meta(max_length=32)]


class ProvenanceRule(Signers, frozen=True):
    """A requirement of SLSA provenance that one of these signers has signed."""

    builders: Annotated[_Globs, Meta(description="Globs of the allowed builder ids. The default is all.")] = ()
    sources: Annotated[_Globs, Meta(description="Globs of the allowed source repositories. The default is all.")] = ()


class VulnerabilityRule(ResourceSpec, frozen=True):
    """A limit on an image's vulnerabilities. An image whose scan has failed always breaks it."""

    deny_severity: Annotated[
        Literal["low", "medium", "high", "critical"],
        Meta(description="The lowest severity that blocks an image."),
        Meta(title="Lowest blocked severity", extra_json_schema={"x-order": list(SEVERITIES)}),
    ] = "critical"
    unknown_severity: Annotated[
        _Choice,
        Meta(description="What to do with a finding that has no severity."),
        Meta(title="Findings without a severity"),
    ] = "allow"
    unscanned: Annotated[
        _Choice,
        Meta(description="What to do with an image until it has been scanned."),
        Meta(title="Images that are not scanned yet"),
    ] = "deny"
    not_covered: Annotated[
        _Choice,
        Meta(description="What to do with content that the scanner cannot judge."),
        Meta(title="Content that cannot be scanned"),
    ] = "deny"
    only_fixable: Annotated[
        bool,
        Meta(description="Whether to ignore findings for which no fix exists."),
        Meta(title="Only findings with a fix"),
    ] = False
    grace_period_seconds: Annotated[
        int, Meta(ge=0, le=10**9, description="How long to ignore a finding that became known after the image's push.")
    ] = 0

    def denies(self, severity: Severity) -> bool:
        """Return whether a finding of this severity can block an image."""
        if severity == "unknown":
            return self.unknown_severity == "deny"
        return SEVERITIES.index(severity) >= SEVERITIES.index(self.deny_severity)

    def denies_gap(self, reason: GapReason) -> bool:
        """Return whether content that the scan does not cover for this reason blocks an image."""
        return reason in NOT_COVERED_REASONS and self.not_covered == "deny"


class ImageBlock(ResourceSpec, frozen=True):
    """An image or an index that nobody can pull, not even with the permission pull-unverified."""

    digest: Annotated[DigestText, Meta(description="The full digest of the image or index.")]
    reason: BlockReason
    repository: Annotated[
        RepositoryGlob | None, Meta(description="The name of one repository. The default is all of the policy's.")
    ] = None
    platforms: Annotated[
        tuple[DigestText, ...],
        Meta(
            max_length=MAX_BLOCKED_PLATFORMS, description="The images of the index, which are blocked without it too."
        ),
    ] = ()

    @property
    def digests(self) -> tuple[str, ...]:
        """The blocked digest and those of its platforms."""
        return (self.digest, *self.platforms)

    def __post_init__(self) -> None:
        if self.repository and has_wildcard(self.repository):
            raise ValueError("repository must be a name, not a glob")

    def covers(self, repository: str) -> bool:
        """Return whether the block applies in a repository that its policy selects."""
        return self.repository in (None, repository)


class AdmissionPolicy(ScopedSpec, frozen=True):
    """Conditions for pulling an image from some repositories, or promoting it into them. All policies must be met."""

    mode: Annotated[
        Literal["enforce", "warn"], Meta(description="Whether to refuse the request, or only to warn the client.")
    ] = "enforce"
    require_signature: Annotated[
        Signers | None,
        Meta(
            description="The signers, one of which must have signed. Sign an image in another repository and promote "
            "it, or have an administrator give the signer a Role with the action `pull-unverified`."
        ),
        Meta(title="Require a signature"),
    ] = None
    require_provenance: Annotated[
        ProvenanceRule | None,
        Meta(description="The required build provenance."),
        Meta(title="Require build provenance"),
    ] = None
    vulnerabilities: Annotated[
        VulnerabilityRule | None, Meta(description="The limit on vulnerabilities."), Meta(title="Limit vulnerabilities")
    ] = None
    blocked_digests: Annotated[
        tuple[DigestText, ...],
        Meta(max_length=1000, description="The full digests of the images and indexes to refuse."),
    ] = ()
    expression: Annotated[
        str,
        Meta(
            max_length=4096, description="A CEL expression that must be true. Only cluster-wide policies can have one."
        ),
        Meta(title="Custom condition"),
        CLUSTER_WIDE_ONLY,
    ] = ""
    message: Annotated[
        str, Meta(max_length=200, description="A text to add to each refusal, such as whom to contact.")
    ] = ""
    allow_project_exceptions: Annotated[
        bool,
        Meta(description="Whether the vulnerability exceptions of projects count against this cluster-wide policy."),
        CLUSTER_WIDE_ONLY,
    ] = False
    blocks: Annotated[
        tuple[ImageBlock, ...],
        Meta(max_length=1000, description="The images that `meridian image block` has stopped."),
        since(PULLS_AND_TRANSFERS_VERSION),
    ] = ()

    @property
    def has_conditions(self) -> bool:
        """Whether the policy has more than blocks."""
        rules = (self.require_signature, self.require_provenance, self.vulnerabilities)
        return any((*rules, self.blocked_digests, self.expression))

    def concerns(self, txn: ReadTxn, repository: RepositoryName) -> bool:
        """Return False if the policy has only blocks, and the repository has none of their images, even deleted."""
        if self.has_conditions:
            return True
        digests = [
            Digest.parse(text) for block in self.blocks if block.covers(repository.value) for text in block.digests
        ]
        return any(txn.resolve(repository, digest) for digest in digests) or has_deleted(txn, repository, digests)

    def __post_init__(self) -> None:
        if not (self.has_conditions or self.blocks):
            raise ValueError(
                "require_signature, require_provenance, vulnerabilities, blocked_digests or expression is required"
            )

        if self.require_signature:
            self.require_signature.check("require_signature")
        if self.require_provenance:
            self.require_provenance.check("require_provenance")

    @property
    def signer_groups(self) -> list[Signers]:
        """The signers of `require_signature` and of `require_provenance`, as far as those are set."""
        return [signers for signers in (self.require_signature, self.require_provenance) if signers]


_POLICIES = RuleIndex(ADMISSION_KIND, AdmissionPolicy)


def admission_policies(txn: ReadTxn) -> RuleIndex[AdmissionPolicy]:
    """Return all policies."""
    return txn.indexed(_POLICIES)


def block_policy(project: str, blocks: Iterable[ImageBlock]) -> AdmissionPolicy:
    """Return the policy for some blocks. It selects few repositories, because each pull there needs a verdict."""
    blocks = tuple(blocks)
    everywhere = repositories_of(project) if project else ALL_REPOSITORIES
    selected = {block.repository or everywhere for block in blocks}
    if everywhere in selected or len(selected) > MAX_SELECTED_REPOSITORIES:
        selected = {everywhere}
    return AdmissionPolicy(repositories=tuple(sorted(selected)), blocks=blocks)


def blocks_in(txn: ReadTxn, repository: str) -> list[ImageBlock]:
    """Return the blocks that apply in a repository."""
    policies = admission_policies(txn).of(repository).values()
    return [block for policy in policies for block in policy.blocks if block.covers(repository)]


def check_expression(name: str, policy: AdmissionPolicy) -> None:
    """Raise ValueError if a policy, given with its qualified name, has an invalid or forbidden expression.

    Compiling can take exponential time and memory, so the caller must already be authorized to write the policy.
    """
    project, _ = split_name(name)
    if project and policy.expression:
        raise InvalidField(
            "expression",
            f"{ADMISSION_KIND} {name} belongs to a project, so it cannot have an expression, whose cost has no limit; "
            "use the other rules, or ask an administrator for a cluster-wide policy",
        )
    if policy.expression:
        try:
            compile_expression(policy.expression)
        except ValueError as error:
            raise InvalidField("expression", f"{ADMISSION_KIND} {name} cannot be used, because its {error}") from None


def _review_blocks(review: Review, old: Mapping[str, AdmissionPolicy], new: Mapping[str, AdmissionPolicy]) -> None:
    """Keep a document, such as an old export, from lifting blocks. Deleting their policy only causes a warning."""
    for name in sorted(old.keys() | new.keys()):
        project, short_name = split_name(name)
        if short_name != BLOCK_POLICY_NAME:
            continue

        policy = new.get(name)
        old_blocks = set(old[name].blocks if name in old else ())
        lifted = sorted({block.digest for block in old_blocks.difference(policy.blocks if policy else ())})
        if policy is None and lifted:
            images = format_count(len(lifted), "image")
            review.warnings.append(f"deleting {ADMISSION_KIND} {name} unblocks {images}, such as {lifted[0]}")
        elif policy and (lifted or (policy.blocks and policy != block_policy(project, policy.blocks))):
            raise ValueError(
                f"{ADMISSION_KIND} {name} holds the blocks of `meridian image block`, which this document could lift; "
                "leave it out, and use `meridian image unblock`"
            )


async def _review(review: Review) -> None:
    old = _POLICIES.filled(set(review.before) - set(review.after)).all
    new = _POLICIES.filled(set(review.after) - set(review.before)).all
    _review_blocks(review, old, new)

    for name, policy in new.items():
        check_expression(name, policy)
        if policy.vulnerabilities:
            grace_seconds = policy.vulnerabilities.grace_period_seconds
            review.warn_if_short(f"{ADMISSION_KIND} {name}", "grace_period_seconds", grace_seconds)
        for glob in filter(ends_in_single_star, policy.repositories):
            review.warnings.append(
                f"{ADMISSION_KIND} {name} does not cover the repositories nested below {glob}; use {glob}* for those"
            )
        if unknown := ", ".join(unknown_fields(policy.expression)):
            review.warnings.append(
                f"the expression of {ADMISSION_KIND} {name} uses unknown fields, so it may refuse all images: {unknown}"
            )


ADMISSION_POLICY = ResourceKind(
    ADMISSION_KIND,
    AdmissionPolicy,
    group=KindGroup.SECURITY,
    max_count=500,
    max_per_project=10,
    review=_review,
    related=(ADMISSION_KIND,),
    main_fields=("mode", "vulnerabilities", "require_signature"),
)
