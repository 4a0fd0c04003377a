"""The client for S3 and S3-compatible services, on aioboto3."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import zlib
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import aioboto3
import aiohttp
from aiobotocore.config import AioConfig
from aiobotocore.session import AioSession
from botocore import handlers
from botocore.exceptions import BotoCoreError, ClientError, ConfigParseError

from consensus.system import linux
from consensus.system.text import read
from node.config.schema import S3Config
from node.storage.bucket import cloudfront
from node.storage.bucket.aws_session import AwsSession
from node.storage.bucket.client import (
    ATTEMPTS,
    CALL_SECONDS,
    CONNECT_SECONDS,
    CONTENT_TYPE,
    MAX_CONNECTIONS,
    NO_CONDITIONAL_WRITES,
    PAGE_SIZE,
    STALL_SECONDS,
    TRANSFER_SECONDS,
    BucketClient,
    BucketErrorResponse,
    ListingPage,
    ObjectInfo,
    PartTag,
    UnfinishedUpload,
    last_attempt,
    parse_date,
)
from node.storage.bucket.cloudfront import CloudFront
from replication.stores import InvalidStore, StoreFailed, StoreUnavailable

READ_ATTEMPTS = 3  # Attempts to read a response body that is cut off.
DATA_OPERATIONS = ("PutObject", "UploadPart")
CREATE_OPERATIONS = ("put_object", "create_multipart_upload")
# Credential sources other than a profile.
OTHER_CREDENTIAL_PROVIDERS = ("env", "ec2-credentials-file", "boto-config", "container-role", "iam-role")
# HTTP statuses of a conditional create whose object exists or is being created concurrently.
CONFLICT_STATUSES = {409, 412}
MARKERS = ("KeyMarker", "UploadIdMarker")  # Pagination markers. Some services return only one of them.

_ERROR_HINTS = {
    "NoSuchBucket": "the bucket does not exist: create it, or correct s3.bucket and s3.endpoint",
    "InvalidBucketName": "the bucket name is invalid: correct s3.bucket",
    "InvalidAccessKeyId": "the service does not recognize the access key: check s3.credentials",
    "SignatureDoesNotMatch": "the secret key does not match the access key: check s3.credentials",
    "ExpiredToken": "the credentials have expired: check s3.credentials",
    "AccessDenied": "access is denied: the credentials need permission to list, read, write and delete objects, "
    "and to use the bucket's KMS key if it has one",
    "RequestTimeTooSkewed": "the clock of this machine differs from the service's clock: correct it",
    "AuthorizationHeaderMalformed": "the bucket is in another region: correct s3.region",
    "IllegalLocationConstraintException": "the bucket is in another region: correct s3.region",
    "PermanentRedirect": "the bucket is at another endpoint: correct s3.endpoint and s3.region",
}


class S3Client(BucketClient):
    """A `BucketClient` for S3."""

    settings: S3Config
    error_hints = _ERROR_HINTS
    redirect_hint = (
        "Check s3.public_endpoint, s3.region and the bucket's policy. With CloudFront, check s3.cloudfront_key_id, and "
        "that the distribution may read the bucket and use its KMS key."
    )

    def __init__(self, settings: S3Config) -> None:
        super().__init__(settings)
        encryption = {"ServerSideEncryption": settings.encryption, "SSEKMSKeyId": settings.kms_key}
        self._encryption = {name: value for name, value in encryption.items() if value}
        self._client: Any = None
        self._public_client: Any = None  # Signs URLs for the endpoint at which clients reach the bucket.
        self._cloudfront: CloudFront | None = None
        self._bucket_region = ""  # Set if the service has redirected a request to another region than s3.region.

    async def call(self, operation: str, *, seconds: float = CALL_SECONDS, **parameters: Any) -> dict[str, Any]:
        """Call an S3 API operation on the bucket and return the response.

        Throttled requests and transient failures are retried with increasing backoff. New objects are encrypted as
        configured.

        Raises:
            BucketErrorResponse: the service responded with an error.
            StoreUnavailable: the service did not respond in time.
        """
        encryption = self._encryption if operation in CREATE_OPERATIONS else {}
        async with self._request(operation, seconds):
            try:
                response: dict[str, Any] = await getattr(self._client, operation)(
                    Bucket=self.settings.bucket, **parameters, **encryption
                )
            except ClientError as error:
                raise _to_error_response(operation, error, is_conditional="IfNoneMatch" in parameters) from error
            except (BotoCoreError, aiohttp.ClientError, OSError) as error:
                raise StoreUnavailable(f"{operation}: {type(error).__name__}: {error}"[:300]) from error
        return response

    async def list_page(self, prefix: str, token: str = "", limit: int = PAGE_SIZE) -> ListingPage:
        """See `BucketClient.list_page`."""
        position: dict[str, Any] = {"ContinuationToken": token} if token else {}
        response = await self.call("list_objects_v2", Prefix=self._name(prefix), MaxKeys=limit, **position)
        now = _response_time(response)
        objects = [
            self._describe(entry["Key"], entry["Size"], entry["LastModified"], now)
            for entry in response.get("Contents", ())
        ]
        next_token = response.get("NextContinuationToken", "") if response.get("IsTruncated") else ""
        if response.get("IsTruncated") and not next_token:
            raise StoreFailed("the S3 service returned an incomplete listing without a continuation token")

        # SeaweedFS ends a listing early if it passes directories whose objects were deleted (its issue 10279). Its
        # tokens are keys, so the listing continues after the last one until a page is empty.
        is_seaweed = response["ResponseMetadata"]["HTTPHeaders"].get("server", "").startswith("SeaweedFS")
        if is_seaweed and objects and not next_token and "/" in objects[-1].key.removeprefix(prefix):
            next_token = self._name(objects[-1].key)
        return ListingPage(objects, now, next_token)

    async def head(self, key: str) -> ObjectInfo:
        """See `BucketClient.head`."""
        name = self._name(key)
        response = await self.call("head_object", Key=name)
        return self._describe(name, response["ContentLength"], response["LastModified"], _response_time(response))

    async def put(self, key: str, content: bytes, *, replace: bool = True, is_data: bool = False) -> None:
        """See `BucketClient.put`."""
        options: dict[str, Any] = {} if replace else {"IfNoneMatch": "*"}
        if is_data:
            checksum = await asyncio.to_thread(self._checksum, content)
            options |= {"seconds": TRANSFER_SECONDS, "ContentType": CONTENT_TYPE, **checksum}
        await self.call("put_object", Key=self._name(key), Body=content, **options)

    async def delete(self, keys: Iterable[str]) -> None:
        """See `BucketClient.delete`."""
        objects = [{"Key": self._name(key)} for key in keys]
        for start in range(0, len(objects), PAGE_SIZE):
            batch = {"Objects": objects[start : start + PAGE_SIZE], "Quiet": True}
            response = await self.call("delete_objects", Delete=batch)
            if errors := response.get("Errors"):
                error = errors[0]
                raise StoreFailed(f"removing {error.get('Key')}: {error.get('Code')}: {error.get('Message')}")

    async def begin_multipart(self, key: str) -> str:
        """See `BucketClient.begin_multipart`."""
        options: dict[str, Any] = {} if self.is_for_backups else {"ChecksumAlgorithm": "CRC32"}
        response = await self.call("create_multipart_upload", Key=self._name(key), ContentType=CONTENT_TYPE, **options)
        return str(response["UploadId"])

    async def put_part(self, key: str, upload_id: str, number: int, content: bytes) -> PartTag:
        """See `BucketClient.put_part`."""
        checksum = await asyncio.to_thread(self._checksum, content)
        response = await self.call(
            "upload_part",
            seconds=TRANSFER_SECONDS,
            Key=self._name(key),
            UploadId=upload_id,
            PartNumber=number,
            Body=content,
            **checksum,
        )
        checksum.pop("ContentMD5", None)
        return {"ETag": response["ETag"], **checksum}

    async def complete_multipart(self, key: str, upload_id: str, tags: Sequence[PartTag], *, replace: bool) -> None:
        """See `BucketClient.complete_multipart`."""
        parts = [{"PartNumber": number, **tag} for number, tag in enumerate(tags, 1)]
        condition = {} if replace else {"IfNoneMatch": "*"}
        await self.call(
            "complete_multipart_upload",
            seconds=TRANSFER_SECONDS,
            Key=self._name(key),
            UploadId=upload_id,
            MultipartUpload={"Parts": parts},
            **condition,
        )

    async def abort_multipart(self, key: str, upload_id: str) -> None:
        """See `BucketClient.abort_multipart`."""
        await self.call("abort_multipart_upload", Key=self._name(key), UploadId=upload_id)

    async def unfinished_uploads(self, prefix: str) -> AsyncIterator[UnfinishedUpload]:
        """List the uploads of the whole bucket and filter them, because MinIO treats a prefix as a complete key."""
        markers: dict[str, Any] = {}
        more = True
        while more:
            response = await self.call("list_multipart_uploads", **markers)
            now = _response_time(response)
            for upload in response.get("Uploads", ()):
                if upload["Key"].startswith(self._name(prefix)):
                    started_at = upload["Initiated"].timestamp() if "Initiated" in upload else None
                    yield UnfinishedUpload(self._key(upload["Key"]), upload["UploadId"], started_at, now)

            markers = {name: response[f"Next{name}"] for name in MARKERS if response.get(f"Next{name}")}
            more = bool(response.get("IsTruncated") and markers)

    async def retained_copies(self, prefix: str) -> str:
        """See `BucketClient.retained_copies`."""
        bucket = self.settings.bucket
        try:
            response = await self.call("get_bucket_versioning")
        except BucketErrorResponse as error:
            return f"the bucket {bucket} keeps the bytes if it has versioning, which could not be checked ({error})"
        if not response.get("Status"):
            return ""
        return (
            f"the bucket {bucket} has versioning, and keeps the bytes: delete the noncurrent versions under "
            f"{self._name(prefix)}"
        )

    def _checksum(self, content: bytes) -> dict[str, Any]:
        """Return the parameter with which S3 verifies `content`. CRC-32 is faster, and more services accept MD5."""
        if self.is_for_backups:
            return {"ContentMD5": base64.b64encode(hashlib.md5(content, usedforsecurity=False).digest()).decode()}
        return {"ChecksumCRC32": base64.b64encode(zlib.crc32(content).to_bytes(4, "big")).decode()}

    async def _read(self, key: str, start: int, stop: int) -> bytes:
        failure: Exception | None = None
        for _ in range(READ_ATTEMPTS):
            response = await self.call("get_object", Key=self._name(key), Range=f"bytes={start}-{stop - 1}")
            try:
                async with asyncio.timeout(TRANSFER_SECONDS), response["Body"] as body:
                    content: bytes = await body.read()
            except (BotoCoreError, aiohttp.ClientError, OSError, TimeoutError) as error:
                failure = error
                continue
            return content
        raise StoreUnavailable(f"reading {key}: {type(failure).__name__}: {failure}"[:300]) from failure

    async def presign_url(self, key: str, seconds: int) -> str:
        """See `BucketClient.presign_url`."""
        if self._cloudfront:
            return self._cloudfront.sign_url(self._name(key), seconds)
        try:
            parameters = {"Bucket": self.settings.bucket, "Key": self._name(key)}
            url: str = await self._public_client.generate_presigned_url(
                "get_object", Params=parameters, ExpiresIn=seconds
            )
        except (BotoCoreError, ClientError) as error:
            raise StoreFailed(f"signing a URL: {error}") from error
        return url

    async def _connect(self) -> None:
        try:
            self._client = await self._create_client(self.settings.endpoint)
            self._public_client = self._client
            if self.settings.cloudfront_key_id:
                self._cloudfront = CloudFront(self.settings)
                self.max_redirect_bytes = cloudfront.MAX_OBJECT_BYTES
            elif self.settings.public_endpoint:
                self._public_client = await self._create_client(self.settings.public_endpoint)
        except (BotoCoreError, ValueError) as error:
            raise StoreFailed(f"invalid [s3] settings: {error}") from error

    async def _create_client(self, endpoint: str) -> Any:
        settings = self.settings
        session = AwsSession()
        await _load_credentials(session, settings)
        config = AioConfig(
            signature_version="s3v4",
            connect_timeout=CONNECT_SECONDS,
            read_timeout=STALL_SECONDS,
            max_pool_connections=MAX_CONNECTIONS,
            retries={"mode": "standard", "total_max_attempts": ATTEMPTS},
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            # Hashing the payload again to sign it would cost more than everything else. Uploads carry a checksum.
            s3={"payload_signing_enabled": False, "addressing_style": "path" if settings.path_style else "auto"},
        )

        client_context = aioboto3.Session(botocore_session=session).client(
            "s3", endpoint_url=endpoint or None, region_name=settings.region, config=config
        )
        client = await client_context.__aenter__()
        client.meta.events.register("before-call.s3.DeleteObjects", _add_md5)
        client.meta.events.register("needs-retry.s3", _remember_attempt)
        client.meta.events.register("after-call.s3", self._remember_region)
        client.meta.events.register("before-parameter-build.s3.GetObject", self._sign_for_bucket_region)
        for operation in DATA_OPERATIONS:
            # This handler wraps each part in a file object, which costs a copy and is read in small chunks.
            client.meta.events.unregister(
                f"before-parameter-build.s3.{operation}", handlers.convert_body_to_file_like_object
            )
        return client

    def _remember_region(self, http_response: Any, context: dict[str, Any], **_: Any) -> None:
        """Record the region in which botocore has repeated a request. It does not use that for presigned URLs."""
        if http_response.status_code < 300 and context.get("s3_redirect", {}).get("redirected"):
            self._bucket_region = context.get("signing", {}).get("region", "")

    def _sign_for_bucket_region(self, context: dict[str, Any], **_: Any) -> None:
        """Give a presigned URL the host name and the signature of the bucket's region.

        botocore would use the global host name, which does not serve the regions that were opened after March 2019.
        """
        if context.get("is_presign_request"):
            context["use_global_endpoint"] = False
            if self._bucket_region:
                context["signing"] = {"region": self._bucket_region}

    async def _disconnect(self) -> None:
        for client in {self._client, self._public_client} - {None}:
            await client.__aexit__(None, None, None)


async def _load_credentials(session: AioSession, settings: S3Config) -> None:
    """Load the credentials into `session`.

    Raises:
        InvalidStore: there are no credentials. A client created without them would never look for them again.
    """
    file = settings.credentials
    reason = "none were found"
    try:
        session.set_config_variable("region", settings.region)  # Needed by services that issue credentials.
        with _only_credentials_file(session, file) if file else nullcontext():
            if await session.get_credentials():
                return
    except ConfigParseError:
        reason = "expected the format of ~/.aws/credentials, with a section [default]"
    except BotoCoreError as error:
        reason = str(error)
    raise InvalidStore(f"cannot load S3 credentials from {file or 'the default AWS locations'}: {reason}")


@contextmanager
def _only_credentials_file(session: AioSession, file: str) -> Iterator[None]:
    """Make `session` use only the credentials in `file`. It must load them within the block.

    Credentials from the environment or the machine may be intended for something else.

    Raises:
        InvalidStore: the file cannot be read.
        BotoCoreError: botocore rejected the configuration.
    """
    try:
        content = read(file)
    except FileNotFoundError as error:
        raise InvalidStore(f"s3.credentials: the file {file} does not exist") from error
    except OSError as error:
        raise InvalidStore(f"s3.credentials: cannot read {file}: {error.strerror}") from error

    # botocore takes only a path, and cannot parse a file that has a byte order mark.
    with open(linux.memfd_create("s3-credentials"), "w", encoding="locale") as decoded:
        decoded.write(content)
        decoded.flush()
        path = f"/proc/self/fd/{decoded.fileno()}"
        for variable, value in (("credentials_file", path), ("config_file", path), ("profile", "default")):
            session.set_config_variable(variable, value)
        resolver = session.get_component("credential_provider")
        for method in OTHER_CREDENTIAL_PROVIDERS:
            resolver.remove(method)
        yield


def _remember_attempt(response: Any, caught_exception: Exception | None, **_: Any) -> None:
    """Record the failure of one attempt, which would otherwise be lost if the call times out during its retries."""
    if caught_exception:
        cause = getattr(caught_exception, "kwargs", {}).get("error") or caught_exception
        number = getattr(cause, "errno", None) or 0
        is_socket_error = isinstance(cause, aiohttp.ClientOSError) and not isinstance(cause, aiohttp.ClientSSLError)
        last_attempt.set(os.strerror(number) if is_socket_error and number > 0 else str(cause))
    elif response and "Error" in response[1]:
        details = response[1]["Error"]
        last_attempt.set(f"{details.get('Code')}: {details.get('Message')}")
    else:
        last_attempt.set("")


def _add_md5(params: dict[str, Any], **_: Any) -> None:
    """Add a Content-MD5 header, which older services require for DeleteObjects.

    The client itself only sends a newer kind of checksum.
    """
    body_md5 = hashlib.md5(params["body"], usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = base64.b64encode(body_md5).decode()


def _to_error_response(operation: str, error: ClientError, *, is_conditional: bool) -> BucketErrorResponse:
    response = error.response
    status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    details = response.get("Error", {})
    code = str(details.get("Code", status))
    message = str(details.get("Message", ""))
    if is_conditional and (status == 501 or code == "NotImplemented"):  # As Backblaze B2 responds.
        message = f"{NO_CONDITIONAL_WRITES} ({message})"
    return BucketErrorResponse(operation, status, code, message, is_conflict=status in CONFLICT_STATUSES)


def _response_time(response: dict[str, Any]) -> float:
    return parse_date(response["ResponseMetadata"]["HTTPHeaders"].get("date", ""))
