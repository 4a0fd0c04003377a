"""Request and response bodies of the peer API's calls about blobs, leases and the replication policy.

The same types encode responses on the server, decode them in the CLI, and generate the OpenAPI document. Fields that
end in `_ms` are wall-clock times in milliseconds.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from consensus.model.parts import valid_part_digests
from consensus.model.policy import ReplicationPolicy
from consensus.state.commands.blobs import BlobDescriptor
from node.schemas.base import Schema
from node.schemas.leases import LeaseReport
from node.schemas.scrub import ScrubReport
from replication.peers.messages import TransferCause
from replication.reports import FailureReport, PullStatsReport, ReplicatorReport, TransferReport

MAX_DIGESTS = 1000  # The maximum number of digests in one request.
MAX_LISTED = 20  # The maximum number of repositories, manifests or missing blobs listed in one response.
MAX_IMAGE_BLOBS = 100_000  # Including the blobs of child manifests. One manifest has up to about 58,000.
MAX_WAIT_SECONDS = 5.0  # The longest time for which one member may make another wait before it responds.
MAX_BODY_BYTES = 1024 * 1024  # For requests between members. The largest replication policy must fit.

DigestText = Annotated[str, Meta(max_length=160)]


class DigestsRequest(Schema, frozen=True):
    """A request about a list of blobs.

    Attributes:
        digests: The digests of the blobs.
        include_report: Whether the response should also include the replicator's report. When a long list is split over
            several requests, only one of them needs to set this.
    """

    digests: Annotated[tuple[DigestText, ...], Meta(max_length=MAX_DIGESTS)]
    include_report: bool = True


class MemberStatus(Schema, frozen=True):
    """The replication status of one member.

    Attributes:
        member: The name of the member.
        region: The member's region. Empty while it is unknown.
        state: "ok" if `replication` holds a report, "unresponsive" if the member's replicator does not respond,
            "unreachable" if the member itself does not respond, and "standalone" if there is no cluster.
        reason: An explanation of any state other than "ok".
        replication: The replicator's report.
        scrub: The results of re-reading the member's store to detect corruption.
    """

    member: str
    region: str
    state: Literal["ok", "unresponsive", "unreachable", "standalone"]
    reason: str = ""
    replication: ReplicatorReport | None = None
    scrub: ScrubReport | None = None


class BlobPresence(Schema, frozen=True):
    """The presence of the requested blobs in a member's store, with the state of the member's fetches.

    `in_flight`, `waiting` and `failures` cover all blobs, not only the requested ones.

    Attributes:
        present: The requested blobs that are in the store.
        in_flight: The blobs that the member is fetching.
        waiting: The blobs that are queued for fetching.
        failures: The last failed attempt for each blob that could not be fetched.
        has_report: Whether the replicator supplied `in_flight`, `waiting` and `failures`.
        round_trips: The seconds to each other member, if the request has no digests.
    """

    member: str
    region: str
    store_id: str
    present: tuple[str, ...]
    in_flight: tuple[TransferReport, ...]
    waiting: tuple[str, ...]
    failures: tuple[FailureReport, ...]
    has_report: bool
    round_trips: dict[str, float] = {}  # noqa: RUF012


class FetchBlobsResponse(Schema, frozen=True):
    """The result of requesting that a member fetch blobs, as counts of blobs.

    Attributes:
        queued: Blobs that were queued for fetching.
        present: Blobs that the member already has.
        unknown: Blobs that are not yet in the member's log.
        denied: Blobs that a residency rule keeps out of the member's region.
    """

    member: str
    region: str
    queued: int
    present: int
    unknown: int
    denied: int


class UnrecordedBlob(Schema, frozen=True):
    """A blob that the log may not have yet, with the digests of its parts."""

    digest: DigestText
    size_bytes: Annotated[int, Meta(ge=0)]
    parts: bytes

    def __post_init__(self) -> None:
        if not valid_part_digests(self.parts, self.size_bytes):
            raise ValueError("the part digests do not match the size of the blob")

    @classmethod
    def of(cls, blob: BlobDescriptor) -> UnrecordedBlob:
        """Return the message for a committed upload."""
        return cls(str(blob.digest), blob.size_bytes, blob.parts)


BlobSizes = Annotated[tuple[tuple[DigestText, Annotated[int, Meta(ge=0)]], ...], Meta(max_length=MAX_DIGESTS)]
CopyPriority = Literal["none", "background", "demand"]


class KeepRequest(Schema, frozen=True):
    """A request to confirm the blobs that a member stores, and to fetch the others.

    Attributes:
        blobs: Pairs of digest and size in bytes.
        priority: "none" fetches nothing. "background" queues the blobs behind those of the policy, and under the same
            bandwidth limits. "demand" has the priority of a pull.
        repository: The repository of a push, which the member checks against the residency rules, or "".
        wait_seconds: How long the member waits for the fetches.
        verify: Whether the member first reads the stored blobs, and discards the corrupt ones.
        unrecorded: Those of the blobs that the member fetches from `source_store`, whether or not the log has them.
        contents: The bytes of small blobs by digest. They save the round trip and the work of a fetch.
        cause: The cause under which the usage report counts the bytes.
    """

    blobs: BlobSizes
    priority: CopyPriority
    repository: Annotated[str, Meta(max_length=255)] = ""
    wait_seconds: Annotated[float, Meta(ge=0, le=MAX_WAIT_SECONDS)] = 0.0
    verify: bool = False
    unrecorded: Annotated[tuple[UnrecordedBlob, ...], Meta(max_length=MAX_DIGESTS)] = ()
    source_store: Annotated[str, Meta(max_length=32)] = ""
    contents: Annotated[dict[DigestText, bytes], Meta(max_length=MAX_DIGESTS)] = field(default_factory=dict)
    cause: TransferCause = TransferCause.SECOND_COPY


class KeepResponse(Schema, frozen=True):
    """The result of a request to store copies of blobs.

    Attributes:
        stored: The blobs that are durably stored at the member.
        received_bytes: The number of bytes received so far of the remaining blobs.
        reason: The reason why one of the remaining blobs cannot be fetched. Empty if none is known.
        has_store_failed: Whether that reason is the member's own store, which may be full.
        denied: Whether copies at this member do not count, in which case it has done nothing.
    """

    member: str
    region: str
    store_id: str
    stored: tuple[str, ...] = ()
    received_bytes: int = 0
    reason: str = ""
    denied: bool = False
    has_store_failed: bool = False


class UploadPrefetchRequest(Schema, frozen=True):
    """An announcement of an in-progress upload whose blob other regions will have to store.

    The receiver may prefetch the upload until it completes. `member` and `store_id` identify the member and the store
    that receive the upload from the client. `blob` is set once the upload has completed.
    """

    member: Annotated[str, Meta(max_length=63)]
    store_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    repository: Annotated[str, Meta(max_length=255)]
    upload_id: Annotated[str, Meta(pattern=r"^[0-9a-f.-]{1,256}\Z")]
    blob: UnrecordedBlob | None = None


class UploadPrefetchResponse(Schema, frozen=True):
    """The response to an upload announcement, which reports whether the member is prefetching the upload.

    `received_bytes` is how much of the upload it has, or None if that is unknown.
    """

    member: str
    region: str
    mirroring: bool
    received_bytes: int | None = None


class MemberLeases(Schema, frozen=True):
    """The read lease status of one member.

    Attributes:
        member: The name of the member.
        region: The member's region. Empty while it is unknown.
        state: "ok" if `leases` holds a report, "unresponsive" if the member's metadata server does not respond,
            "unreachable" if the member itself does not respond, and "standalone" if there is no cluster.
        reason: An explanation of any state other than "ok".
        leases: The metadata server's report.
    """

    member: str
    region: str
    state: Literal["ok", "unresponsive", "unreachable", "standalone"]
    reason: str = ""
    leases: LeaseReport | None = None


class PolicyDraft(Schema, frozen=True):
    """A replication policy to evaluate without activating it."""

    policy: ReplicationPolicy


class RepositoryBlobs(Schema, frozen=True):
    """The count and total size of a subset of one repository's blobs, such as missing or unreferenced blobs."""

    repository: str
    blobs: int
    size_bytes: int


class MemberPlan(Schema, frozen=True):
    """The blobs that one member would have to fetch under a replication policy.

    Attributes:
        repositories: The 20 repositories with the most bytes to fetch. A blob that several repositories share is
            counted in only one of them.
        complete: Whether the scan finished in time. If false, the totals are lower bounds.
    """

    member: str
    region: str
    state: Literal["ok", "unreachable"] = "ok"
    blobs: int = 0
    size_bytes: int = 0
    repositories: tuple[RepositoryBlobs, ...] = ()
    complete: bool = True
    reason: str = ""


class RepositoryRequest(Schema, frozen=True):
    """A request about one repository."""

    repository: Annotated[str, Meta(max_length=255)]


class MemberPullStats(Schema, frozen=True):
    """The statistics that a member has collected about pulls of one repository's images."""

    member: str
    region: str
    pull_stats: tuple[PullStatsReport, ...]
