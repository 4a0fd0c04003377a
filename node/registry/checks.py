"""The authorization of all content that enters or leaves a repository (docs/contributing/internals/content-checks.md).

`ContentChecks.authorize_read` and `ContentChecks.authorize_add` apply access, residency, admission, quotas and audit.
Opening a blob needs the `ReadGrant` that only the first of them returns.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import RESIDENCY_KIND, ReplicationPolicy, ResidencyRule
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.model.projects import project_of
from consensus.model.residency import DeniedRegions
from consensus.model.rules import ProjectSettings
from consensus.proposer import current_actor
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn, StateReader
from node.access import ALL_REPOSITORIES, AccessDenied, Action, ReadGrant
from node.errors import BlobUnknown, ImageRefused, RegionDenied, RuleViolated, StateUnconfirmed, TargetLessRestricted
from node.metadata.background_reads import LocalReader
from node.metadata.consistency import LinearizableReader
from node.registry.admission import AdmissionCheck
from node.registry.purposes import ContentCheck, Purpose, Requester
from node.registry.rules import Addition, allowed_blob_bytes, check_additions, require_project
from node.registry.unrestricted import UnrestrictedRepositories
from node.telemetry.audit import AuditType
from replication.placement.rules import denied_regions

REFUSALS = (AccessDenied, ImageRefused, RegionDenied, TargetLessRestricted, RuleViolated)
ROLLBACK_ACTIONS = (Action.PULL, Action.PUSH, Action.DELETE)

_RECORDED_NOTE = "The audit files have a record of this denial."


class ContentDestination(NamedTuple):
    """The place to which content goes.

    Attributes:
        region: Its region. None means this member's, and "" an unknown one, which every residency rule denies.
        repository: The repository of this registry that receives the content, if any.
        name: The name of a mirror's target, a scanner or a similar system, for audit records.
    """

    region: str | None = None
    repository: RepositoryName | None = None
    name: str = ""


HERE = ContentDestination()


class AddGrant(NamedTuple):
    """The result of `authorize_add`.

    Attributes:
        blob_bytes: The size up to which an arriving blob needs no further check. It can be infinite.
        warnings: The admission policies in warn mode that a copied image does not meet, by target and digest.
    """

    blob_bytes: float
    warnings: dict[tuple[RepositoryName, Digest], str]


@dataclass(frozen=True, slots=True)
class ContentChecks:
    """The checks of a process in `region`.

    Attributes:
        read_local: Reads this member's state. That has all acknowledged rules once the request has made a linearizable
            read, such as the lookup of the content.
        confirm: Makes a linearizable read, with which a gateway confirms a refusal.
        admission: The source of verdicts. It can be None if only blobs are read, or if the purposes are exempt.
        unrestricted: The repositories whose arriving blobs need no check of the state.
        reserved: The additions for which `reserving` is holding quota.
    """

    region: str
    read_local: LocalReader
    confirm: LinearizableReader | None = None
    admission: AdmissionCheck | None = None
    unrestricted: UnrestrictedRepositories | None = None
    reserved: list[Addition] = field(default_factory=list)

    async def authorize_read(
        self,
        requester: Requester,
        repository: RepositoryName,
        *,
        manifest: Digest | None = None,
        blob: Digest | None = None,
        tag: str = "",
        destination: ContentDestination = HERE,
        dry_run: bool = False,
    ) -> ReadGrant:
        """Authorize reading a manifest, a blob or, without either, the repository as a whole.

        A refusal is recorded in the audit files. So is the read, unless it is a `dry_run`.

        Raises:
            AccessDenied: the caller may not pull from the repository.
            BlobUnknown: the repository does not have the blob, even if one of its manifests names it.
            RegionDenied, TargetLessRestricted: a residency rule denies this region or the destination.
            ImageRefused: an admission policy blocks the manifest, or only blocked images have the blob.
        """
        digest = manifest or blob
        is_pull = requester.purpose in (Purpose.PULL, Purpose.RESOLVE)

        def check_state(txn: ReadTxn) -> bool:
            self._check_residency(txn, requester, repository, destination)
            if blob and requester.needs(ContentCheck.OWNERSHIP) and txn.blob(repository, blob) is None:
                raise BlobUnknown(repository, blob)
            if blob and requester.needs(ContentCheck.ADMISSION) and (reason := self.blob_block(txn, repository, blob)):
                raise ImageRefused(f"{repository}@{blob} belongs only to a blocked image: {reason}")
            if manifest and requester.needs(ContentCheck.ADMISSION):
                until_ms = self._verdicts.admitted_until(txn, repository, manifest)
                return until_ms == 0 if is_pull else until_ms is not None
            return False

        warning = ""
        with _recording_denial(requester, repository.value, destination, tag=tag, digest=str(digest or "")):
            requester.caller.authorize(Action.PULL, repository.value)
            needs_verdict = await self._decide(check_state)
            if manifest and needs_verdict:
                name = f"{repository}:{tag}" if tag else f"{repository}@{manifest}"
                warning = await self._verdicts.check(
                    repository, manifest, name, caller=requester.caller, is_pull=is_pull
                )

        if not dry_run:
            record_read(
                requester, repository, manifest=manifest, blob=blob, tag=tag, destination=destination, warning=warning
            )
        return ReadGrant(repository, blob, warning)

    async def authorize_add(
        self,
        requester: Requester,
        *additions: Addition,
        destination: ContentDestination = HERE,
        linearizable: bool = False,
    ) -> AddGrant:
        """Authorize making all of the additions together. Their blob data goes through this member to `destination`.

        A refusal is recorded in the audit files. The state machine records the change as events, and checks tag rules
        and quotas again, because regions can race. Set `linearizable` if the request has made no such read yet.

        Raises:
            AccessDenied: the caller may not push to a repository.
            RegionDenied: a residency rule denies this region or the destination.
            RuleViolated: a quota or a tag rule forbids the additions, or their project must exist and does not.
            ImageRefused: a copied image does not meet the admission policies of its new repository.
            StateUnconfirmed: a linearizable read failed.
        """
        actions = ROLLBACK_ACTIONS if requester.purpose is Purpose.ROLLBACK else (Action.PUSH,)
        for addition in additions:
            require_access(requester, addition.repository.value, *actions)

        account = current_actor.get().name
        is_upload = len(additions) == 1 and additions[0].is_only_blob and destination is HERE
        known = self.unrestricted
        if is_upload and known and known.includes(additions[0].repository, account, linearizable=linearizable):
            return AddGrant(math.inf, {})

        reserved = tuple(self.reserved)  # Requests that come later must count this one, and not the reverse.
        expects_manifest = requester.purpose is not Purpose.CACHE_BLOB

        def check_state(txn: ReadTxn) -> float:
            for addition in additions:
                self._check_residency(txn, requester, addition.repository, destination)
                _check_project(txn, requester, addition.repository)
            check_additions(additions, txn)
            return allowed_blob_bytes(
                additions, txn, expects_manifest=expects_manifest, reserved=reserved, account=account
            )

        async with self.recording_refusal(requester, [addition.repository for addition in additions]):
            blob_bytes = await self._decide(check_state, linearizable=linearizable)
        return AddGrant(blob_bytes, await self._admit_copies(requester, additions))

    def may_wait(self, repository: RepositoryName) -> bool:
        """Return whether a linearizable check of an upload may have to wait until the local state has caught up."""
        return self.unrestricted is None or not self.unrestricted.is_current(repository, current_actor.get().name)

    @asynccontextmanager
    async def reserving(self, requester: Requester, addition: Addition) -> AsyncIterator[None]:
        """Call `authorize_add` for an arriving blob, and hold its quota in this process while the block commits it."""
        self.reserved.append(addition)
        try:
            await self.authorize_add(requester, addition)
            yield
        finally:
            self.reserved.remove(addition)

    @asynccontextmanager
    async def recording_refusal(self, requester: Requester, targets: Collection[RepositoryName]) -> AsyncIterator[None]:
        """Record a refusal that the block raises, once for each of the change's targets that it concerns."""
        try:
            yield
        except REFUSALS as error:
            names = sorted({target.value for target in targets})
            if isinstance(error, RuleViolated) and error.violation.repository:
                names = [error.violation.repository]
            elif isinstance(error, RuleViolated):  # The quota of an account can concern all of the targets.
                names = [name for name in names if project_of(name) == error.violation.rule] or names
            for name in names:
                _record_denial(error, requester, name, HERE)
            raise

    def why_not_move_tag(self, txn: ReadTxn, repository: RepositoryName, *manifests: Digest) -> str:
        """Return why an existing tag must not move to an image with these manifests, or "". Its pulls would fail."""
        reason = self._verdicts.block_reason(txn, repository, manifests)
        return f"the image is blocked: {reason}" if reason else ""

    def blob_block(self, txn: ReadTxn, repository: RepositoryName, blob: Digest) -> str:
        """Return the reason of a block if only blocked images of the repository have the blob."""
        return self.admission.blob_block_reason(txn, repository, blob) if self.admission else ""

    def needs_verdict(self, txn: ReadTxn, repository: RepositoryName, manifest: Digest) -> bool:
        """Return False if a pull of the manifest is known to meet all admission policies."""
        return self._verdicts.admitted_until(txn, repository, manifest) == 0

    async def pull_warning(self, repository: RepositoryName, manifest: Digest, name: str) -> str:
        """Return the refusal or the warning that an ordinary client would get for a manifest, or "".

        Messages call the manifest `name`. This may wait for a few seconds, and records nothing in the audit files.
        """
        try:
            return await self._verdicts.check(repository, manifest, name, is_pull=True)
        except ImageRefused as refusal:
            return f"pulls will be refused{' for now' if refusal.is_pending else ''}, because {refusal.reason}"

    def pullable_until(self, txn: ReadTxn, repository: RepositoryName, manifest: Digest | None = None) -> int | None:
        """Return how long `authorize_read` grants a pull in this state to every caller who has the permission.

        The fast path caches the result. It is a Unix time in milliseconds, None if there is no limit, or 0 if the pull
        must call `authorize_read`. Without `manifest`, it applies to the repository's blobs.
        """
        if not is_region_allowed(txn.policy().policy, repository.value, self.region):
            return 0
        return self._verdicts.admitted_until(txn, repository, manifest) if manifest else None

    @property
    def _verdicts(self) -> AdmissionCheck:
        assert self.admission, "this purpose needs a source of verdicts"
        return self.admission

    async def _decide[T](self, check: Callable[[ReadTxn], T], *, linearizable: bool = False) -> T:
        """Run a check on the local state, and confirm a refusal, whose rule may just have been removed."""
        if self.confirm is None:
            return await self.read_local(check)
        if linearizable:
            return await self.confirm(check)
        try:
            return await self.read_local(check)
        except RuleViolated, TargetLessRestricted:
            return await self.confirm(check)
        except RegionDenied as refusal:
            try:
                return await self.confirm(check)
            except StateUnconfirmed:  # A partitioned region still tells its clients to use another one.
                raise refusal from None

    def _check_residency(
        self, txn: ReadTxn, requester: Requester, repository: RepositoryName, destination: ContentDestination
    ) -> None:
        policy = txn.policy().policy
        if requester.needs(ContentCheck.REGION):
            for region in (destination.region, self.region):
                if region is not None and not is_region_allowed(policy, repository.value, region):
                    raise RegionDenied(repository, region, denying_rules(txn, repository, region))
        if target := destination.repository:
            opened_regions = denied_regions(policy, repository.value) - denied_regions(policy, target.value)
            if opened_regions:
                raise TargetLessRestricted(opened_regions)

    async def _admit_copies(
        self, requester: Requester, additions: Sequence[Addition]
    ) -> dict[tuple[RepositoryName, Digest], str]:
        """Check copied images. A pushed image is checked when it is pulled, because its signatures come later."""
        warnings = {}

        async def admit(target: RepositoryName, source: RepositoryName, digest: Digest) -> None:
            name = f"promoting {source}@{digest} to {target}"
            with _recording_denial(requester, target.value, digest=str(digest)):
                warning = await self._verdicts.check(source, digest, name, target=target.value)
            if warning:
                warnings[target, digest] = warning

        await asyncio.gather(*(admit(added.repository, *image) for added in additions for image in added.copies))
        return warnings


def _check_project(txn: ReadTxn, requester: Requester, repository: RepositoryName) -> None:
    if requester.needs(ContentCheck.PROJECT):
        require_project(txn, repository)
    if repository.value == ADVISORY_REPOSITORY and txn.project_limits().settings != ProjectSettings():
        requester.caller.authorize(Action.MANAGE)  # Writers must not use the exemption of this repository.


def reader_of(state: StateReader) -> LocalReader:
    """Return a value for `ContentChecks.read_local` that reads on the event loop."""

    async def read_local[T](query: Callable[[ReadTxn], T]) -> T:
        return state.read_blocking(query)

    return read_local


def is_region_allowed(policy: ReplicationPolicy, repository: str, region: str) -> bool:
    """Return whether a repository's blobs may be in a region. The unknown region "" is denied by every rule."""
    return region not in denied_regions(policy, repository)


def denying_rules(txn: ReadTxn, repository: RepositoryName, region: str) -> list[str]:
    """Return the sorted names of the residency rules that deny a repository in a region."""
    return [name for name, denied in denied_by_rule(txn, repository).items() if region in denied]


def denied_by_rule(txn: ReadTxn, repository: RepositoryName) -> dict[str, DeniedRegions]:
    """Return the regions that each residency rule of a repository denies, in the order of the rules' names."""
    rules = txn.compiled((RESIDENCY_KIND,), _residency_rules)
    return {name: rule.denied for name, rule in rules.items() if globs.matches(rule.repositories, repository.value)}


def _residency_rules(rows: ResourceRows) -> dict[str, ResidencyRule]:
    return {name: msgspec.json.decode(spec, type=ResidencyRule) for _, name, spec in sorted(rows)}


def require_access(
    requester: Requester, repositories: str, *actions: Action, destination: ContentDestination = HERE, **names: str
) -> None:
    """Check only the permissions on a repository or a glob, before a lookup that would reveal what exists.

    `destination` and `names` (a `tag` or a `digest`) go into the record of a denial.

    Raises:
        AccessDenied: an action is not allowed. The denial has been recorded.
    """
    try:
        for action in actions:
            requester.caller.authorize(action, repositories)
    except REFUSALS as error:
        _record_denial(error, requester, "" if repositories == ALL_REPOSITORIES else repositories, destination, **names)
        raise


def record_read(
    requester: Requester,
    repository: RepositoryName,
    *,
    manifest: Digest | None = None,
    blob: Digest | None = None,
    tag: str = "",
    destination: ContentDestination = HERE,
    warning: str = "",
) -> None:
    """Record a read that was authorized as a dry run, because it could still fail for another reason.

    `warning` is that of its `ReadGrant`. A client's pull of a manifest is emitted as a `Pull` instead.
    """
    if not requester.needs(ContentCheck.AUDIT):
        return

    detail = "" if requester.purpose is Purpose.PULL else _describe(requester, destination)
    if warning:
        detail = warning_detail(detail, warning)
    record = partial(
        requester.audit,
        principal=requester.caller.name,
        address=requester.address,
        repository=repository.value,
        digest=str(manifest or blob or ""),
    )
    match requester.purpose:
        case Purpose.PULL:
            record(AuditType.BLOB_PULLED)
        case Purpose.PROMOTION:
            record(AuditType.MANIFEST_PULLED, tag=tag, detail=detail)
        case Purpose.MOUNT:
            record(AuditType.BLOB_MOUNTED, detail=f"into {destination.repository}")
        case _:
            record(AuditType.CONTENT_READ, tag=tag, detail=detail)


def warning_detail(detail: str, warning: str) -> str:
    """Add an admission warning to the detail of an audit record, which may be empty."""
    return f"{detail}; admission warning: {warning}".removeprefix("; ")


def is_recorded(error: Exception) -> bool:
    """Return whether this module has recorded a refusal, so that the API must not record it again."""
    return _RECORDED_NOTE in getattr(error, "__notes__", ())


@contextmanager
def _recording_denial(
    requester: Requester, repository: str, destination: ContentDestination = HERE, **names: str
) -> Iterator[None]:
    try:
        yield
    except REFUSALS as error:
        _record_denial(error, requester, repository, destination, **names)
        raise


def _record_denial(
    error: Exception, requester: Requester, repository: str, destination: ContentDestination, **names: str
) -> None:
    if requester.needs(ContentCheck.AUDIT):
        principal = requester.caller.name
        detail = f"{_describe(requester, destination)}: {error}"
        requester.audit(AuditType.REQUEST_DENIED, principal, requester.address, repository, **names, detail=detail)
        error.add_note(_RECORDED_NOTE)


def _describe(requester: Requester, destination: ContentDestination) -> str:
    receiver = destination.repository or destination.name
    return f"{requester.purpose.label} to {receiver}" if receiver else requester.purpose.label
