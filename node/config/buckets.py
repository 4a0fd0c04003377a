"""The sections of the configuration file that describe a bucket for blobs."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from node.config.section import ConfigSection

_URL = r"^(https?://[^\s]+)?\Z"


class S3Config(ConfigSection, frozen=True):
    """Blob storage in an S3 bucket instead of on this node's disk."""

    section = "s3"
    bucket_key = "s3.bucket"
    provider = "AWS"

    bucket: Annotated[
        str,
        Meta(pattern=r"^[A-Za-z0-9._-]{0,255}\Z"),
        Meta(description="The name of the S3 bucket that stores the blobs. If empty, they are stored on disk."),
    ] = ""
    endpoint: Annotated[
        str,
        Meta(pattern=_URL),
        Meta(description="The URL of the S3 service. If empty, the AWS endpoint for s3.region is used."),
    ] = ""
    region: Annotated[str, Meta(min_length=1), Meta(description="The S3 region for which requests are signed.")] = (
        "us-east-1"
    )
    prefix: Annotated[
        str,
        Meta(pattern=r"^([A-Za-z0-9._=-]+/)*\Z", max_length=256),
        Meta(
            description="The prefix of all object keys, ending in a slash. Objects outside this prefix are not touched."
        ),
    ] = ""
    credentials: Annotated[
        str,
        Meta(
            description="The path of a credentials file in the AWS shared credentials format. If empty, the standard "
            "AWS credential chain is used, including environment variables."
        ),
    ] = ""
    path_style: Annotated[
        bool,
        Meta(
            description="Whether to put the bucket name in the URL path instead of the host name. Many self-hosted S3 "
            "servers require this."
        ),
    ] = False
    part_bytes: Annotated[
        int,
        Meta(ge=5 * 1024 * 1024, le=128 * 1024 * 1024),
        Meta(description="The part size for multipart uploads to S3, in bytes. A blob can have at most 10,000 parts."),
    ] = 8 * 1024 * 1024
    encryption: Annotated[
        Literal["", "AES256", "aws:kms"],
        Meta(description="The server-side encryption to request for new objects. If empty, none is requested."),
    ] = ""
    kms_key: Annotated[
        str, Meta(description="The id of the KMS key for aws:kms encryption. If empty, the bucket's default is used.")
    ] = ""
    redirects: Annotated[
        bool,
        Meta(description="Whether to redirect blob downloads to the bucket, using presigned URLs that expire."),
    ] = False
    public_endpoint: Annotated[
        str,
        Meta(pattern=_URL),
        Meta(
            description="The URL at which clients reach the S3 service, or a CDN in front of it, when they are "
            "redirected. If empty, s3.endpoint is used."
        ),
    ] = ""
    cloudfront_key_id: Annotated[
        str,
        Meta(pattern=r"^[A-Za-z0-9]{0,64}\Z"),
        Meta(
            description="The id of a CloudFront public key. If set, redirects are signed URLs for s3.public_endpoint."
        ),
    ] = ""
    cloudfront_key: Annotated[
        str, Meta(description="The path of a PEM file with the RSA private key for s3.cloudfront_key_id.")
    ] = ""

    @property
    def location(self) -> str:
        """The bucket and the prefix. A node records this text to detect a change of bucket."""
        return f"{self.bucket}/{self.prefix}"


BucketConfig = S3Config
