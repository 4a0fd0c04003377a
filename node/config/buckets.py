"""The sections of the configuration file that describe a bucket for blobs."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from node.config.section import ConfigSection

_URL = r"^(https?://[^\s]+)?\Z"
_URL_WITHOUT_QUERY = r"^(https?://[^\s?]+)?\Z"  # Azure's library copies a signature in the query to every redirect.
DEFAULT_PART_BYTES = 8 * 1024 * 1024

_Prefix = Annotated[
    str,
    Meta(pattern=r"^([A-Za-z0-9._=-]+/)*\Z", max_length=256),
    Meta(description="The prefix of all object keys, ending in a slash. Objects outside this prefix are not touched."),
]
_PartBytes = Annotated[
    int,
    Meta(ge=5 * 1024 * 1024, le=128 * 1024 * 1024),
    Meta(description="The part size for multipart uploads, in bytes. A blob can have at most 10,000 parts."),
]
_Redirects = Annotated[
    bool, Meta(description="Whether to redirect blob downloads to the bucket, using presigned URLs that expire.")
]


class S3Config(ConfigSection, frozen=True):
    """Blob storage in an S3 bucket instead of on this node's disk."""

    section = "s3"
    bucket_key = "s3.bucket"
    provider = "AWS"

    bucket: Annotated[
        str,
        Meta(pattern=r"^[A-Za-z0-9._-]{0,255}\Z"),
        Meta(description="The name of the S3 bucket that stores the blobs. If empty, S3 is not used."),
    ] = ""
    endpoint: Annotated[
        str,
        Meta(pattern=_URL),
        Meta(description="The URL of the S3 service. If empty, the AWS endpoint for s3.region is used."),
    ] = ""
    region: Annotated[str, Meta(min_length=1), Meta(description="The region of the bucket.")] = "us-east-1"
    prefix: _Prefix = ""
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
    part_bytes: _PartBytes = DEFAULT_PART_BYTES
    encryption: Annotated[
        Literal["", "AES256", "aws:kms"],
        Meta(
            description="The server-side encryption to request for new objects. If empty, the bucket's default "
            "encryption applies, with its default KMS key."
        ),
    ] = ""
    kms_key: Annotated[
        str, Meta(description="The id, ARN or alias of the KMS key. It is required with aws:kms encryption.")
    ] = ""
    redirects: _Redirects = False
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

    @property
    def encryption_problem(self) -> str:
        """The reason why `encryption` and `kms_key` contradict each other, or ""."""
        if self.encryption == "aws:kms" and not self.kms_key:
            return (
                "kms_key: expected a key with aws:kms, because S3 would use the AWS managed key and not the bucket's. "
                "Remove encryption to use the bucket's default key, or set kms_key to alias/aws/s3"
            )
        if self.kms_key and self.encryption != "aws:kms":
            return "encryption: expected aws:kms because kms_key is set"
        return ""


class AzureConfig(ConfigSection, frozen=True):
    """Blob storage in a container of Azure Blob Storage instead of on this node's disk."""

    section = "azure"
    bucket_key = "azure.container"
    provider = "Azure"

    container: Annotated[
        str,
        Meta(pattern=r"^([a-z0-9][a-z0-9-]{2,62})?\Z"),
        Meta(description="The name of the container that stores the blobs. If empty, Azure is not used."),
    ] = ""
    account: Annotated[
        str, Meta(pattern=r"^([a-z0-9]{3,24})?\Z"), Meta(description="The name of the storage account.")
    ] = ""
    endpoint: Annotated[
        str,
        Meta(pattern=_URL_WITHOUT_QUERY),
        Meta(
            description="The URL of the account's blob service, without a shared access signature. If empty, it is the "
            "one in Azure's public cloud."
        ),
    ] = ""
    prefix: _Prefix = ""
    credentials: Annotated[
        str,
        Meta(
            description="The path of a file with an access key of the account. If empty, a workload identity, a "
            "managed identity or the service principal in the environment variables is used."
        ),
    ] = ""
    part_bytes: _PartBytes = DEFAULT_PART_BYTES
    redirects: _Redirects = False

    @property
    def location(self) -> str:
        """See `S3Config.location`."""
        return f"az://{self.container}@{self.account}/{self.prefix}"


class GcsConfig(ConfigSection, frozen=True):
    """Blob storage in a bucket of Google Cloud Storage instead of on this node's disk."""

    section = "gcs"
    bucket_key = "gcs.bucket"
    provider = "Google Cloud"

    bucket: Annotated[
        str,
        Meta(pattern=r"^([a-z0-9][a-z0-9._-]{1,220}[a-z0-9])?\Z"),
        Meta(description="The name of the bucket that stores the blobs. If empty, Google Cloud Storage is not used."),
    ] = ""
    endpoint: Annotated[
        str, Meta(pattern=_URL), Meta(description="The URL of the service. If empty, Google's public endpoint is used.")
    ] = ""
    prefix: _Prefix = ""
    credentials: Annotated[
        str,
        Meta(
            description="The path of a JSON file with the key of a service account. If empty, the Application Default "
            "Credentials are used, which include workload identity."
        ),
    ] = ""
    part_bytes: _PartBytes = DEFAULT_PART_BYTES
    redirects: _Redirects = False

    @property
    def location(self) -> str:
        """See `S3Config.location`."""
        return f"gs://{self.bucket}/{self.prefix}"


BucketConfig = S3Config | AzureConfig | GcsConfig
BUCKET_SCHEMES: dict[str, type[BucketConfig]] = {"s3://": S3Config, "az://": AzureConfig, "gs://": GcsConfig}


def bucket_type(url: str) -> type[BucketConfig] | None:
    """Return the section whose keys apply to the URL of a backup destination, or None if it names no bucket."""
    return next((section for scheme, section in BUCKET_SCHEMES.items() if url.startswith(scheme)), None)
