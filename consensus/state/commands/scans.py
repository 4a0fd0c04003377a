"""The commands of scanning and signature verification. The state machine stores each `body` without decoding it."""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Annotated, ClassVar, Literal

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.base import (
    COSTLY,
    MAX_BULK_COMMAND_BYTES,
    Command,
    CommandItem,
    Cost,
    Index,
    Limit,
    OptionalLabel,
)

FEED_KIND = "AdvisoryFeed"  # An internal kind. Each resource points to one set of advisories.
MAX_PACKAGES = 10_000  # Per image.
MAX_BODY_BYTES = 900_000
MAX_CLAIMS = 2000  # Per attachment. A claim counts once for each of its subjects.

PackageUrl = Annotated[str, Meta(pattern=r"^pkg:[!-~]{1,500}\Z")]
NoticeType = Literal[
    "scan.cataloged",
    "scan.completed",
    "scan.failed",
    "vulnerability.found",
    "advisories.updated",
    "signature.verified",
    "signature.rejected",
    "activity.unusual",
    "resource.expiring",
]


class JobKind(StrEnum):
    """The work that a job does on its manifest."""

    SCAN = "scan"  # List the packages of an image, or those in an SBOM.
    SIGNATURE = "signature"  # Verify the signatures and attestations in an attachment.
    EXTERNAL = "external"  # Ask an external scanner for its findings.


class JobPriority(IntEnum):
    """The reason for a job. The jobs of one project run in this order."""

    REQUEST = 0
    PUSH = 1
    BACKLOG = 2


class Job(CommandItem, frozen=True):
    """The identity of a job. `scanner` is an external scanner, the project whose signers to verify against, or ""."""

    kind: JobKind
    repository: RepositoryName
    digest: Digest
    scanner: OptionalLabel = ""


class Notice(CommandItem, frozen=True):
    """An event that a controller reports. Its fields are those of `consensus.state.read.events.Event`."""

    type: NoticeType
    detail: Annotated[str, Meta(pattern=r"^[^\x00-\x1f]{0,1000}\Z")]
    repository: RepositoryName | None = None
    digest: Digest | None = None
    resource: OptionalLabel = ""
    other_repository: RepositoryName | None = None


class AssignJobs(Command, frozen=True):
    """A command that queues jobs, each for a member. A job that is already queued keeps its best priority.

    It also keeps its member, unless that member is `replaces`.
    """

    limits = Limit.EVENT_RATE

    jobs: tuple[tuple[Job, OptionalLabel], ...]
    priority: JobPriority
    replaces: OptionalLabel | None = None

    @property
    def cost(self) -> Cost:
        """One unit for each job."""
        return Cost(1 + len(self.jobs), is_cheap=True)


class FinishJob(Command, frozen=True):
    """A command that removes a job from the queue, and stores `body` as its result unless that is None.

    A result belongs to the manifest's content, so all repositories share it. The `packages` of a scan replace those of
    an earlier one. The `claims` of a verification do the same. Each is the digest of a subject and a hash of the claim.
    """

    cost = COSTLY
    limits = Limit.EVENT_RATE
    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    job: Job
    body: bytes | None
    packages: Annotated[tuple[PackageUrl, ...], Meta(max_length=MAX_PACKAGES)] = ()
    notices: tuple[Notice, ...] = ()
    claims: Annotated[tuple[tuple[Digest, bytes], ...], Meta(max_length=MAX_CLAIMS)] = ()


class RecordMatches(Command, frozen=True):
    """A command that stores the advisories that match each package.

    `feeds_version` is the mod index of FEED_KIND from which the proposer computed them. `is_last` means that all
    packages have now been matched against those feeds.
    """

    cost = COSTLY
    limits = Limit.NONE
    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    matches: tuple[tuple[PackageUrl, bytes], ...]
    feeds_version: Index
    is_last: bool = False
    feeds_digest: OptionalLabel = ""


class RecordNotices(Command, frozen=True):
    """A command that only creates events."""

    cost = COSTLY
    limits = Limit.EVENT_RATE

    notices: tuple[Notice, ...]
