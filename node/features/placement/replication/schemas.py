"""The responses of the replication operations. Fields that end in `_ms` are wall-clock times in milliseconds."""

from __future__ import annotations

from typing import Literal

from consensus.model.policy import DurabilityRule, ReplicationPolicy
from node.schemas.base import Schema
from node.schemas.replication import MemberPlan, MemberStatus
from replication.reports import FailureReport, PullStatsReport


class MemberStatuses(Schema, frozen=True):
    """The replication status of every member, starting with the member that received the request."""

    members: tuple[MemberStatus, ...]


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
            The `state` is then "denied", whichever blobs the member still has. Those that it has for other
            repositories do not count as present.
        skipped_blobs: The absent blobs that the region does not need, because its replication rules select only
            `platforms`. They do not count as missing. The member has the whole image if the `state` is "complete" and
            this is 0.
        skipped_bytes: The size of those blobs.
        platforms: The platforms that the region's rules select, or an empty list if no blob is skipped.
        extra_blobs: The present blobs that `platforms` do not need. They are included in `present_blobs`.
        extra_bytes: The size of those blobs.
        unmatched_platforms: The platforms that the region's rules select, if the index has an image for none of them.
            The member then needs the whole index to be complete.
        required_platforms: The platforms that the region's rules select, whether or not the repository has them.
        recorded_bytes: The size of the blobs for which the log lists the member as a location.
        edge: Whether the member is an edge, which needs only what is pulled there.
        lacks_only_attachments: Whether all missing blobs belong to referrers, such as SBOMs, which no pull needs.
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
    skipped_blobs: int = 0
    skipped_bytes: int = 0
    platforms: tuple[str, ...] = ()
    extra_blobs: int = 0
    extra_bytes: int = 0
    unmatched_platforms: tuple[str, ...] = ()
    required_platforms: tuple[str, ...] = ()
    recorded_bytes: int = 0
    edge: bool = False
    lacks_only_attachments: bool = False


class ImageStatus(Schema, frozen=True):
    """The replication progress of an image at every member that is not a witness.

    The blobs of an image are all blobs that its manifest or any of its child manifests references.

    Attributes:
        uncached_platforms: Up to 100 platforms of an index whose manifests the repository lacks, for example because
            a pull-through cache has not fetched them. No member has them, and the members' states do not cover them.
            An entry without a known platform is named by its digest.
    """

    repository: str
    digest: str
    blobs: int
    size_bytes: int
    members: tuple[MemberImageStatus, ...]
    uncached_platforms: tuple[str, ...] = ()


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
        warnings: The parts that cannot be satisfied, as sentences.
    """

    version: int
    set_ms: int
    policy: ReplicationPolicy
    confirmed: bool = True
    warnings: tuple[str, ...] = ()


class PolicyPlan(PolicyWarnings, frozen=True, kw_only=True):
    """The blobs that each member would fetch under a policy, with warnings about its unsatisfiable parts."""

    members: tuple[MemberPlan, ...]


class RegionPlacement(Schema, frozen=True):
    """The replication policy's requirements for an image in one region, and the image's state there.

    Attributes:
        role: "required" if `rules` require the image in the region, "denied" if the residency `rules` forbid it,
            "edge" if the region has only edges, and "allowed" if the region may store it when it is pulled.
        state: The state at the region's member that has most of the image, or "absent" if the region has no known
            member.
        pull_stats: If the policy enables prefetching, whether images with similar tags are prefetched.
        platforms: The only platforms of the image that `rules` require, or an empty list if they require all. The state
            and the missing blobs cover only these.
        unmatched_platforms: The platforms that the region's rules select, if the index has an image for none of them.
            Those rules then do not require it.
        recorded_bytes: The size of the blobs for which the log lists that member as a location.
    """

    region: str
    role: Literal["required", "denied", "edge", "allowed"]
    rules: tuple[str, ...]
    priority: int
    deadline_seconds: int | None
    state: Literal["complete", "incomplete", "unreachable", "denied", "absent"]
    missing_blobs: int
    missing_bytes: int
    pull_stats: tuple[PullStatsReport, ...] = ()
    platforms: tuple[str, ...] = ()
    unmatched_platforms: tuple[str, ...] = ()
    recorded_bytes: int = 0


class PolicyExplanation(Schema, frozen=True):
    """The regions in which the replication policy places an image and its related artifacts.

    Attributes:
        unsatisfiable_rules: The names of rules that require more copies than there are regions that may store the
            image.
        durability: The durability rule that pushes to the repository wait for, or null if there is none.
        durable_regions: The regions that have all platforms of the image and whose copies count towards durability.
        confirmed: Whether the policy is confirmed to be the latest. If false, a newer version may exist.
        uncached_platforms: Up to 100 platforms of an index whose manifests the repository lacks. The states of the
            regions and `durable_regions` do not cover them.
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
    uncached_platforms: tuple[str, ...] = ()
