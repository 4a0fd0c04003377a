"""Bucket cleanup against services that list multipart uploads in non-standard ways."""

from __future__ import annotations

from email.utils import formatdate
from typing import Any
from unittest.mock import Mock

from node.config.schema import S3Config
from node.storage.bucket.cleanup import BucketCleanup
from node.storage.bucket.listing import BucketListing
from node.storage.bucket.s3 import S3Client

OLD_SECONDS = 1000.0


class FakeS3Service(S3Client):
    """A fake service that holds only multipart uploads, keyed by upload id.

    It lists one upload per page, without dates and with only one of the two markers, as SeaweedFS did. Like MinIO, it
    matches a prefix only if it equals the whole key.
    """

    def __init__(self, **keys: str) -> None:
        self.settings = S3Config(prefix="eu/")
        self.keys = keys
        self.time = 1e9

    async def call(self, operation: str, *, seconds: float = 0.0, **parameters: Any) -> dict[str, Any]:
        assert None not in parameters.values()  # The real client rejects None.
        if operation == "abort_multipart_upload":
            assert self.keys.pop(parameters["UploadId"]) == parameters["Key"]
        response: dict[str, Any] = {"ResponseMetadata": {"HTTPHeaders": {"date": formatdate(self.time, usegmt=True)}}}
        if operation == "list_multipart_uploads":
            prefix, after = parameters.get("Prefix"), parameters.get("UploadIdMarker", "")
            remaining = sorted(name for name, key in self.keys.items() if name > after and prefix in (None, key))
            response["Uploads"] = [{"Key": self.keys[name], "UploadId": name} for name in remaining[:1]]
            response |= (
                {"IsTruncated": True, "NextUploadIdMarker": remaining[0]} if remaining[1:] else {"IsTruncated": False}
            )
        return response


async def test_undated_uploads_age_from_when_they_were_first_listed() -> None:
    service = FakeS3Service(a="eu/bytes/1", b="us/bytes/2", c="eu/bytes/3")
    bucket_cleanup = BucketCleanup(service, Mock(BucketListing), OLD_SECONDS)
    assert await bucket_cleanup._abort_stale_uploads() == 0
    service.time += OLD_SECONDS
    service.keys["d"] = "eu/bytes/4"
    assert await bucket_cleanup._abort_stale_uploads() == 0
    service.time += 1
    assert await bucket_cleanup._abort_stale_uploads() == 2
    assert service.keys == {"b": "us/bytes/2", "d": "eu/bytes/4"}
