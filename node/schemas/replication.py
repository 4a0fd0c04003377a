"""Request and response bodies of the peer API, and of the management API's replication operations.

The same types encode responses on the server, decode them in the CLI, and generate the OpenAPI document. Fields that
end in `_ms` are wall-clock times in milliseconds.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from consensus.model.parts import valid_part_digests
from consensus.model.policy import DurabilityRule, ReplicationPolicy
from node.schemas.leases import LeaseReport
from node.schemas.scrub import ScrubReport
from replication.reports import FailureReport, PullStatsReport, ReplicatorReport, TransferReport

MAX_DIGESTS = 1000  # The maximum number of digests in one request.
MAX_LISTED = 20  # The maximum number of repositories, manifests or missing blobs listed in one response.
MAX_IMAGE_BLOBS = 100_000  # Including the blobs of child manifests. One manifest has up to about 58,000.
MAX_MEMBERS = 64
MAX_WAIT_SECONDS = 5.0  # The longest time for which one member may make another wait before it responds.
MAX_BODY_BYTES = 1024 * 1024  # For requests between members. The largest replication policy must fit.

DigestText = Annotated[str, Meta(max_length=160)]


class Schema(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of all JSON request and response bodies."""


class NoArguments(Schema, frozen=True):
    """The request of a call that takes no arguments."""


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


class MemberStatuses(Schema, frozen=True):
    """The replication status of every member, starting with the member that received the request."""

    members: tuple[MemberStatus, ...]


class BlobPresence(Schema, frozen=True):
    """The presence of the requested blobs in a member's store, with the state of the member's fetches.

    `in_flight`, `waiting` and `failures` cover all blobs, not only the requested ones.

    Attributes:
        present: The requested blobs that are in the store.
        in_flight: The blobs that the member is fetching.
        waiting: The blobs that are queued for fetching.
        failures: The last failed attempt for each blob that could not be fetched.
        has_report: Whether the replicator supplied `in_flight`, `waiting` and `failures`.
    """

    member: str
    region: str
    store_id: str
    present: tuple[str, ...]
    in_flight: tuple[TransferReport, ...]
    waiting: tuple[str, ...]
    failures: tuple[FailureReport, ...]
    has_report: bool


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


class StoreCopiesRequest(Schema, frozen=True):
    """A request to store copies of blobs, provided that the policy allows the repository in the member's region.

    `blobs` holds pairs of digest and size in bytes. The member fetches the missing blobs, and responds when it has all
    of them or when `wait_seconds` have passed.
    """

    repository: Annotated[str, Meta(max_length=255)]
    blobs: Annotated[tuple[tuple[DigestText, Annotated[int, Meta(ge=0)]], ...], Meta(max_length=MAX_DIGESTS)]
    wait_seconds: Annotated[float, Meta(ge=0, le=MAX_WAIT_SECONDS)]


class StoreCopiesResponse(Schema, frozen=True):
    """The result of a request to store copies of blobs.

    Attributes:
        stored: The blobs that are durably stored at the member.
        received_bytes: The number of bytes received so far of the remaining blobs.
        reason: The reason why one of the remaining blobs cannot be fetched. Empty if none is known.
        denied: Whether the policy excludes copies at this member from the write quorum.
    """

    member: str
    region: str
    store_id: str
    stored: tuple[str, ...] = ()
    received_bytes: int = 0
    reason: str = ""
    denied: bool = False


class CompletedUpload(Schema, frozen=True):
    """The blob that a completed upload produced, with the digests of its parts."""

    digest: DigestText
    size_bytes: Annotated[int, Meta(ge=0)]
    parts: bytes

    def __post_init__(self) -> None:
        if not valid_part_digests(self.parts, self.size_bytes):
            raise ValueError("the part digests do not match the size of the blob")


class UploadPrefetchRequest(Schema, frozen=True):
    """An announcement of an in-progress upload whose blob other regions will have to store.

    The receiver may prefetch the upload until it completes. `member` and `store_id` identify the member and the store
    that receive the upload from the client. `blob` is set once the upload has completed.
    """

    member: Annotated[str, Meta(max_length=63)]
    store_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    repository: Annotated[str, Meta(max_length=255)]
    upload_id: Annotated[str, Meta(pattern=r"^[0-9a-f.-]{1,256}\Z")]
    blob: CompletedUpload | None = None


class UploadPrefetchResponse(Schema, frozen=True):
    """The response to an upload announcement, which reports whether the member is prefetching the upload."""

    member: str
    region: str
    mirroring: bool


class MemberBlobStatus(Schema, frozen=True):
    """The status of a blob at one member.

    Attributes:
        recorded: Whether the log lists the member's store as a location of the blob.
        reason: A human-readable explanation of the state.
    """

    member: str
    region: str
    state: Literal["present", "in_flight", "missing", "unreachable"]
    recorded: bool
    received_bytes: int
    bytes_per_second: float
    failure: FailureReport | None
    reason: str


class ManifestName(Schema, frozen=True):
    """A manifest, identified by its repository and digest."""

    repository: str
    digest: str


class BlobStatus(Schema, frozen=True):
    """The locations of a blob.

    Attributes:
        repositories: Up to 20 repositories that contain the blob.
        manifests: Up to 20 manifests that reference the blob.
        members: The status of the blob at each member.
        lost_stores: Stores that the log lists as locations, but that belong to no known member.
    """

    digest: str
    size_bytes: int
    pushed_ms: int
    repositories: tuple[str, ...]
    manifests: tuple[ManifestName, ...]
    members: tuple[MemberBlobStatus, ...]
    lost_stores: tuple[str, ...]


class MissingBlob(Schema, frozen=True):
    """A blob of an image that is missing at a member, with the reason."""

    digest: str
    size_bytes: int
    reason: str


class MemberImageStatus(Schema, frozen=True):
    """The replication progress of an image at one member.

    Attributes:
        missing: Up to 20 of the missing blobs.
        denied: Whether a residency rule denies the repository in the member's region, which then does not serve it.
            The `state` is then "denied", whichever blobs the member still has.
    """

    member: str
    region: str
    state: Literal["complete", "incomplete", "unreachable", "denied"]
    present_blobs: int
    present_bytes: int
    in_flight_bytes: int
    bytes_per_second: float
    missing: tuple[MissingBlob, ...]
    reason: str
    denied: bool = False


class ImageStatus(Schema, frozen=True):
    """The replication progress of an image at every member.

    The blobs of an image are all blobs that its manifest or any of its child manifests references.
    """

    repository: str
    digest: str
    blobs: int
    size_bytes: int
    members: tuple[MemberImageStatus, ...]


class MemberFetchResult(Schema, frozen=True):
    """The result of a fetch request at one member, as counts of blobs. All counts are 0 if it is unreachable.

    Attributes:
        queued: Blobs that were queued for fetching.
        present: Blobs that the member already has.
        unknown: Blobs that are not yet in the member's log.
        denied: Blobs that a residency rule keeps out of the member's region.
        reason: The reason why the member is unreachable.
    """

    member: str
    region: str
    state: Literal["ok", "unreachable"]
    queued: int
    present: int
    unknown: int
    denied: int
    reason: str


class FetchImageResponse(Schema, frozen=True):
    """The result of a fetch request at each selected member."""

    members: tuple[MemberFetchResult, ...]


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


class ClusterLeases(Schema, frozen=True):
    """The read lease status of every member, starting with the member that received the request.

    Only the leader's entry lists the lease holders. `ineligible` names the members that are set to hold no lease.
    """

    members: tuple[MemberLeases, ...]
    ineligible: tuple[str, ...] = ()


class PolicyWarnings(Schema, frozen=True):
    """The parts of a replication policy that cannot be satisfied.

    Attributes:
        unknown_regions: Regions that the policy names, but that have no known member.
        unsatisfiable_durability: Durability rules that require more copies than there are known regions whose copies
            count. Each lists the affected repositories.
        unsatisfiable_rules: The names of rules for which residency rules leave fewer regions than required copies.
    """

    unknown_regions: tuple[str, ...]
    unsatisfiable_durability: tuple[DurabilityRule, ...] = ()
    unsatisfiable_rules: tuple[str, ...] = ()


class PolicyStatus(PolicyWarnings, frozen=True, kw_only=True):
    """The active replication policy, with warnings about the parts that cannot be satisfied.

    Attributes:
        version: The log index of the last change to any of the policy's resources, or 0 if there has been none.
        set_ms: The time of that change.
        confirmed: Whether the policy is confirmed to be the latest. If false, this is the node's local copy, and a
            newer version may exist.
    """

    version: int
    set_ms: int
    policy: ReplicationPolicy
    confirmed: bool = True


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


class PolicyPlan(PolicyWarnings, frozen=True, kw_only=True):
    """The blobs that each member would fetch under a policy, with warnings about its unsatisfiable parts."""

    members: tuple[MemberPlan, ...]


class GcStatus(Schema, frozen=True):
    """The blobs that no manifest in their repository references, which garbage collection will delete.

    Attributes:
        grace_seconds: The time between marking an unreferenced blob and deleting it. 0 disables deletion.
        marked: The number of blobs whose grace period has already started.
        repositories: The 20 repositories with the most unreferenced bytes. A blob that several repositories share is
            counted in each of them.
        complete: Whether the scan finished in time. If false, the totals are lower bounds.
    """

    grace_seconds: float
    blobs: int
    marked: int
    size_bytes: int
    repositories: tuple[RepositoryBlobs, ...]
    complete: bool


class RepositoryRequest(Schema, frozen=True):
    """A request about one repository."""

    repository: Annotated[str, Meta(max_length=255)]


class MemberPullStats(Schema, frozen=True):
    """The statistics that a member has collected about pulls of one repository's images."""

    member: str
    region: str
    pull_stats: tuple[PullStatsReport, ...]


class RegionPlacement(Schema, frozen=True):
    """The replication policy's requirements for an image in one region, and the image's state there.

    Attributes:
        role: "required" if `rules` require the image in the region, "denied" if the residency `rules` forbid it,
            "pull_only" if the region is pull-only, and "allowed" if the region may store it when it is pulled.
        state: The state at the region's member that has most of the image, or "absent" if the region has no known
            member.
        pull_stats: If the policy enables prefetching, whether images with similar tags are prefetched.
    """

    region: str
    role: Literal["required", "denied", "pull_only", "allowed"]
    rules: tuple[str, ...]
    priority: int
    deadline_seconds: int | None
    state: Literal["complete", "incomplete", "unreachable", "denied", "absent"]
    missing_blobs: int
    missing_bytes: int
    pull_stats: tuple[PullStatsReport, ...] = ()


class PolicyExplanation(Schema, frozen=True):
    """The regions in which the replication policy places an image and its related artifacts.

    Attributes:
        unsatisfiable_rules: The names of rules that require more copies than there are regions that may store the
            image.
        durability: The durability rule that pushes to the repository wait for, or null if there is none.
        durable_regions: The regions that have the complete image and whose copies count towards durability.
        confirmed: Whether the policy is confirmed to be the latest. If false, a newer version may exist.
    """

    repository: str
    digest: str
    version: int
    blobs: int
    size_bytes: int
    regions: tuple[RegionPlacement, ...]
    unsatisfiable_rules: tuple[str, ...]
    durability: DurabilityRule | None = None
    durable_regions: tuple[str, ...] = ()
    confirmed: bool = True


class NodeStatus(Schema, frozen=True):
    """The status of one node. A field is null if the component that supplies it is unavailable.

    Attributes:
        ready: Whether /readyz succeeds.
        checks: The result of each readiness check, which is "ok" or a reason.
    """

    region: str
    node: str
    version: str
    uptime_seconds: int
    applied: int | None
    commit: int | None
    term: int | None
    leader: str | None
    metadata_pid: int | None
    replicator_pid: int | None
    fetches: int | None
    gateway_pid: int
    gateways: int
    free_bytes: int | None
    uploads: int | None
    ready: bool
    checks: dict[str, str]
