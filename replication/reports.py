"""The replicator's status reports. Local RPC, the peer API and the admin API all use these schemas.

Every report has a bounded size: the fetcher limits the number of transfers, and the constants below limit the rest.
Times are in seconds, except that `_ms` fields are wall-clock timestamps in milliseconds. Rates are averaged over the
last RATE_SECONDS.
"""

import msgspec

MAX_FAILURES = 50
MAX_LAG_SAMPLES = 1000
MAX_LOST_DIGESTS = 20
MAX_PULL_STATS = 32
MAX_REASON_CHARACTERS = 300
RATE_SECONDS = 5.0


class SourceReport(msgspec.Struct, frozen=True, kw_only=True):
    """A store that sends a blob, its `member` ("" while that is unknown), and the range `requests` in flight."""

    store: str
    member: str
    requests: int


class TransferReport(msgspec.Struct, frozen=True, kw_only=True):
    """A blob that this node is fetching.

    `received_bytes` have been downloaded, and `verified_bytes` of those have been checked. `readers` is the number of
    readers waiting for the blob, and `requests` is the number of range requests in flight. `source_errors` counts the
    failed range requests by cause.
    """

    digest: str
    size_bytes: int
    received_bytes: int
    verified_bytes: int
    bytes_per_second: float
    seconds: float
    readers: int
    requests: int
    sources: tuple[SourceReport, ...]
    source_errors: dict[str, int]


class FailureReport(msgspec.Struct, frozen=True, kw_only=True):
    """A blob that could not be fetched. It has failed `attempts` times so far, most recently at `at_ms`."""

    digest: str
    cause: str
    reason: str
    attempts: int
    at_ms: int


class TotalsReport(msgspec.Struct, frozen=True, kw_only=True):
    """Fetch counters since the replicator started.

    `misses` counts the blobs that were requested but not present locally. `stored` counts the successful fetches, and
    `failed` counts the failed ones by cause.
    """

    misses: int
    stored: int
    failed: dict[str, int]
    received_bytes: int


class LagReport(msgspec.Struct, frozen=True, kw_only=True):
    """Replication lag: the time for which this node needed a blob until it was stored.

    It starts with the push if a rule required the blob then, and otherwise with the later rule, tag or request.
    The percentiles cover at most the last 1000 fetched blobs.
    """

    count: int
    p50_seconds: float | None
    p99_seconds: float | None


class MemberReport(msgspec.Struct, frozen=True, kw_only=True):
    """Another member, as it last identified itself. The member may have gone offline since then.

    `round_trip_seconds` is the latest measurement, or null if the member has not responded recently.
    `network_round_trip_seconds` excludes handshakes and busy processes, and is null until it has been measured.
    """

    member: str
    region: str
    store: str
    round_trip_seconds: float | None = None
    network_round_trip_seconds: float | None = None


class SloWindowReport(msgspec.Struct, frozen=True, kw_only=True):
    """SLO compliance over one time window.

    `images` counts all images, on time or late, and `late` counts the late ones. `burn_rate` is the share of late
    images divided by the share that the SLO allows. It is null if there are no images or the rule has no SLO.
    """

    images: int
    late: int
    burn_rate: float | None


class SloReport(msgspec.Struct, frozen=True, kw_only=True):
    """How well a rule's deadline was met over the last hour and the last day.

    Only images that were pushed while the replicator was running are counted. `slo` is the share of images that must be
    on time, or null if the policy does not set one.
    """

    rule: str
    deadline_seconds: int
    slo: float | None
    hour: SloWindowReport
    day: SloWindowReport


class BacklogReport(msgspec.Struct, frozen=True, kw_only=True):
    """The blobs that the replication policy requires on this node and that are still missing.

    `policy` is the policy version, or 0 if there is no policy. `complete` is true if the backlog covers everything that
    was ever pushed. Otherwise more blobs are missing than `blobs` and `size_bytes` show. `remaining_bytes` is the total
    still to be fetched, or null until it has been counted. `eta_seconds` is the time that this will take at the rate of
    the last few minutes, or null if unknown. `age_seconds` is how long the oldest entry has been in the backlog.
    """

    policy: int
    blobs: int
    size_bytes: int
    complete: bool
    age_seconds: float = 0.0
    remaining_bytes: int | None = None
    eta_seconds: float | None = None
    slos: tuple[SloReport, ...] = ()


class RepairReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of comparing this node's store with the blobs that the metadata records for it.

    `compared_ms` is the time of the last comparison, or 0 if none has finished. `missing` counts the recorded blobs
    that were not in the store. `lost` counts the missing blobs that have no known copy elsewhere, and `lost_digests`
    lists up to 20 of them. `repaired` counts the blobs that were fetched again since the replicator started. `unknown`
    counts the stored blobs that the metadata does not contain, because their push was just finishing or because they
    were left behind by an older log.
    """

    compared_ms: int = 0
    missing: int = 0
    unknown: int = 0
    repaired: int = 0
    lost: int = 0
    lost_digests: tuple[str, ...] = ()


class PullStatsReport(msgspec.Struct, frozen=True, kw_only=True):
    """A region's pull statistics for the images of one repository, platform and tag pattern.

    In `tags`, # stands for any number or commit hash. Of the last `pushes` images, `pulled` were pulled in the region,
    with a median delay of `median_delay_seconds`. The next image will be prefetched `wait_seconds` after its push; null
    means that it will not be prefetched.
    """

    tags: str
    platform: str
    pushes: int
    pulled: int
    median_delay_seconds: float | None
    wait_seconds: float | None


class ReplicatorReport(msgspec.Struct, frozen=True, kw_only=True):
    """The full status of a replicator. `waiting` has the blobs in the prefetch queue, without the policy backlog."""

    pid: int
    since_ms: int
    waiting: tuple[str, ...]
    transfers: tuple[TransferReport, ...]
    totals: TotalsReport
    failures: tuple[FailureReport, ...]
    lag: LagReport
    members: tuple[MemberReport, ...]
    backlog: BacklogReport | None = None
    repair: RepairReport | None = None
