"""The S3 client: a connection pool served by a dedicated thread, with retries and timeouts.

The client signs requests, parses XML and copies bytes. In its own thread, none of this blocks a gateway's event loop,
and both blocking threads and coroutines on any loop can use it.

    StoreUnavailable
    └── S3ErrorResponse   the service responded with an error
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import ContextVar
from datetime import datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from threading import Lock, Thread
from typing import Any, TypeVar

import aioboto3
import aiohttp
import uvloop
from aiobotocore.config import AioConfig
from aiobotocore.session import AioSession
from botocore import handlers
from botocore.exceptions import BotoCoreError, ClientError

from node.config.schema import S3Config
from node.storage.s3.cloudfront import CloudFront
from node.telemetry import metrics
from replication.stores import InvalidStore, StoreFailed, StoreUnavailable

CONNECT_SECONDS = 4.0
STALL_SECONDS = 15.0
CALL_SECONDS = 10.0  # Timeout of one call including all retries, except for calls that transfer blob data.
TRANSFER_SECONDS = 120.0
ATTEMPTS = 6
READ_ATTEMPTS = 3  # Attempts to read a response body that is cut off.
MAX_CONNECTIONS = 128
DATA_OPERATIONS = ("PutObject", "UploadPart")
CREATE_OPERATIONS = ("put_object", "create_multipart_upload")
# Credential sources other than a profile.
OTHER_CREDENTIAL_PROVIDERS = ("env", "ec2-credentials-file", "boto-config", "container-role", "iam-role")
# HTTP statuses of a conditional create whose object exists or is being created concurrently.
CONFLICT_STATUSES = {409, 412}

T = TypeVar("T")

_last_attempt = ContextVar("last_attempt", default="")  # Why the latest attempt of this task's call has failed.


class S3ErrorResponse(StoreUnavailable):
    """An error response from the service, with its HTTP `status` and S3 error `code`."""

    def __init__(self, operation: str, status: int, code: str, message: str) -> None:
        super().__init__(f"{operation}: {code}: {message}"[:300])
        self.status = status
        self.code = code


class S3Connection:
    """A connection to the configured bucket.

    `call`, and any coroutine passed to `submit`, must run in the connection's thread. Every call fails while
    `injected_outage` returns a reason.
    """

    def __init__(self, settings: S3Config) -> None:
        self.settings = settings
        self.injected_outage: Callable[[], str] = lambda: ""
        self._loop = uvloop.new_event_loop()
        self._thread = Thread(target=self._loop.run_forever, name="s3", daemon=True)
        encryption = {"ServerSideEncryption": settings.encryption, "SSEKMSKeyId": settings.kms_key}
        self._encryption = {name: value for name, value in encryption.items() if value}
        self._close_lock = Lock()
        self._closing = False
        self._client: Any = None
        self._public_client: Any = None  # Signs URLs for the endpoint at which clients reach the bucket.
        self._cloudfront: CloudFront | None = None

    @classmethod
    def open(cls, settings: S3Config) -> S3Connection:
        """Start the thread and create the client, without sending a request to the bucket. Blocks.

        Raises:
            InvalidStore: no credentials are available.
            StoreFailed: the settings are invalid.
        """
        connection = cls(settings)
        connection._thread.start()
        try:
            connection.wait(connection._create_clients())
        except BaseException:
            connection.close()
            raise
        return connection

    def close(self) -> None:
        """Cancel all requests in progress and stop the thread. Idempotent. Blocks."""
        if self._thread.is_alive():
            with self._close_lock:
                self._closing = True
                shutdown = asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop)
            shutdown.result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine in the connection's thread. Call this from any other thread.

        Once the connection is closing, the returned future fails with StoreUnavailable.
        """
        with self._close_lock:
            if not self._closing:
                return asyncio.run_coroutine_threadsafe(work, self._loop)
        work.close()
        failed = Future[T]()
        failed.set_exception(StoreUnavailable("the connection to the bucket has been closed"))
        return failed

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the connection's thread and block for its result. Call from another thread."""
        return self.submit(work).result()

    def call_soon(self, function: Any, *arguments: Any) -> None:
        """Schedule a function call in the connection's thread. Call this from any other thread."""
        self._loop.call_soon_threadsafe(function, *arguments)

    async def call(self, operation: str, *, seconds: float = CALL_SECONDS, **parameters: Any) -> dict[str, Any]:
        """Call an S3 API operation on the bucket and return the response.

        Throttled requests and transient failures are retried with increasing backoff. New objects are encrypted as
        configured.

        Raises:
            S3ErrorResponse: the service responded with an error.
            StoreUnavailable: the service did not respond in time.
        """
        if outage := self.injected_outage():
            raise StoreUnavailable(outage)

        _last_attempt.set("")
        status = "no_response"
        encryption = self._encryption if operation in CREATE_OPERATIONS else {}
        deadline = asyncio.timeout(seconds)
        try:
            async with deadline:
                response: dict[str, Any] = await getattr(self._client, operation)(
                    Bucket=self.settings.bucket, **parameters, **encryption
                )
                status = "ok"
                return response
        except ClientError as error:
            error_response = _to_error_response(operation, error)
            status = str(error_response.status)
            raise error_response from error
        except (BotoCoreError, aiohttp.ClientError, OSError, TimeoutError) as error:
            if deadline.expired():
                raise StoreUnavailable(f"{operation}: {describe_timeout(seconds)}"[:300]) from error
            raise StoreUnavailable(f"{operation}: {type(error).__name__}: {error}"[:300]) from error
        finally:
            metrics.metrics().s3_requests.labels(operation, status).inc()

    async def read(self, key: str, start: int, stop: int) -> bytes:
        """Read the byte range `[start, stop)` of an object. The range must exist.

        Raises:
            S3ErrorResponse: the service responded with an error.
            StoreFailed: the service did not respond, or returned the wrong number of bytes.
        """
        failure: Exception | None = None
        for _ in range(READ_ATTEMPTS):
            response = await self.call("get_object", Key=key, Range=f"bytes={start}-{stop - 1}")
            try:
                async with asyncio.timeout(TRANSFER_SECONDS), response["Body"] as body:
                    content: bytes = await body.read()
            except (BotoCoreError, aiohttp.ClientError, OSError, TimeoutError) as error:
                failure = error
                continue
            if len(content) != stop - start:
                raise StoreFailed(f"reading {key}: requested bytes {start} to {stop}, but got {len(content)} bytes")
            return content
        raise StoreUnavailable(f"reading {key}: {type(failure).__name__}: {failure}"[:300]) from failure

    async def presign_url(self, key: str, seconds: int) -> str:
        """Return a presigned URL that allows reading the object without credentials for `seconds`.

        Raises:
            StoreFailed: signing failed.
        """
        if self._cloudfront:
            return self._cloudfront.sign_url(key, seconds)
        try:
            parameters = {"Bucket": self.settings.bucket, "Key": key}
            url: str = await self._public_client.generate_presigned_url(
                "get_object", Params=parameters, ExpiresIn=seconds
            )
        except (BotoCoreError, ClientError) as error:
            raise StoreFailed(f"signing a URL: {error}") from error
        return url

    async def _create_clients(self) -> None:
        try:
            self._client = await self._create_client(self.settings.endpoint)
            self._public_client = self._client
            if self.settings.cloudfront_key_id:
                self._cloudfront = CloudFront(self.settings)
            elif self.settings.public_endpoint:
                self._public_client = await self._create_client(self.settings.public_endpoint)
        except (BotoCoreError, ValueError) as error:
            raise StoreFailed(f"invalid [s3] settings: {error}") from error

    async def _create_client(self, endpoint: str) -> Any:
        settings = self.settings
        session = AioSession()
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
        for operation in DATA_OPERATIONS:
            # This handler wraps each part in a file object, which costs a copy and is read in small chunks.
            client.meta.events.unregister(
                f"before-parameter-build.s3.{operation}", handlers.convert_body_to_file_like_object
            )
        return client

    async def _shut_down(self) -> None:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        for client in {self._client, self._public_client} - {None}:
            await client.__aexit__(None, None, None)
        await self._loop.shutdown_default_executor()


async def _load_credentials(session: AioSession, settings: S3Config) -> None:
    """Load the credentials into `session`.

    Raises:
        InvalidStore: there are no credentials. A client created without them would never look for them again.
    """
    file = settings.credentials
    reason = "none were found"
    try:
        session.set_config_variable("region", settings.region)  # Needed by services that issue credentials.
        if file:
            _use_only_credentials_file(session, file)
        if await session.get_credentials():
            return
    except BotoCoreError as error:
        reason = str(error)
    raise InvalidStore(f"cannot load S3 credentials from {file or 'the default AWS locations'}: {reason}")


def _use_only_credentials_file(session: AioSession, file: str) -> None:
    """Make `session` use only the credentials in `file`.

    Credentials from the environment or the machine may be intended for something else.

    Raises:
        InvalidStore: the file does not exist.
        BotoCoreError: botocore rejected the configuration.
    """
    if not Path(file).is_file():
        raise InvalidStore(f"s3.credentials: the file {file} does not exist")
    for variable, value in (("credentials_file", file), ("config_file", file), ("profile", "default")):
        session.set_config_variable(variable, value)
    resolver = session.get_component("credential_provider")
    for method in OTHER_CREDENTIAL_PROVIDERS:
        resolver.remove(method)


def describe_timeout(seconds: float) -> str:
    """Return the reason why this task's latest call has not succeeded within `seconds`."""
    return _last_attempt.get() or f"no response within {seconds:g} s"


def _remember_attempt(response: Any, caught_exception: Exception | None, **_: Any) -> None:
    """Record the failure of one attempt, which would otherwise be lost if the call times out during its retries."""
    if caught_exception:
        cause = getattr(caught_exception, "kwargs", {}).get("error") or caught_exception
        number = getattr(cause, "errno", None) or 0
        is_socket_error = isinstance(cause, aiohttp.ClientOSError) and not isinstance(cause, aiohttp.ClientSSLError)
        _last_attempt.set(os.strerror(number) if is_socket_error and number > 0 else str(cause))
    elif response and "Error" in response[1]:
        details = response[1]["Error"]
        _last_attempt.set(f"{details.get('Code')}: {details.get('Message')}")
    else:
        _last_attempt.set("")


def _add_md5(params: dict[str, Any], **_: Any) -> None:
    """Add a Content-MD5 header, which older services require for DeleteObjects.

    The client itself only sends a newer kind of checksum.
    """
    body_md5 = hashlib.md5(params["body"], usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = base64.b64encode(body_md5).decode()


def _to_error_response(operation: str, error: ClientError) -> S3ErrorResponse:
    response = error.response
    status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    details = response.get("Error", {})
    return S3ErrorResponse(operation, status, str(details.get("Code", status)), str(details.get("Message", "")))


def response_time(response: dict[str, Any]) -> float:
    """Return the Unix time of a response in seconds, by the service's clock, which also dates objects."""
    date = response["ResponseMetadata"]["HTTPHeaders"].get("date", "")
    try:
        parsed: datetime = parsedate_to_datetime(date)
    except ValueError as error:
        raise StoreFailed(f"a response from the S3 service has an invalid Date header: {date[:40]!r}") from error
    return parsed.timestamp()
