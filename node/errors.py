"""Errors raised by registry operations. Except for ManagementError, the caller chooses the HTTP response.

    RegistryError
    ├── RepositoryUnknown       nothing has ever been pushed to the repository
    ├── ManifestUnknown         the repository has no such tag or manifest
    ├── BlobUnknown             the repository has no such blob
    ├── BlobNotOnNode           the blob belongs to the repository, but this node does not store it
    ├── BlobInUse               manifests in the repository reference the blob
    ├── ManifestInUse           a tag reaches the manifest through an index, so it cannot be deleted
    ├── MediaTypeConflict       a tag reaches the manifest, so its media type cannot be changed
    ├── TooManyReferences       too many indexes contain each other to check that every tag stays pullable
    ├── UploadUnknown           the upload was never started, or has been completed, cancelled or expired
    ├── UploadOutOfOrder        the chunk does not start at the upload's current offset
    ├── UploadLengthMismatch    the chunk is longer or shorter than declared
    ├── NodeBusy                the node has no capacity for the request now; retry
    ├── TooManyUploads          the limit on open uploads has been reached
    ├── ContentTooLarge         the content exceeds a size limit
    ├── ManifestDigestMismatch  the manifest does not hash to the given digest
    ├── ManifestIncomplete      the manifest references blobs or manifests that are not in the repository
    ├── WriteQuorumNotMet       the pushed blobs are in fewer regions than the replication policy requires
    ├── RegionDenied            the repository's blobs may not be stored in this region or pass through it
    ├── RuleViolated            a tag rule or a quota forbids the change
    ├── SizeConflict            the digest is already recorded with a different size
    ├── TagConflict             the tag does not point to the expected manifest
    ├── ConditionFailed         the digest does not satisfy If-Match or If-None-Match
    ├── OperationDisabled       the configuration disables the operation
    ├── UpstreamUnavailable     content is not stored, and could not be fetched from its upstream
    ├── OutcomeUnknown          the command may or may not have been applied; retry
    ├── StateUnconfirmed        this node's state may be out of date; retry, or use another region
    │   └── ConfirmationDelayed the cluster is too busy to confirm it; retry
    ├── ClientsRefused          this member refuses all clients; use another region
    └── ManagementError         the errors of the management API, each of which has its own status and code

Registry operations also propagate `ConsensusError` (names, manifests, the log) and `StoreError` (blob storage).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.project_limits import is_creator_quota
from consensus.model.projects import split_name
from consensus.model.residency import DeniedRegions
from consensus.model.rules import TagRule, TagRules, Violation, attachment_subject
from node.units import format_duration, format_size
from replication.copies.quorum import MissingCopies


@dataclass(frozen=True, slots=True)
class UploadProgress:
    """An open upload as the client sees it: its signed ID and the number of bytes received so far.

    `next_offset` is where the client's next request starts. It is less than `offset` if the client is sending earlier
    bytes again.
    """

    repository: RepositoryName
    signed_id: str
    upload_id: str
    offset: int
    next_offset: int


class RegistryError(Exception):
    """Base class of the errors that registry operations raise."""


class RepositoryUnknown(RegistryError):
    """The repository does not exist."""

    def __init__(self, repository: RepositoryName, reason: str = "") -> None:
        message = f"repository {repository} not found"
        super().__init__(f"{message}: {reason}" if reason else message)


class ManifestUnknown(RegistryError):
    """The repository has no such tag or manifest."""

    def __init__(self, repository: RepositoryName, reference: Reference) -> None:
        super().__init__(f"manifest {reference} not found in repository {repository}")
        self.reference = reference


class BlobUnknown(RegistryError):
    """The repository has no such blob."""

    def __init__(self, repository: RepositoryName, digest: Digest) -> None:
        super().__init__(f"blob {digest} not found in repository {repository}")
        self.digest = digest


class BlobNotOnNode(RegistryError):
    """The blob is recorded in the metadata, but this node's store does not have it."""

    def __init__(self, digest: Digest) -> None:
        super().__init__(f"blob {digest} is missing from this node's storage. Push it again to restore it.")
        self.digest = digest


class BlobInUse(RegistryError):
    """Manifests still reference the blob. `manifests` lists some or all of them."""

    def __init__(self, manifests: Sequence[Digest]) -> None:
        super().__init__("cannot delete the blob: manifests in this repository reference it. Delete them first.")
        self.manifests = tuple(manifests)


class ManifestInUse(RegistryError):
    """Tagged indexes contain the manifest. `tags` lists some or all of their tags."""

    def __init__(self, digest: Digest, tags: Sequence[Tag]) -> None:
        super().__init__(
            f"cannot delete manifest {digest}: it is part of an image with {_name_tags(tags)}, which could no longer "
            "be pulled. Delete or move the tag first."
        )
        self.tags = tuple(tags)


class MediaTypeConflict(RegistryError):
    """Tags depend on the manifest's current media type. `tags` lists some or all of them."""

    def __init__(self, digest: Digest, tags: Sequence[Tag]) -> None:
        super().__init__(
            f"cannot change the media type of manifest {digest}: the image with {_name_tags(tags)} could no longer be "
            "pulled. Push the manifest with its original Content-Type."
        )
        self.tags = tuple(tags)


def _name_tags(tags: Sequence[Tag]) -> str:
    return f"the tag{'s' if len(tags) > 1 else ''} {', '.join(map(str, tags))}"


class TooManyReferences(RegistryError):
    """Checking that all tags stay pullable would follow more than `limit` references between manifests."""

    def __init__(self, digest: Digest, limit: int) -> None:
        super().__init__(
            f"cannot check that all tags stay pullable: manifest {digest} is connected to more than {limit} entries of "
            "other indexes. Use fewer nested indexes, and delete indexes before their children."
        )


class UploadUnknown(RegistryError):
    """The repository has no such upload."""

    def __init__(self) -> None:
        super().__init__(
            "upload not found: it was completed, cancelled, expired or never started, or its node is unavailable. "
            "Start a new upload."
        )


class UploadOutOfOrder(RegistryError):
    """The chunk does not start at `progress.offset`, the next byte that the upload expects."""

    def __init__(self, progress: UploadProgress) -> None:
        super().__init__(f"upload chunk is out of order: the next chunk must start at byte {progress.offset}")
        self.progress = progress


class UploadLengthMismatch(RegistryError):
    """The number of bytes received differs from the declared length."""


class NodeBusy(RegistryError):
    """The request's turn did not come within its hold (`consensus.system.hold`), or a limit on memory is reached."""


class TooManyUploads(RegistryError):
    """The node, or a single client, already has `limit` open uploads."""

    def __init__(self, limit: int, scope: str = "this node") -> None:
        super().__init__(
            f"too many open uploads: the limit for {scope} is {limit}. Finish or cancel an upload, or retry later."
        )


class ContentTooLarge(RegistryError):
    """The content is larger than `limit` bytes."""

    def __init__(self, subject: str, limit: int) -> None:
        super().__init__(f"{subject} may not be larger than {limit} bytes in this registry")
        self.limit = limit


class ManifestDigestMismatch(RegistryError):
    """The manifest hashes to `actual` instead of `expected`."""

    def __init__(self, expected: Digest, actual: Digest) -> None:
        super().__init__(f"digest mismatch: the manifest hashes to {actual}, but the request specifies {expected}")
        self.expected = expected
        self.actual = actual


class ManifestIncomplete(RegistryError):
    """The manifest references content that is not in the repository.

    `missing` is never empty. It lists the digests that the client must push or mount first.
    """

    def __init__(self, missing: Sequence[Digest]) -> None:
        super().__init__(
            "the manifest references a blob or manifest that is not in this repository. Push or mount it first."
        )
        self.missing = tuple(missing)


class WriteQuorumNotMet(RegistryError):
    """The blobs of a push are stored in fewer than the required `copies` regions.

    The manifest is not visible. Data that has already been replicated is kept for a retry. `missing_copies` lists the
    blobs that each member is missing.
    """

    def __init__(self, copies: int, reason: str, missing_copies: Sequence[MissingCopies] = ()) -> None:
        super().__init__(f"push failed because it is not durable yet: {reason}")
        self.copies = copies
        self.missing_copies = tuple(missing_copies)


class RegionDenied(RegistryError):
    """A residency rule in the replication policy denies the repository's blobs in the region."""

    def __init__(self, subject: RepositoryName | Digest, region: str, rules: Sequence[str] = ()) -> None:
        if region:
            names = f" (ResidencyRule {', '.join(rules)})" if rules else ""
            super().__init__(
                f"a residency rule does not allow {subject} in region {region}{names}. Use another region."
            )
        else:
            super().__init__(f"a residency rule applies to {subject}, and the destination has no region. Set one.")


class TargetLessRestricted(RegistryError):
    """A mount or a promotion would let blobs into regions that a residency rule denies to their source."""

    def __init__(self, regions: DeniedRegions) -> None:
        super().__init__(
            f"a residency rule keeps the source out of {regions}, but not the target. "
            "Add the target to that rule, or choose another target."
        )


class ImageRefused(RegistryError):
    """An admission policy blocks the image. `is_pending` means that a running job may change that.

    `is_block` means that the cause is `meridian image block`.
    """

    def __init__(self, reason: str, advice: str = "", *, is_pending: bool = False, is_block: bool = False) -> None:
        super().__init__(f"{reason}. {advice}" if advice else reason)
        self.reason = reason
        self.is_pending = is_pending
        self.is_block = is_block


class RuleViolated(RegistryError):
    """A rule or a quota forbids the change. With `rules`, the message lists the patterns of a tag rule."""

    def __init__(self, violation: Violation, rules: TagRules | None = None) -> None:
        if violation.kind == "project":
            message = _describe_missing_project(violation)
        elif violation.kind == "residency":
            message = (
                f"ResidencyRule {violation.rule} took effect during this push, and does not allow one of its blobs in "
                f"{violation.repository}. Push the image again, to a region that the rule allows."
            )
        elif violation.kind in _QUOTA_ADVICE:
            message = _describe_quota(violation)
        else:
            message = _describe_tag_rule(violation, rules)
        super().__init__(message)
        self.violation = violation


class TooManyPendingBlobs(RuleViolated):
    """The blobs that wait for a manifest have reached their limit under a quota."""

    def __str__(self) -> str:
        return (
            f"Quota {self.violation.rule} has no room for another blob without a manifest: its repositories have "
            f"{format_size(self.violation.usage)} of those. Push their manifests, delete them, wait for garbage "
            "collection, or ask an administrator to raise the quota."
        )


class TooManyDeletedBlobs(RuleViolated):
    """The deleted blobs that are still stored have exceeded their limit under a quota."""

    def __init__(self, violation: Violation, rollback_window_seconds: int) -> None:
        super().__init__(violation)
        self.rollback_window_seconds = rollback_window_seconds

    def __str__(self) -> str:
        return (
            f"Quota {self.violation.rule} has no room for new blobs: its deleted images and blobs still take "
            f"{format_size(self.violation.usage)}, and the limit for those is {format_size(self.violation.limit)}. "
            "The space of an image returns when garbage collection erases it, which is the rollback window "
            f"({format_duration(self.rollback_window_seconds)}) plus gc_grace after its deletion. Deleting "
            "more images does not help. An administrator can raise max_bytes, shorten history.rollback_window in "
            "ClusterSettings, or erase deleted images with `meridian image purge`."
        )


def _describe_tag_rule(violation: Violation, rules: TagRules | None) -> str:
    tag = f"tag {violation.repository}:{violation.tag}"
    name = violation.rule
    project, _ = split_name(name)
    owner = f"a maintainer of project {project}" if project else "an administrator"
    if violation.kind == "move":
        return f"{tag} is immutable: TagRule {name} forbids moving it. Use a new tag."
    if violation.kind == "delete":
        return (
            f"{tag} is immutable: TagRule {name} forbids deleting it or its image. "
            f"To allow that, {owner} can change the rule."
        )

    rule = rules.all.get(name) if rules else None
    reason = describe_allowed_names(rule) if rule else "refuses it"
    advice = "Use another tag."
    if attachment_subject(violation.tag):
        advice = f"If a tool attaches it to an image, delete it at its source, or ask {owner} to allow it."
    return f"{tag} is not allowed: TagRule {name} {reason}. {advice}"


def describe_allowed_names(rule: TagRule) -> str:
    """Return the tag names that a rule allows and denies, as a phrase that follows its name."""
    allowed = [f'"{pattern}"' for pattern in rule.allow]
    if rule.allow_versions:
        allowed.append("semantic versions such as v1.2.3")
    denied = [f'"{pattern}"' for pattern in rule.deny]

    phrases = []
    if allowed:
        phrases.append(f"allows only {' or '.join(allowed)}")
    if denied:
        phrases.append(f"denies {' or '.join(denied)}")
    return ", and ".join(phrases)


_QUOTA_ADVICE = {
    "bytes": (
        "Deleting only a tag keeps its image, and deleting an index through the OCI API keeps its platforms as "
        "untagged images, as does a refused push of an index (see `meridian image list --untagged`). "
        "Free space with `meridian image delete` or a retention policy"
    ),
    "tags": "Delete tags",
    "repositories": "Use an existing repository, delete the images of another one",
    "metadata": "Delete images and wait for the end of their rollback window",
}


def _describe_quota(violation: Violation) -> str:
    def show(amount: int) -> str:
        singular, plural = {"tags": ("tag", "tags"), "repositories": ("repository", "repositories")}.get(
            violation.kind, ("byte", "bytes")
        )
        exact = f"{amount} {singular if amount == 1 else plural}"
        return f"{format_size(amount)} ({exact})" if plural == "bytes" and amount >= 1024 else exact

    if is_creator_quota(violation.rule):
        name = f"shared quota of the {violation.rule}"
        remedy = "run `meridian project create` for this project, which then counts on its own"
    else:
        name = f"quota of project {violation.rule}"
        remedy = f"raise max_{violation.kind.replace('metadata', 'metadata_bytes')} in a Quota named {violation.rule}"

    measure = "usage of metadata" if violation.kind == "metadata" else "usage"
    if violation.is_undo:
        return (
            f"an undo may reach twice the {name}, which is {show(violation.limit)}: the {measure} is "
            f"{show(violation.usage)}, and this one needs {show(violation.needed)} more. Restore less, free space "
            "first, or ask an administrator to restore it."
        )
    return (
        f"{name} exceeded: the {measure} is {show(violation.usage)}, the limit is {show(violation.limit)}, "
        f"and this request needs at least {show(violation.needed)} more. {_QUOTA_ADVICE[violation.kind]}, or ask an "
        f"administrator to {remedy}."
    )


def _describe_missing_project(violation: Violation) -> str:
    return (
        f"nothing can be added to {violation.repository}, because project {violation.rule} does not exist and this "
        f"registry requires one. Ask an administrator to run `meridian project create {violation.rule}`."
    )


class SizeConflict(RegistryError):
    """The digest is already recorded with a different size."""


class TagConflict(RegistryError):
    """The tag's precondition failed. The tag points to `current`, which is None if the tag does not exist."""

    def __init__(self, current: Digest | None) -> None:
        super().__init__(
            f"precondition failed: the tag currently points to {current}"
            if current
            else "precondition failed: the tag does not exist"
        )
        self.current = current


class ConditionFailed(RegistryError):
    """If-Match or If-None-Match excludes the digest `current`. Content addressed by digest never changes."""

    def __init__(self, current: Digest) -> None:
        super().__init__(f"precondition failed: {current} does not satisfy If-Match or If-None-Match")
        self.current = current


class OperationDisabled(RegistryError):
    """The configuration disables the operation."""


class UpstreamUnavailable(RegistryError):
    """Content could not be fetched from an upstream. `retry_seconds` is the wait that it asked for, or a default."""

    def __init__(self, reason: str, retry_seconds: int = 0) -> None:
        super().__init__(reason)
        self.retry_seconds = retry_seconds or 5


class UpstreamNotFound(UpstreamUnavailable):
    """The upstream does not have the content."""


class UpstreamRefused(UpstreamUnavailable):
    """The upstream denies access to the content, or a rule forbids storing it."""


class UpstreamRateLimited(UpstreamUnavailable):
    """The upstream has answered with 429."""


class OutcomeUnknown(RegistryError):
    """The command may or may not have been applied."""


class IntentHolderUnreachable(RegistryError):
    """A blob is missing, but a member that cannot be asked may have acknowledged it (`node.registry.intents`)."""

    def __init__(self, member: str, digest: Digest, reason: str) -> None:
        super().__init__(
            f"blob {digest} may just have been pushed to member {member}, which cannot confirm that ({reason}). "
            "Retry, or push the image again."
        )


class BlobUnreachable(RegistryError):
    """A manifest needs a blob that only unreachable members have. They may return, or the client can push it again."""

    def __init__(self, digest: Digest) -> None:
        super().__init__(f"no reachable member has the blob {digest}. Retry, or push the image again.")


class ClientsRefused(RegistryError):
    """The node is a witness, may not use its blob store, or has the fault `refuse-clients` from a drill."""


class StateUnconfirmed(RegistryError):
    """No leader confirmed in time that this node's state is up to date, and no stale result may be served."""


class ConfirmationDelayed(StateUnconfirmed):
    """This member is not cut off, but its state was not confirmed in time, because the cluster is busy."""


class Problem(NamedTuple):
    """One thing that is wrong with a request. `field` is its path there, such as `resources[2].spec.copies`."""

    message: str
    field: str = ""


class ManagementError(RegistryError):
    """Base class of the errors of the management API. An error lists one or more problems."""

    status: ClassVar[int]
    code: ClassVar[str]

    def __init__(self, *problems: Problem | str) -> None:
        self.problems = tuple(Problem(problem) if isinstance(problem, str) else problem for problem in problems)
        super().__init__("; ".join(problem.message for problem in self.problems))


class InvalidRequest(ManagementError):
    """The request is malformed, or contradicts the cluster's configuration."""

    status = 400
    code = "INVALID"


class MemberUnknown(InvalidRequest):
    """The given names are not members of this cluster."""

    code = "UNKNOWN"

    def __init__(self, members: Collection[str]) -> None:
        super().__init__(f"not a member of this cluster: {', '.join(name[:63] for name in members)}")


class NotLoopback(ManagementError):
    """Authentication is off, and the request does not come directly from this machine."""

    status = 403
    code = "DENIED"


class NotFound(ManagementError):
    """The subject of the request does not exist."""

    status = 404
    code = "UNKNOWN"


class Conflict(ManagementError):
    """The state does not allow the request, or has changed since the client read it. Nothing was changed."""

    status = 409
    code = "CONFLICT"


class ChainBroken(Conflict):
    """An event or a checkpoint was altered, removed or moved."""


class Gone(ManagementError):
    """The request needs events that have been trimmed."""

    status = 410
    code = "EXPIRED"


class TooLarge(ManagementError):
    """The request, or the change that it would make, exceeds a size limit."""

    status = 413
    code = "TOO_LARGE"


class UnsupportedBody(ManagementError):
    """The request body is not declared as JSON."""

    status = 415
    code = "INVALID"


class TooManyRequests(ManagementError):
    """The gateway is serving its maximum number of management requests or streams."""

    status = 429
    code = "TOOMANYREQUESTS"


class ProviderUnavailable(ManagementError):
    """An identity provider cannot be reached, or its response cannot be used."""

    status = 503
    code = "UNAVAILABLE"


class ProviderBusy(ProviderUnavailable):
    """An identity provider has too many requests. Clients can cause that, so it does not count as an outage."""


class MemberUnreachable(ManagementError):
    """The member that the request names does not respond."""

    status = 503
    code = "UNAVAILABLE"


class NotDurable(ManagementError):
    """The blobs are not yet in as many regions as a durability rule requires. Nothing was changed."""

    status = 503
    code = "UNAVAILABLE"


class SecretUnavailable(ManagementError):
    """A secret cannot be encrypted or decrypted now."""

    status = 503
    code = "UNAVAILABLE"
