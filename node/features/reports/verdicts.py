"""The verdict, the findings and the signature of each image in a list."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Literal, NamedTuple
from weakref import WeakKeyDictionary

from consensus.model.caches import make_room
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.resources import mod_index_for
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster.this_member import ThisMember
from node.errors import RegionDenied, TooLarge
from node.features.security.admission.gate import describe_violations
from node.features.security.admission.kinds import admission_policies
from node.features.security.admission.queries import last_changes
from node.features.security.admission.verdict import Criteria, Verdict, decide
from node.features.security.inspection.model import Severity
from node.features.security.scanning.report import ScanReport
from node.features.security.scanning.settings import SETTINGS_KINDS, ScanSettings
from node.features.security.scanning.verdict_inputs import VerdictInputs
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.checks import denying_rules
from node.registry.images.manifests import SIGNATURE_WORDS
from node.schemas.api import DigestsQuery, Time
from node.schemas.base import Schema

MAX_IMAGES = 100
PAGE_SECONDS = 0.5  # After this long, a request starts on no further image.
MAX_CACHED = 20_000  # An eviction must leave room for all images that the security totals check.
CACHE_MS = 30_000  # Advisories become stale, and signatures expire, without any change to the state.

VerdictState = Literal["no_policy", "admitted", "warned", "pending", "blocked"]
ScanState = Literal["complete", "incomplete", "not_scanned", "failed", "not_applicable"]
SignatureState = Literal["verified", "attested", "pending", "unverified", "none", "unknown"]


class ImageVerdict(Schema, frozen=True):
    """The admission verdict on an image, with a summary of its scan and its signatures.

    Attributes:
        verdict: "pending" if the image is refused until a scan or a verification has finished, and "warned" if it
            breaks only policies in warn mode. `reason` names the policies.
        admitted_until: The time from which the image is refused, if only a grace period admits it.
        scan: "not_applicable" for a chart, a model or a build cache. Otherwise, unless this is "complete", the image
            may have findings that `findings` does not count.
        findings: The number of findings by severity, without zeros and without suppressed findings.
        suppressed: The number of findings that an exception or a VEX statement suppresses.
        stale_advisories: The age of the advisories behind the findings and the verdict, where it is above the limit.
        signature: "verified" if a signer that a policy trusts has signed the image, and "attested" if such a signer
            made only an attestation. "unverified" if one is merely attached. "unknown" if there are too many to read.
        blocked_digest: The digest to unblock, if `meridian image block` has stopped the image.
    """

    digest: str
    verdict: VerdictState
    reason: str
    admitted_until: Time | None
    scan: ScanState
    findings: dict[Severity, int]
    signature: SignatureState
    suppressed: int = 0
    stale_advisories: tuple[str, ...] = ()
    blocked_digest: str | None = None

    @property
    def is_admitted(self) -> bool:
        """Whether the admission policies let clients pull the image now."""
        return self.verdict not in ("blocked", "pending")


class ImageVerdicts(Schema, frozen=True):
    """The verdicts on some images of one repository. `next` is always null.

    Attributes:
        region_refusal: The reason why this region refuses all pulls from the repository, or "".
    """

    items: tuple[ImageVerdict, ...]
    next: str | None
    region_refusal: str = ""


class _Cached(NamedTuple):
    version: object
    valid_ms: range
    summary: ImageVerdict


# An open page asks for the same images every few seconds. Only the thread of `read_in_background` uses the entries.
_CACHES = WeakKeyDictionary[ThisMember, dict[tuple[RepositoryName, Digest], _Cached]]()


@operation("GET", "/verdicts/{repository}", Action.PULL)
async def list_verdicts(services: Services, query: DigestsQuery) -> ImageVerdicts:
    """Get the verdicts, findings and signatures of several images. This requests no scans.

    An image is left out if it does not exist, or once the request has taken half a second. Ask again for the rest.
    """
    repository, digests = query.parse()
    region = services.this_member.region

    def read(txn: ReadTxn) -> ImageVerdicts:
        found = read_verdicts(txn, services, repository, digests)
        rules = denying_rules(txn, repository, region)
        return ImageVerdicts(tuple(found.values()), None, str(RegionDenied(repository, region, rules)) if rules else "")

    return await read_in_background(services, read)


def read_verdicts(
    txn: ReadTxn, services: Services, repository: RepositoryName, digests: Iterable[Digest]
) -> dict[Digest, ImageVerdict]:
    """Summarize existing images in order: at least one, and more for PAGE_SECONDS. Call it in `read_in_background`."""
    existing = [digest for digest in dict.fromkeys(digests) if txn.resolve(repository, digest)]
    deadline = clock.monotonic() + PAGE_SECONDS

    found = {}
    for digest, verdict in zip(existing, summarize_images(txn, services, repository, existing), strict=True):
        found[digest] = verdict
        if clock.monotonic() > deadline:
            break
    return found


def summarize_images(
    txn: ReadTxn, services: Services, repository: RepositoryName, existing: Iterable[Digest]
) -> Iterator[ImageVerdict]:
    """Yield the verdict on each of some existing images. Call it in `read_in_background`."""
    cache = _CACHES.setdefault(services.this_member, {})
    settings_index = mod_index_for(txn, SETTINGS_KINDS, project_of(repository.value))
    version = (txn.generation, last_changes(txn, repository), settings_index, txn.kind_mod_index(FEED_KIND))
    now_ms = clock.cluster_ms()
    criteria = None

    for digest in existing:
        cached = cache.get((repository, digest))
        if cached is None or cached.version != version or now_ms not in cached.valid_ms:
            criteria = criteria or Criteria(admission_policies(txn).of(repository.value), ScanSettings(txn), now_ms)
            inputs = criteria.new_inputs(txn, repository)
            verdict = decide(criteria, repository, digest, txn, inputs)
            expires_ms = min(verdict.expires_ms, now_ms + CACHE_MS)
            summary = _summarize(inputs, digest, criteria, verdict)
            cached = _Cached(version, range(now_ms, expires_ms), summary)
            make_room(cache, MAX_CACHED, lambda key, _: project_of(key[0].value))
            cache[repository, digest] = cached
        yield cached.summary


def scan_state(report: ScanReport) -> ScanState:
    """Return how much of an image its report covers."""
    if report.status == "failed":
        return "failed"
    if report.status == "not_applicable":
        return "not_applicable"
    if report.scanned is None:
        return "not_scanned"
    is_complete = report.status == "completed" and report.can_have_findings and not report.gaps
    return "complete" if is_complete else "incomplete"


def _summarize(inputs: VerdictInputs, digest: Digest, criteria: Criteria, verdict: Verdict) -> ImageVerdict:
    signature: SignatureState = "unknown"
    scan: ScanState = "failed"
    findings = {}
    suppressed = 0
    stale_advisories: tuple[str, ...] = ()
    with suppress(TooLarge):
        signature = _signature_state(inputs, digest)
    with suppress(TooLarge):
        report = inputs.builder(digest).report
        scan = scan_state(report)
        findings = {severity: count for severity, count in report.counts.items() if count}
        suppressed = len(report.suppressed)
        stale_advisories = tuple(gap.detail for gap in report.gaps if gap.reason == "stale_feed")

    return ImageVerdict(
        digest=str(digest),
        verdict=_verdict_state(verdict) if verdict.violations or _has_conditions(criteria) else "no_policy",
        reason=describe_violations(verdict.enforced or verdict.violations),
        admitted_until=verdict.admitted_until,
        scan=scan,
        findings=findings,
        signature=signature,
        suppressed=suppressed,
        stale_advisories=stale_advisories,
        blocked_digest=verdict.block.digest if verdict.block else None,
    )


def _verdict_state(verdict: Verdict) -> VerdictState:
    if verdict.enforced:
        return "pending" if verdict.is_pending else "blocked"
    return "warned" if verdict.violations else "admitted"


def _signature_state(inputs: VerdictInputs, digest: Digest) -> SignatureState:
    reader = inputs.reader
    trusted_types = set[str]()
    is_pending = False
    for trust in inputs.settings.signers_of(reader.repository.value):
        found = inputs.claims(digest, trust)
        trusted_types.update(claim.type for claim in found.claims if trust.ids.intersection(claim.signers))
        is_pending = is_pending or bool(found.pending)

    if "signature" in trusted_types:
        return "verified"
    if is_pending:
        return "pending"
    if trusted_types:
        return "attested"
    for subject in reader.with_ancestors(digest):
        attachments = reader.for_attachments.attachments(subject, SIGNATURE_WORDS)
        if any(attachment.has_signatures for attachment in attachments):
            return "unverified"
    return "none"


def _has_conditions(criteria: Criteria) -> bool:
    """Return whether any policy judges an image. The blocks of other images do not."""
    return any(policy.has_conditions for policy in criteria.policies.values())
