"""Request and response bodies of the peer API's calls about blobs, leases and the replication policy.

The same types encode responses on the server, decode them in the CLI, and generate the OpenAPI document. Fields that
end in `_ms` are wall-clock times in milliseconds.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from consensus.model.policy import ReplicationPolicy
from node.schemas.base import Schema
from node.schemas.leases import LeaseReport
from node.schemas.scrub import ScrubReport
from replication.reports import FailureReport, PullStatsReport, ReplicatorReport, TransferReport

MAX_DIGESTS = 1000  # The maximum number of digests in one request.
MAX_LISTED = 20  # The maximum number of repositories, manifests or missing blobs listed in one response.
MAX_IMAGE_BLOBS = 100_000  # Including the blobs of child manifests. One manifest has up to about 58,000.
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
