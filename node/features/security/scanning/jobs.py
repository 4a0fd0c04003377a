"""The three kinds of job. Content that is at fault leads to a stored failure, and any other error to a retry."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.errors import InvalidCommand, InvalidName
from consensus.model.names import Digest
from consensus.model.projects import NO_PROJECT, project_of
from consensus.state.commands.manifests import DeleteManifest
from consensus.state.commands.scans import (
    MAX_BODY_BYTES,
    FinishJob,
    Job,
    JobKind,
    JobPriority,
    Notice,
    NoticeType,
)
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ReadGrant
from node.errors import BlobUnknown, RegionDenied, RuleViolated
from node.features.security.inspection import model
from node.features.security.inspection.model import SEVERITIES, PackageList, Verification
from node.features.security.inspection.packages.package import within_limits
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits, find_syft
from node.features.security.scanning import queries
from node.features.security.scanning.adapter import scan_externally
from node.features.security.scanning.assignment import assign, choose_member
from node.features.security.scanning.findings import describe_advisories
from node.features.security.scanning.kinds import EXTERNAL_SCANNER
from node.features.security.scanning.members import find_unfit_members, members_with_syft
from node.features.security.scanning.metrics import FINISHED_JOBS
from node.features.security.scanning.results import (
    ALWAYS_RETRY,
    NO_SYFT,
    CheckedContent,
    ContentStatus,
    EarlierScan,
    ExternalReport,
    ScanResult,
    SignatureResult,
    stored_result,
    successful_scan,
)
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import SignerSet, claims_by_subject
from node.management.controllers import ControllerContext
from node.registry.artifacts import descriptor
from node.registry.checks import ContentDestination
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import OWN_SBOM_ANNOTATION, SIGNATURE_TYPE, ManifestInfo, may_be_image_config
from node.registry.purposes import Purpose
from node.runtime.disk_space import while_space_lasts
from node.runtime.launch import SCRATCH_DIRECTORY
from replication.placement.rules import denied_regions
from replication.stores import StoreError

CYCLONEDX_TYPE = "application/vnd.cyclonedx+json"
MAX_LAYERS = 256
MAX_SBOMS = 16  # In one attachment.
MAX_SIGNATURES_BYTES = 32 * 1024 * 1024  # In one attachment.
MAX_DOCUMENTS_BYTES = 128 * 1024 * 1024  # In one attachment.
MAX_CONFIG_BYTES = 4 * 1024 * 1024  # Of a chart, a model or a build cache.
VERIFY_LIMITS = ProcessLimits(seconds=60, memory_bytes=1024**3)


class _SyftMissing(Exception):
    """No member that may read the repository has syft."""


class _ManifestDeleted(Exception):
    """The job's repository has lost the manifest. Other repositories share its result, which must stay as it is."""


class _Inputs(NamedTuple):
    manifest: ManifestInfo | None
    settings: ScanSettings
    successor: str | None  # The member that must take over, if this region may no longer read the repository.


class _Outcome(NamedTuple):
    result: ScanResult | SignatureResult | ExternalReport
    event: NoticeType | None = None
    detail: str = ""
    packages: tuple[str, ...] = ()
    new_findings: str = ""  # Describes those that the last report of an external scanner lacked.


class JobRun:
    """One attempt at a job on this member."""

    def __init__(self, context: ControllerContext, job: Job) -> None:
        self._context = context
        self._job = job
        self._this_member = context.this_member
        self._scratch = context.config.data / SCRATCH_DIRECTORY
        self._fetch = partial(context.fetch_blobs, Purpose.SCAN, job.repository)

    async def run(self, *, is_last_attempt: bool) -> None:
        """Finish the job, or hand it over if a residency rule now denies this region, or only others have syft.

        Raises:
            StoreError, OSError, BlobUnknown: a blob is unavailable or this machine failed, before the last attempt.
            ConsensusError, RegistryError: the log failed.
        """
        priority = await self._context.read_local(lambda txn: queries.queued_priority(txn, self._job))
        if priority is None:
            return

        inputs = await self._context.read_local(self._load)
        self._settings = inputs.settings
        successor = inputs.successor
        if successor is None and self._lacks_syft(inputs.manifest):
            successor = await self._member_with_syft()
        if successor is not None:
            own_name = self._context.config.node.name
            await assign(self._context.proposer, [(self._job, successor)], JobPriority.BACKLOG, replaces=own_name)
            return

        try:
            await self._work(inputs.manifest, is_last_attempt=is_last_attempt)
        except _ManifestDeleted:
            await self._finish(None)

    def _lacks_syft(self, manifest: ManifestInfo | None) -> bool:
        is_image_scan = self._job.kind is JobKind.SCAN and manifest is not None and manifest.kind == "image"
        return is_image_scan and find_syft() is None

    async def _member_with_syft(self) -> str | None:
        """Return another member that has syft and may read the repository, or None."""
        cluster = self._context.cluster
        candidates = await members_with_syft(cluster) - await find_unfit_members(cluster)

        def choose(txn: ReadTxn) -> str:
            membership = get_membership(txn)
            members = {member.name for member in membership.members} if membership else set()
            return choose_member(txn, self._job, unreachable=members - candidates)

        return await self._context.read_local(choose) or None

    async def _work(self, manifest: ManifestInfo | None, *, is_last_attempt: bool) -> None:
        work = {JobKind.SCAN: self._scan, JobKind.SIGNATURE: self._verify, JobKind.EXTERNAL: self._ask_scanner}
        try:
            async with while_space_lasts(self._context.config):
                outcome = await work[self._job.kind](manifest) if manifest else None
            await self._finish(outcome)
        except _SyftMissing:
            await self._fail(NO_SYFT, is_temporary=True)
        except (InspectionFailed, InvalidName) as error:
            await self._fail(str(error), is_temporary=False)
        except InvalidCommand:
            await self._fail("the result is too large to store", is_temporary=False)
        except (StoreError, OSError, RegionDenied, BlobUnknown) as error:
            if not is_last_attempt:
                raise
            await self._fail(str(error), is_temporary=True)

    def _load(self, txn: ReadTxn) -> _Inputs:
        manifest = ManifestReader(txn, self._job.repository).get(self._job.digest)
        is_denied = self._this_member.region in denied_regions(txn.policy().policy, self._job.repository.value)
        successor = choose_member(txn, self._job) if manifest and is_denied else None
        return _Inputs(manifest, ScanSettings(txn), successor)

    def _earlier_result[R](self, txn: ReadTxn, result_type: type[R]) -> R | None:
        """Return the stored result of this job, or None if there is none. Raises _ManifestDeleted."""
        reader = ManifestReader(txn, self._job.repository)
        manifest = reader.get(self._job.digest)
        if manifest is None:
            raise _ManifestDeleted
        stored = stored_result(reader, manifest, self._job.kind, result_type, self._job.scanner)
        return stored.result if stored else None

    def _last_successful_scan(self, txn: ReadTxn) -> EarlierScan | None:
        if txn.resolve(self._job.repository, self._job.digest) is None:
            raise _ManifestDeleted
        return successful_scan(self._job, txn)

    async def _finish(self, outcome: _Outcome | None) -> None:
        job = self._job
        if outcome is None:
            await self._context.propose_or_raise(FinishJob(job, None))
            return

        detail = "".join(character if character.isprintable() else "?" for character in outcome.detail[:1000])
        resource = f"{EXTERNAL_SCANNER.name}/{job.scanner}" if job.kind is JobKind.EXTERNAL else ""
        notices: tuple[Notice, ...] = (
            (Notice(outcome.event, detail, job.repository, job.digest, resource),) if outcome.event else ()
        )
        if job.kind is JobKind.SIGNATURE and job.scanner not in (NO_PROJECT, project_of(job.repository.value)):
            notices = ()  # The target of a promotion must not create events in the source's project.
        if outcome.new_findings:
            notices += (Notice("vulnerability.found", outcome.new_findings, job.repository, job.digest, resource),)

        body = msgspec.msgpack.encode(outcome.result)
        claims = claims_by_subject(outcome.result) if isinstance(outcome.result, SignatureResult) else ()
        await self._context.propose_or_raise(FinishJob(job, body, outcome.packages, notices, claims))

        is_failure = outcome.event in ("scan.failed", "signature.rejected")
        FINISHED_JOBS.labels(job.kind.value, "failed" if is_failure else "ok").inc()

    async def _fail(self, reason: str, *, is_temporary: bool) -> None:
        outcome: _Outcome | None
        if self._job.kind is JobKind.SIGNATURE:
            # Earlier claims are still true. Without a fingerprint, the job is queued again.
            earlier = await self._context.read_local(self._earlier_verification)
            verification = Verification(earlier.verification.claims, rejected=(reason,))
            signers = "" if is_temporary else self._trust.fingerprint
            result = replace(earlier, signers=signers, verification=verification)
            outcome = _Outcome(result, "signature.rejected", reason)
        elif self._job.kind is JobKind.SCAN:
            outcome = await self._failed_scan(reason, is_temporary=is_temporary)
        else:
            # A scanner's outage must not block the images that it has passed.
            previous = await self._context.read_local(self._last_successful_report)
            report = replace(previous, rescan_error=reason) if previous else ExternalReport(error=reason)
            outcome = _Outcome(report, "scan.failed", reason)
        await self._finish(outcome)

    async def _failed_scan(self, reason: str, *, is_temporary: bool) -> _Outcome:
        """A successful scan stays, because a failure would block a running image in every repository that has it."""
        earlier = await self._context.read_local(self._last_successful_scan)
        if earlier is None:
            version = ALWAYS_RETRY if is_temporary else self._settings.policy_version
            return _Outcome(ScanResult(error=reason, policy_version=version), "scan.failed", reason)

        result = replace(earlier.result, rescan_error=reason)
        return _Outcome(result, "scan.failed", reason, tuple(row.url for row in earlier.packages))

    async def _scan(self, manifest: ManifestInfo) -> _Outcome | None:
        policy = self._settings.policy
        limits = ProcessLimits(policy.timeout_seconds, policy.max_memory_bytes, policy.max_unpacked_bytes + 2**26)
        if manifest.sbom_layers:
            return await self._read_sboms(manifest, limits)
        if manifest.kind != "image":
            return None

        inventory = await self._catalog(manifest, limits)
        sbom = await self._store_sbom(manifest, inventory) if policy.store_sbom else ""
        earlier = await self._context.read_local(self._last_successful_scan)
        if earlier and not sbom:  # Other repositories share the result and keep their SBOM.
            sbom = earlier.result.sbom

        result = ScanResult(not_covered=inventory.not_covered, os=inventory.os, engine=inventory.engine, sbom=sbom)
        return _Outcome(result, "scan.cataloged", f"{len(inventory.packages)} packages", inventory.packages)

    async def _read_sboms(self, manifest: ManifestInfo, limits: ProcessLimits) -> _Outcome:
        layers = manifest.sbom_layers
        packages: set[str] = set()
        notes: list[str] = []
        grants = await self._fetch([Digest.parse(layer.digest) for layer in layers[:MAX_SBOMS]])
        for layer, grant in zip(layers, grants, strict=False):
            async with aclosing(self._this_member.stream_blob(grant)) as stream:
                inventory = await model.READ_SBOM.run(layer.media_type or "", self._scratch, limits, stream)
            packages.update(inventory.packages)
            notes += inventory.not_covered

        if len(layers) > MAX_SBOMS:
            notes.append(f"Only its first {MAX_SBOMS} documents are read.")
        urls, not_covered = within_limits(packages, notes)
        return _Outcome(ScanResult(not_covered=not_covered), packages=urls)

    async def _catalog(self, image: ManifestInfo, limits: ProcessLimits) -> PackageList:
        program = find_syft()
        if program is None:
            raise _SyftMissing
        if len(image.layers) > MAX_LAYERS:
            raise InspectionFailed(f"the image has {len(image.layers)} layers, and the limit is {MAX_LAYERS}")

        layers = tuple(model.Layer(layer.digest, layer.size) for layer in image.layers if not layer.is_foreign)
        grants = await self._fetch([Digest.parse(layer.digest) for layer in layers])
        request = model.ImageRequest(str(image.digest), layers, program, self._settings.policy.max_unpacked_bytes)
        async with aclosing(self._concatenate(grants)) as stream:
            inventory = await model.CATALOG_IMAGE.run(request, self._scratch, limits, stream)

        foreign = [layer for layer in image.layers if layer.is_foreign]
        notes = [f"layer {layer.digest[:19]} is a foreign layer, which is not read" for layer in foreign]
        return replace(inventory, not_covered=(*inventory.not_covered, *notes[:5]))

    async def _store_sbom(self, image: ManifestInfo, inventory: PackageList) -> str:
        """Attach the SBOM in place of earlier ones. Return its manifest's digest, or "" if a quota is full."""
        repository = self._job.repository
        writer = self._context.artifacts
        assert writer
        try:
            blob = await writer.put_blob(repository, inventory.sbom)
            layer = descriptor(CYCLONEDX_TYPE, blob, len(inventory.sbom))
            digest = await writer.put_artifact(
                repository,
                CYCLONEDX_TYPE,
                [{**layer, "annotations": {"org.opencontainers.image.title": "sbom.cdx.json"}}],
                subject=descriptor(image.media_type, image.digest, image.size_bytes),
                annotations={OWN_SBOM_ANNOTATION: inventory.engine},
            )
        except RuleViolated:
            return ""

        for old in await self._context.read_local(partial(self._obsolete_sboms, digest)):
            await self._context.proposer.propose(DeleteManifest(repository, old))
        return str(digest)

    def _obsolete_sboms(self, current: Digest, txn: ReadTxn) -> list[Digest]:
        repository = self._job.repository
        image = self._job.digest
        if not txn.resolve(repository, image):  # It was deleted during the scan.
            return [current]

        sboms = txn.referrers(repository, image, CYCLONEDX_TYPE, None, 100)
        return [sbom.digest for sbom in sboms if sbom.digest != current and OWN_SBOM_ANNOTATION in sbom.annotations]

    @property
    def _trust(self) -> SignerSet:
        """The signers of a verification, whose `scanner` names their project."""
        return self._settings.signers.of(self._job.scanner)

    async def _verify(self, manifest: ManifestInfo) -> _Outcome | None:
        """Check an attachment's content and verify its signatures, as far as its earlier result lacks either."""
        if manifest.is_known_artifact:
            content = await self._check_config(manifest)
            return _Outcome(SignatureResult(signers="", verification=Verification(), content=content))
        if manifest.kind != "attachment":  # It was pushed again with another type, but repositories share the result.
            return None

        result = await self._context.read_local(self._earlier_verification)
        if result.content.status is not ContentStatus.AS_DECLARED and self._trust.project == NO_PROJECT:
            problem = await self._check_content(manifest)
            status = ContentStatus.NOT_AS_DECLARED if problem else ContentStatus.AS_DECLARED
            result = replace(result, content=CheckedContent(status, problem))

        fingerprint = self._trust.fingerprint
        is_verified = result.is_current(fingerprint, clock.cluster_ms()) and bool(result.verification.claims)
        if is_verified or not fingerprint or not manifest.has_signatures:
            return _Outcome(result)

        try:
            found = await self._verify_signatures(manifest)
        except InspectionFailed as error:
            found = Verification(rejected=(str(error),))
        claims = [f"{claim.type} of {claim.subjects[0]} by {claim.identity}" for claim in found.claims]
        event: NoticeType = "signature.verified" if claims else "signature.rejected"
        result = replace(result, signers=fingerprint, verification=found)
        return _Outcome(result, event, "; ".join(claims or found.rejected))

    def _earlier_verification(self, txn: ReadTxn) -> SignatureResult:
        return self._earlier_result(txn, SignatureResult) or SignatureResult(signers="", verification=Verification())

    async def _check_content(self, attachment: ManifestInfo) -> str:
        """Return why an attachment has content other than documents, or ""."""
        assert attachment.config
        blobs = [attachment.config, *attachment.layers]
        if sum(blob.size for blob in blobs) > MAX_DOCUMENTS_BYTES:
            return f"its layers are larger than {MAX_DOCUMENTS_BYTES // 1024**2} MiB, which is the limit for documents"

        request = model.AttachmentBlobs(
            config_bytes=attachment.config.size,
            layer_bytes=tuple(layer.size for layer in attachment.layers),
            layer_digests=tuple(layer.digest for layer in attachment.layers),
        )
        grants = await self._fetch([Digest.parse(blob.digest) for blob in blobs])
        try:
            async with aclosing(self._concatenate(grants)) as stream:
                return await model.CHECK_DOCUMENTS.run(request, self._scratch, VERIFY_LIMITS, stream)
        except InspectionFailed as error:
            return f"its layers cannot be read: {error}"

    async def _check_config(self, artifact: ManifestInfo) -> CheckedContent:
        """Check that no runtime can start a chart, a model or a build cache."""
        assert artifact.config
        if artifact.config.size > MAX_CONFIG_BYTES:
            reason = f"its config is larger than {MAX_CONFIG_BYTES // 1024**2} MiB"
            return CheckedContent(ContentStatus.NOT_AS_DECLARED, reason)

        (grant,) = await self._fetch([Digest.parse(artifact.config.digest)])
        config = await self._this_member.read_blob(grant, MAX_CONFIG_BYTES)
        if await asyncio.to_thread(may_be_image_config, config):
            return CheckedContent(ContentStatus.NOT_AS_DECLARED, "its config has a rootfs, or is not a JSON object")
        return CheckedContent(ContentStatus.AS_DECLARED)

    async def _concatenate(self, grants: list[ReadGrant]) -> AsyncGenerator[bytes]:
        for grant in grants:
            async with aclosing(self._this_member.stream_blob(grant)) as stream:
                async for chunk in stream:
                    yield chunk

    async def _verify_signatures(self, manifest: ManifestInfo) -> Verification:
        """Verify the first signatures that fit the limit, so that appending one cannot invalidate the others."""
        signatures = [layer for layer in manifest.layers if layer.has_type(SIGNATURE_TYPE)]
        totals = accumulate(layer.size for layer in signatures)
        layers = [layer for layer, total in zip(signatures, totals, strict=True) if total <= MAX_SIGNATURES_BYTES]
        if not layers:
            raise InspectionFailed(f"the signature is larger than {MAX_SIGNATURES_BYTES // 1024**2} MiB")

        grants = await self._fetch([Digest.parse(layer.digest) for layer in layers])
        evidence = []
        for layer, grant in zip(layers, grants, strict=True):
            annotations = {name: layer.annotation(name) for name in layer.annotations or ()}
            content = await self._this_member.read_blob(grant, layer.size)
            evidence.append(model.Evidence(layer.media_type or "", annotations, content))

        request = model.VerifyRequest(tuple(evidence), str(manifest.subject or ""), self._trust.signers)
        return await model.VERIFY.run(request, self._scratch, VERIFY_LIMITS)

    async def _ask_scanner(self, manifest: ManifestInfo) -> _Outcome | None:
        job = self._job
        scanner = (await self._context.resources(EXTERNAL_SCANNER)).get(job.scanner)
        if scanner is None or manifest.kind != "image":
            return None

        requester = self._context.requester(Purpose.EXTERNAL_SCAN)
        target = ContentDestination(scanner.region or "", name=job.scanner)
        try:
            await self._context.checks.authorize_read(
                requester, job.repository, manifest=job.digest, destination=target
            )
        except RegionDenied:
            return None

        previous = await self._context.read_local(self._last_successful_report)
        report = await scan_externally(
            self._context.config, scanner, job.repository.value, str(job.digest), manifest.media_type
        )
        if previous:
            report = _with_found_times(report, previous, clock.cluster_ms())
        if len(msgspec.msgpack.encode(report)) > MAX_BODY_BYTES:
            without_summaries = tuple(replace(finding, summary="") for finding in report.findings)
            report = replace(report, findings=without_summaries)

        worst = max((finding.severity for finding in report.findings), key=SEVERITIES.index, default="none")
        detail = f"{len(report.findings)} findings; the highest severity is {worst}"
        return _Outcome(report, "scan.completed", detail, new_findings=_new_findings(report, previous or report))

    def _last_successful_report(self, txn: ReadTxn) -> ExternalReport | None:
        report = self._earlier_result(txn, ExternalReport)
        return report if report and not report.error else None


def _new_findings(report: ExternalReport, previous: ExternalReport) -> str:
    """Describe the findings that are new or have another severity, or return "" if there are none."""
    known = {(finding.id, finding.severity) for finding in previous.findings}
    current = {(finding.id, finding.severity) for finding in report.findings}
    added = [model.Advisory(name, severity=severity) for name, severity in current - known]
    return describe_advisories(added)


def _with_found_times(report: ExternalReport, previous: ExternalReport, now_ms: int) -> ExternalReport:
    """Give each finding its time from the previous report, or `now_ms` if it is new or has a higher severity."""
    ratings = defaultdict[tuple[str, str], list[tuple[model.Severity, int]]](list)
    for known in previous.findings:
        ratings[known.id, known.package] += [(known.severity, known.found_ms), *known.lower_ratings_ms]

    findings = []
    for finding in report.findings:
        found_ms, lower_ratings_ms = model.rating_times(finding.severity, ratings[finding.id, finding.package], now_ms)
        findings.append(replace(finding, found_ms=found_ms, lower_ratings_ms=lower_ratings_ms))
    return replace(report, findings=tuple(findings))
