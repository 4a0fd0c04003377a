"""The messages through which gateways reach the jobs of the member that fetches from an upstream."""

from __future__ import annotations

from typing import Literal

from node.errors import ImageRefused, UpstreamNotFound, UpstreamRateLimited, UpstreamRefused, UpstreamUnavailable
from node.features.external.upstreams.space import NoRoom
from node.schemas.base import Schema

POLL_SECONDS = 2.0  # A call returns after this time at the latest, so that callers notice a failed member.
QUEUED_POLL_SECONDS = 10.0  # The same for a blob that waits for its turn, of which there can be thousands.
TAGS_PER_REPLY = 1000
MAX_CONTENT_BYTES = 128 * 1024  # Of a manifest or a range in one reply. A larger manifest is served once it is stored.
MAX_RANGE_BYTES = 8 * MAX_CONTENT_BYTES  # Of one range request to the upstream.

# "image" stores a held manifest, and "block" asks whether the upstream has blocked a stored one.
JobType = Literal["manifest", "image", "attachments", "blob", "tags", "ping", "block"]


class JobRequest(Schema, frozen=True):
    """A request to start or join a job.

    Attributes:
        reference: The tag or digest.
        after: The tag after which a list continues.
        job: The id from an earlier reply, to get the result of that job even if it has failed.
        accepts_early: Whether the caller can use content that has not been stored yet.
        share: The share of the client, which a new job uses for its slots.
        is_lazy: Whether the caller can use a manifest that is only held, so that its layers need not be fetched.
        is_partial: Whether the client wants only a part of a blob, and should not wait for its download at all.
        byte_range: The start and the stop of the bytes to request from the upstream, while a blob is downloaded.
        offset: The position in those bytes at which the reply's `content` begins.
        is_queued: The value in the last reply. The call returns early once the job has left the queue.
    """

    type: JobType
    upstream: str
    repository: str = ""
    reference: str = ""
    after: str = ""
    job: str = ""
    accepts_early: bool = False
    share: str = ""
    is_lazy: bool = False
    is_partial: bool = False
    byte_range: tuple[int, int] | None = None
    offset: int = 0
    is_queued: bool = False

    @property
    def poll_seconds(self) -> float:
        """The longest time for which the call waits."""
        return QUEUED_POLL_SECONDS if self.is_queued else POLL_SECONDS


class EarlyContent(Schema, frozen=True):
    """Content that is not stored yet: a verified manifest, or the upload to which a blob is being written."""

    size_bytes: int
    digest: str = ""
    media_type: str = ""
    manifest: bytes = b""
    repository: str = ""
    signed_upload_id: str = ""


class JobFailure(Schema, frozen=True):
    """The reason for a failure, with the status that clients get.

    `is_member_fault` means that the member has not started the job because of its own state, so another one may.
    `is_block` means that the upstream has blocked the image. `unstored_bytes` is the size of a blob for which the cache
    has no room.
    """

    status: int
    message: str
    retry_seconds: int = 0
    is_member_fault: bool = False
    is_block: bool = False
    unstored_bytes: int = 0

    def error(self) -> UpstreamUnavailable | ImageRefused:
        """Return the exception for a client."""
        if self.is_block:
            return ImageRefused(self.message, is_block=True)
        if self.unstored_bytes:
            return NoRoom(self.message, self.unstored_bytes)
        error_types = {403: UpstreamRefused, 404: UpstreamNotFound, 429: UpstreamRateLimited}
        error_type = error_types.get(self.status, UpstreamUnavailable)
        return error_type(self.message, self.retry_seconds)


class JobReply(Schema, frozen=True):
    """The state of a job. Once it `is_done` without a failure, its content is in the replicated state or in `early`.

    `fresh_seconds` is the time for which the job need not be repeated. `content` is empty if a range is unavailable.
    `is_queued` means that the job waits for its turn. `size_bytes` is the size of its blob in a manifest, or 0.
    `has_no_blocks` means that the upstream is another product than Meridian.
    """

    member: str
    region: str
    job: str = ""
    is_done: bool = False
    failure: JobFailure | None = None
    fresh_seconds: float = 0
    early: EarlyContent | None = None
    tags: tuple[str, ...] = ()
    content: bytes = b""
    is_queued: bool = False
    size_bytes: int = 0
    has_no_blocks: bool = False


class JobBatch(Schema, frozen=True):
    """Requests that a gateway has numbered. `caller` identifies that gateway, and the list may be empty."""

    caller: str
    requests: dict[int, JobRequest]


class JobBatchReply(Schema, frozen=True):
    """Results by the numbers of their requests, which can come from any batch of the same caller."""

    member: str
    region: str
    replies: dict[int, JobReply]
