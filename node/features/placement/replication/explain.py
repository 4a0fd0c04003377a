"""Pure functions that explain why a blob is present or missing at each member.

They combine the members' responses with the locations recorded in the log.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from node.cluster.client import PresenceReply
from node.features.placement.replication.schemas import MemberBlobStatus, MemberImageStatus, MissingBlob
from node.schemas.replication import MAX_LISTED, BlobPresence
from node.telemetry.logs import timestamp
from replication.placement.scan import RequiredPart
from replication.reports import FailureReport


class BlobDetails(NamedTuple):
    """A blob as recorded in the log. `denied_regions` are the regions that residency rules keep it out of.

    `is_attached` means that the image in question has it only through a referrer.
    """

    digest: str
    size_bytes: int
    stores: tuple[str, ...]
    denied_regions: frozenset[str] = frozenset()
    is_attached: bool = False


def member_blob_status(reply: PresenceReply, blob: BlobDetails, replies: Sequence[PresenceReply]) -> MemberBlobStatus:
    """Return the status of a blob at one member, given the replies of all members."""
    recorded = reply.store_id in blob.stores
    status = MemberBlobStatus(
        member=reply.member,
        region=reply.region,
        state="missing",
        recorded=recorded,
        received_bytes=0,
        bytes_per_second=0.0,
        failure=None,
        reason="",
    )
    presence = reply.presence
    if presence is None:
        prefix = "the log lists this member as a location, but it is unreachable: " if recorded else ""
        return replace(status, state="unreachable", reason=prefix + reply.reason)
    if blob.digest in presence.present:
        return replace(status, state="present", received_bytes=blob.size_bytes, reason="present")

    failure = next((failure for failure in presence.failures if failure.digest == blob.digest), None)
    status = replace(status, failure=failure)
    if reply.region in blob.denied_regions:
        return replace(status, reason="a residency rule denies the blob in this region")

    other_copies = _describe_sources(reply, blob, replies)
    transfer = next((transfer for transfer in presence.in_flight if transfer.digest == blob.digest), None)
    if transfer is None:
        return replace(status, reason=f"{_missing_reason(presence, blob, recorded=recorded)}; {other_copies}")

    rate = transfer.bytes_per_second
    if failure and not transfer.sources:
        reason = f"{_describe_failure(failure)}; retrying; {other_copies}"
    else:
        sources = ", ".join(source.member or source.store for source in transfer.sources) or "no source yet"
        reason = f"fetching: {transfer.received_bytes} of {blob.size_bytes} bytes, {rate:.0f} bytes/s, from {sources}"
    return replace(
        status, state="in_flight", received_bytes=transfer.received_bytes, bytes_per_second=rate, reason=reason
    )


def member_image_status(
    reply: PresenceReply,
    blobs: Sequence[BlobDetails],
    replies: Sequence[PresenceReply],
    *,
    is_denied: bool = False,
    is_edge: bool = False,
    part: RequiredPart | None = None,
) -> MemberImageStatus:
    """Return the replication progress of an image at one member, whose region a residency rule may deny.

    If the region needs only a `part` of the image, the other blobs do not count as missing. A part without any
    image is ignored, so that it never counts as complete.
    """
    presence = reply.presence
    present = set(presence.present) if presence else set()
    if is_denied:  # A blob that the region has for another repository, such as the empty config, is no leftover.
        present &= {blob.digest for blob in blobs if reply.region in blob.denied_regions}
    absent = [blob for blob in blobs if blob.digest not in present]
    needed = set(map(str, part.blobs)) if part and part.pulled else {blob.digest for blob in blobs}
    missing_blobs = [blob for blob in absent if blob.digest in needed]
    skipped = [blob for blob in absent if blob.digest not in needed]
    extra = [blob for blob in blobs if blob.digest in present and blob.digest not in needed] if skipped else []

    missing_digests = {blob.digest for blob in missing_blobs}
    in_flight = [transfer for transfer in presence.in_flight if transfer.digest in missing_digests] if presence else []

    missing = []
    for blob in missing_blobs[:MAX_LISTED]:
        reason = member_blob_status(reply, blob, replies).reason
        missing.append(MissingBlob(digest=blob.digest, size_bytes=blob.size_bytes, reason=reason))

    status = MemberImageStatus(
        member=reply.member,
        region=reply.region,
        state="incomplete" if missing_blobs else "complete",
        present_blobs=len(blobs) - len(absent),
        present_bytes=sum(blob.size_bytes for blob in blobs if blob.digest in present),
        in_flight_bytes=sum(transfer.received_bytes for transfer in in_flight),
        bytes_per_second=sum(transfer.bytes_per_second for transfer in in_flight),
        missing=tuple(missing),
        reason="",
        skipped_blobs=len(skipped),
        skipped_bytes=sum(blob.size_bytes for blob in skipped),
        platforms=part.platforms if part and skipped else (),
        extra_blobs=len(extra),
        extra_bytes=sum(blob.size_bytes for blob in extra),
        unmatched_platforms=part.platforms if part and not part.pulled else (),
        required_platforms=part.platforms if part else (),
        recorded_bytes=sum(blob.size_bytes for blob in blobs if reply.store_id in blob.stores),
        edge=is_edge,
        lacks_only_attachments=bool(missing_blobs) and all(blob.is_attached for blob in missing_blobs),
    )
    if presence is None:
        status = replace(status, state="unreachable", missing=(), reason=reply.reason)
    return replace(status, state="denied", denied=True) if is_denied else status


def lost_stores(blob: BlobDetails, replies: Sequence[PresenceReply]) -> tuple[str, ...]:
    """Return the stores that the log lists as locations of the blob, but that belong to no known member."""
    return tuple(store for store in blob.stores if store not in {reply.store_id for reply in replies})


def _missing_reason(presence: BlobPresence, blob: BlobDetails, *, recorded: bool) -> str:
    if recorded:
        return "the log lists this member as a location, but the blob is not in its store"
    if not presence.has_report:
        return "the member's replicator is not responding"
    if blob.digest in presence.waiting:
        return "queued for fetching"
    for failure in presence.failures:
        if failure.digest == blob.digest:
            return _describe_failure(failure)
    return "to be fetched on the first pull"


def _describe_failure(failure: FailureReport) -> str:
    times = "once" if failure.attempts == 1 else f"{failure.attempts} times"
    failed_at = timestamp(failure.at_ms)
    return f"fetch failed {times}, most recently at {failed_at}: {failure.cause}: {failure.reason}"


def _describe_sources(reply: PresenceReply, blob: BlobDetails, replies: Sequence[PresenceReply]) -> str:
    """Describe which other members have the blob, or might have it but are unreachable."""
    others = [other for other in replies if other.member != reply.member]
    present_on = [other.member for other in others if other.presence and blob.digest in other.presence.present]
    if present_on:
        return f"present on {', '.join(present_on)}"

    unreachable_locations = {
        other.member: other.reason for other in others if other.store_id in blob.stores and not other.presence
    }
    unreachable = {other.member: other.reason for other in others if not other.presence}
    if unreachable_locations:
        details = _format_unreachable(unreachable_locations)
        return f"no reachable member has the blob; of the locations in the log, {details}"
    if unreachable:
        return f"no reachable member has the blob, and {_format_unreachable(unreachable)}"
    return "no member has the blob: its data is lost, or is on a disk that no member uses"


def _format_unreachable(reasons: Mapping[str, str]) -> str:
    return ", ".join(f"{member} is unreachable ({reason})" for member, reason in reasons.items())
