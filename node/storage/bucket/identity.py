"""The identity of the store in a bucket.

The first node to use a bucket creates the object `STORE`, which holds the store id, cluster id and region. All nodes of
a region that are configured with the same bucket therefore share one store. Each node also records the store id and the
bucket in its data directory. That lets it detect a change of bucket, and start while the service is unavailable.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS
from consensus.model.names import StoreId
from consensus.system import atomic_file, clock, entropy
from node.storage.base import disk_errors
from node.storage.bucket.client import NO_CONDITIONAL_WRITES, BucketClient, BucketErrorResponse
from replication.stores import InvalidStore, StoreFailed, StoreUnavailable

MARKER_KEY = "STORE"
MAX_CLOCK_SKEW_SECONDS = 300.0  # S3 rejects a skew of 15 minutes, and the ages of objects depend on the local clock.
_FORMAT = 1
_MAX_MARKER_BYTES = 4096

_Id = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


log = logging.getLogger(__name__)


class _StoreMarker(msgspec.Struct, frozen=True):
    format: int
    store_id: _Id
    cluster_id: _Id
    region: str


def resolve_store_id(client: BucketClient, record_file: Path, cluster_id: str, region: str) -> StoreId:
    """Return the id of the store in the bucket, creating the store if the bucket has none. Blocks.

    `record_file` is the local file that remembers the id, so that it is also known while the service is unavailable.

    Raises:
        InvalidStore: the bucket cannot be used.
        StoreUnavailable: the service does not respond, and no id is recorded for this bucket.
    """
    settings = client.settings
    bucket = settings.location
    location = f"bucket {bucket} at {settings.endpoint or settings.provider}"
    recorded_id, recorded_bucket = _read_record(record_file)
    try:
        marker = _read_marker(client, location)
        if marker is None and not recorded_id:
            marker = _create_marker(client, location, cluster_id, region)
        if marker and not recorded_id:
            _require_conditional_writes(client, location, marker)
    except StoreUnavailable as error:
        is_unavailable = not isinstance(error, BucketErrorResponse) or error.status >= 500
        if is_unavailable and recorded_id and recorded_bucket == bucket:
            log.warning("bucket_unreachable", extra={"bucket": bucket, "reason": str(error)})
            return StoreId(recorded_id)
        if not isinstance(error, BucketErrorResponse):
            raise
        hint = client.error_hints.get(error.code, "the bucket cannot be used")
        raise InvalidStore(f"{location}: {hint} ({error})") from error

    if marker and marker.cluster_id != cluster_id:
        raise InvalidStore(
            f"{location} holds the blobs of cluster {marker.cluster_id}, not of {cluster_id}, and each cluster would "
            f"delete the other's blobs: give this cluster another {settings.bucket_key} or {settings.section}.prefix"
        )
    if marker and marker.region != region:
        raise InvalidStore(
            f"{location} is the store of region {marker.region}: give {region} a bucket or prefix of its own"
        )
    if recorded_id and (marker is None or marker.store_id != recorded_id):
        marker_json = msgspec.json.encode(_StoreMarker(_FORMAT, recorded_id, cluster_id, region)).decode()
        raise InvalidStore(
            f"{location} does not contain this node's store {recorded_id}: check that it is the right bucket. If the "
            f"blobs are lost, create an object {MARKER_KEY} there with the content {marker_json}. Blobs that other "
            "regions have are then fetched again"
        )

    assert marker
    if recorded_bucket != bucket:
        # Another process may write the same content concurrently and finish first.
        with disk_errors(f"writing {record_file}"), suppress(FileNotFoundError):
            atomic_file.put(record_file, f"{marker.store_id}\n{bucket}\n".encode())
    return StoreId(marker.store_id)


def _read_record(record_file: Path) -> tuple[str, str]:
    """Return the recorded store id and bucket (with its prefix), or empty strings if there is no record."""
    with disk_errors(f"reading {record_file}"), suppress(FileNotFoundError):
        store_id, _, bucket = record_file.read_text("ascii", "replace").strip().partition("\n")
        return store_id, bucket
    return "", ""


def _read_marker(client: BucketClient, location: str) -> _StoreMarker | None:
    """Read the marker object, or return None if it does not exist.

    Raises:
        BucketErrorResponse: the service responded with an error.
        InvalidStore: the marker is invalid, or the clocks differ too much.
        StoreFailed: the request failed.
    """
    skew = client.wait(client.now()) - clock.wall_ms() / 1000
    if abs(skew) > MAX_CLOCK_SKEW_SECONDS:
        raise InvalidStore(
            f"{location}: the clock of this machine differs from the service's clock by {skew:+.0f} s: correct it"
        )

    stored = client.wait(client.find(MARKER_KEY))
    if stored is None:
        return None

    content = client.wait(client.read(MARKER_KEY, 0, min(stored.size_bytes, _MAX_MARKER_BYTES)))
    try:
        marker = msgspec.json.decode(content, type=_StoreMarker)
    except DECODE_ERRORS as error:
        raise InvalidStore(
            f"{location}: the object {MARKER_KEY} is not a valid Meridian store marker: {error}"
        ) from error
    if marker.format != _FORMAT:
        raise InvalidStore(
            f"{location} has format {marker.format}, which this version does not support: upgrade Meridian"
        )
    return marker


def _create_marker(client: BucketClient, location: str, cluster_id: str, region: str) -> _StoreMarker | None:
    """Create the marker object unless another node does so first, and return the stored marker."""
    marker = _StoreMarker(_FORMAT, entropy.token_bytes(16).hex(), cluster_id, region)
    content = msgspec.json.encode(marker)
    try:
        client.wait(client.put(MARKER_KEY, content, replace=False))
    except BucketErrorResponse as error:
        if not error.is_conflict:
            raise
    stored = _read_marker(client, location)
    if stored is None:
        raise StoreFailed(f"{location}: the object {MARKER_KEY} is missing right after it was written")
    return stored


def _require_conditional_writes(client: BucketClient, location: str, marker: _StoreMarker) -> None:
    """Check that the service supports conditional writes (If-None-Match).

    Without them, two nodes that start at the same time would each create their own store id. The probe writes the
    marker's existing content, so it is harmless if the service overwrites the object.

    Raises:
        BucketErrorResponse: the service responded with an unexpected error.
        InvalidStore: the service ignored the condition.
        StoreUnavailable: the service did not respond.
    """
    content = msgspec.json.encode(marker)
    try:
        client.wait(client.put(MARKER_KEY, content, replace=False))
    except BucketErrorResponse as error:
        if not error.is_conflict:
            raise
        return
    raise InvalidStore(f"{location}: {NO_CONDITIONAL_WRITES}")
