"""The steps of a pull check that depend on the image. They call `ContentChecks.authorize_read`, as a pull does."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, Reference, RepositoryName
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, UNAUTHENTICATED, UNRESTRICTED, Action, Caller
from node.errors import ImageRefused, ManifestUnknown, NotFound, RegionDenied, TooLarge
from node.features.reports.check.results import PullStep
from node.features.reports.platforms import images_by_platform, require_platform
from node.features.security.admission.api import AdmissionStatus, admission_status
from node.features.security.admission.blocks.lookup import blob_block_reason, block_reason
from node.features.security.admission.gate import enforce, verdict_for
from node.features.security.admission.kinds import admission_policies
from node.features.security.admission.verdict import Criteria, Verdict, decide
from node.features.security.scanning.settings import ScanSettings
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo
from node.registry.purposes import Exemption, Purpose, Requester
from node.registry.upstreams import UpstreamAccess
from node.schemas.replication import MAX_DIGESTS
from node.telemetry.audit import no_audit

MAX_PLATFORMS = 32


@dataclass
class PulledContent:
    """The step "image", and the content that a client would request.

    Attributes:
        manifests: The requested manifest, followed by the selected images of an index. Empty if it is not stored.
        blobs: The sizes in bytes by digest.
    """

    step: PullStep
    manifests: list[Digest] = field(default_factory=list)
    blobs: dict[str, int] = field(default_factory=dict)
    not_checked: set[str] = field(default_factory=set)


class CheckedAdmission(NamedTuple):
    """The step "admission", and the status of the requested manifest if the sender of the request may see it."""

    step: PullStep
    status: AdmissionStatus | None


def find_content(
    upstreams: UpstreamAccess, repository: RepositoryName, reference: Reference, platform: str, txn: ReadTxn
) -> PulledContent:
    """Look up an image without asking its upstream. Run this in a thread."""
    is_cached = upstreams.is_cached(repository, txn)
    view = txn.resolve(repository, reference)
    if view is None:
        return PulledContent(_not_stored(str(ManifestUnknown(repository, reference)), is_cached=is_cached))

    content = PulledContent(PullStep("image", "passed", f"it is {repository}@{view.digest}"), [view.digest])
    if upstreams.fresh_until(txn, repository, reference) is not None:
        content.not_checked.add("whether the tag has moved at the repository's Upstream")
    try:
        _add_images(content, ManifestReader(txn, repository), platform)
    except NotFound as error:
        content.step = _not_stored(str(error), is_cached=is_cached)
    except TooLarge as error:
        content.step = PullStep("image", "unknown", str(error))
    return content


def _not_stored(reason: str, *, is_cached: bool) -> PullStep:
    if is_cached:
        detail = "it is not cached yet. A pull would fetch it from the repository's Upstream, which a check never asks."
        return PullStep("image", "unknown", detail)
    return PullStep("image", "refused", reason)


def _add_images(content: PulledContent, reader: ManifestReader, platform: str) -> None:
    root = reader.get(content.manifests[0])
    assert root
    if root.kind != "index":
        _add_blobs(content, reader, root)
        return

    by_platform = images_by_platform(reader, root.digest)
    images = [by_platform[require_platform(by_platform, platform)]] if platform else list(by_platform.values())
    if len(images) > MAX_PLATFORMS:
        raise TooLarge(f"the index has more than {MAX_PLATFORMS} images. Check one platform.")
    if not platform and reader.absent_entries(root.digest):
        detail = "some platforms of the index are not stored in this registry. Check the platform that you need."
        content.step = PullStep("image", "warning" if images else "unknown", detail)
    if len(images) > 1:
        content.not_checked.add(f"the client's platform: the result and the sizes cover all {len(images)} platforms")

    for image in images:
        content.manifests.append(image.digest)
        _add_blobs(content, reader, image)


def _add_blobs(content: PulledContent, reader: ManifestReader, image: ManifestInfo) -> None:
    if image.config is None:
        content.not_checked.add("the blobs of a manifest whose format is unknown")
        return

    descriptors = {descriptor.digest: descriptor for descriptor in (image.config, *image.layers)}
    if len(descriptors.keys() | content.blobs.keys()) > MAX_DIGESTS:
        raise TooLarge(f"the image has more than {MAX_DIGESTS} blobs, which is too many to check")
    for digest, descriptor in descriptors.items():
        if descriptor.is_foreign:
            content.not_checked.add("foreign layers, which clients download from other servers")
            continue
        blob = reader.txn.blob(reader.repository, Digest.parse(digest))
        if blob is None:
            raise NotFound(f"its blob {digest} is not in the repository. Push the image again.")
        content.blobs[digest] = blob.size_bytes


async def check_residency(services: Services, repository: RepositoryName, region: str) -> PullStep:
    """Apply the residency rules as a member in `region` would."""
    checks = replace(services.registry.checks, region=region)
    try:
        await checks.authorize_read(Requester(Purpose.PULL, UNRESTRICTED, no_audit), repository, dry_run=True)
    except RegionDenied as error:
        return PullStep("residency", "refused", str(error))
    return PullStep("residency", "passed", f"no ResidencyRule keeps the repository out of region {region}")


async def check_admission(
    services: Services, caller: Caller, repository: RepositoryName, manifests: list[Digest]
) -> CheckedAdmission:
    """Apply the admission policies to each manifest of a pull. A caller who may not pull gets the general verdict."""
    shows_status = services.caller.allows(Action.PULL, repository.value)
    verdict, status = await read_in_background(
        services, partial(_read_admission, repository, manifests[0], shows_status)
    )
    admission = _ReadOnlyAdmission(services, {manifests[0]: verdict})
    return CheckedAdmission(await _admission_step(services, admission, caller, repository, manifests), status)


async def _admission_step(
    services: Services,
    admission: _ReadOnlyAdmission,
    caller: Caller,
    repository: RepositoryName,
    manifests: list[Digest],
) -> PullStep:
    puller = caller if caller.allows(Action.PULL, repository.value) else _Reader()
    requester = Requester(Purpose.PULL, puller, no_audit).exempt(Exemption.MOVES_NO_BLOB_DATA)
    checks = replace(services.registry.checks, admission=admission)

    warning = ""
    try:
        for digest in manifests:
            grant = await checks.authorize_read(requester, repository, manifest=digest, dry_run=True)
            warning = warning or grant.warning
    except ImageRefused as error:
        if error.is_pending:
            detail = f"{error.reason}. A pull would wait a few seconds for the result, and be refused without it."
            return PullStep("admission", "unknown", detail)
        return PullStep("admission", "refused", error.reason)

    if any(verdict.enforced for verdict in admission.verdicts):
        return PullStep("admission", "warning", f"only the permission pull-unverified allows the pull: {warning}")
    notes = [f"{warning} (mode: warn)"] if warning else []
    deadlines = [verdict.admitted_until for verdict in admission.verdicts if verdict.admitted_until]
    if deadlines:
        notes.append(f"the image will be blocked at {min(deadlines)}, when a grace period ends")
    if notes:
        return PullStep("admission", "warning", "; ".join(notes))
    if admission.policies:
        return PullStep("admission", "passed", f"the image meets AdmissionPolicy {', '.join(admission.policies)}")
    return PullStep("admission", "passed", "no AdmissionPolicy selects the repository")


class _Reader(Caller):
    """A caller who may pull, and do nothing else."""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return action is Action.PULL


class _ReadOnlyAdmission:
    """An `AdmissionCheck` that requests no scans, counts no violations, and keeps its verdicts."""

    block_reason = staticmethod(block_reason)
    blob_block_reason = staticmethod(blob_block_reason)

    def __init__(self, services: Services, known: dict[Digest, Verdict]) -> None:
        self._services = services
        self._known = known
        self.verdicts: list[Verdict] = []
        self.policies: list[str] = []

    def admitted_until(self, txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int | None:
        selecting = admission_policies(txn).of(repository.value)
        self.policies = sorted(name for name, policy in selecting.items() if policy.has_conditions)
        return 0 if selecting else None

    async def check(
        self,
        repository: RepositoryName,
        digest: Digest,
        name: str,
        *,
        target: str = "",
        caller: Caller = UNAUTHENTICATED,
        is_pull: bool = True,
    ) -> str:
        verdict = self._known.get(digest)
        if verdict is None:
            verdict, _ = await read_in_background(self._services, partial(_read_admission, repository, digest, False))
        verdict = verdict_for(caller, repository, verdict)
        subject = name if self.verdicts else "the image"  # The later manifests are the platforms of an index.
        self.verdicts.append(verdict)
        return enforce(verdict, subject, is_exempt=caller.is_exempt_from_admission(repository.value))


def _read_admission(
    repository: RepositoryName, digest: Digest, with_status: bool, txn: ReadTxn
) -> tuple[Verdict, AdmissionStatus | None]:
    policies = admission_policies(txn).of(repository.value)
    criteria = Criteria(policies, ScanSettings(txn), clock.cluster_ms(), use="pull")
    inputs = criteria.new_inputs(txn, repository)
    verdict = decide(criteria, repository, digest, txn, inputs)

    status = None
    if with_status and txn.resolve(repository, digest):
        with suppress(TooLarge):  # The verdict reports that.
            status = admission_status(criteria._replace(use="report"), digest, inputs)
    return verdict, status
