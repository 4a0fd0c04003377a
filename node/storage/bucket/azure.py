"""The client for Azure Blob Storage, on Microsoft's library.

The parts of a multipart upload are the uncommitted blocks of a block blob. They belong to the blob's name, so an upload
has no id of its own, and Azure discards them after a week.
"""

from __future__ import annotations

import asyncio
import base64
import logging
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import requests
from azure.core import MatchConditions
from azure.core.credentials import AzureNamedKeyCredential
from azure.core.exceptions import ClientAuthenticationError, HttpResponseError
from azure.core.pipeline.transport import RequestsTransport
from azure.identity import DefaultAzureCredential
from azure.storage.blob import BlobBlock, BlobClient, BlobServiceClient, UserDelegationKey, generate_blob_sas

from consensus.system import clock, entropy
from consensus.system.text import read_secret
from node.config.buckets import AzureConfig
from node.storage.bucket.blocking import BlockingClient
from node.storage.bucket.client import (
    CALL_SECONDS,
    CONNECT_SECONDS,
    PAGE_SIZE,
    STALL_SECONDS,
    TRANSFER_SECONDS,
    BucketErrorResponse,
    ListingPage,
    ObjectInfo,
    PartTag,
    UnfinishedUpload,
)
from replication.stores import InvalidStore, StoreFailed

DELEGATION_KEY_LIFETIME = timedelta(hours=2)
CLOCK_SKEW = timedelta(minutes=15)
SINGLE_REQUEST_BYTES = 4000 * 1024 * 1024  # The library would split a larger read or write into several requests.
CONFLICT_CODES = {"BlobAlreadyExists", "ConditionNotMet"}

_NEEDS_ROLE = "access is denied: the identity needs the role Storage Blob Data Contributor on the container"
_ERROR_HINTS = {
    "ContainerNotFound": "the container does not exist: create it, or correct azure.container and azure.account",
    "InvalidResourceName": "the container name is invalid: correct azure.container",
    "AuthenticationFailed": "the credentials are wrong: check azure.account, azure.credentials and the clock",
    "AuthorizationFailure": "access is denied: check azure.credentials, and the firewall of the storage account",
    "AuthorizationPermissionMismatch": _NEEDS_ROLE,
    "KeyBasedAuthenticationNotPermitted": "the account does not accept keys: remove azure.credentials",
}

logging.getLogger("azure").setLevel(logging.ERROR)  # It logs every request as information.


class AzureClient(BlockingClient):
    """A `BucketClient` for a container of Azure Blob Storage."""

    settings: AzureConfig
    error_hints = _ERROR_HINTS
    redirect_hint = "Without azure.credentials, give the identity the role Storage Blob Delegator on the account."

    def __init__(self, settings: AzureConfig) -> None:
        super().__init__(settings)
        self._account_key = ""
        self._delegation_key: tuple[UserDelegationKey, datetime] | None = None  # With its time of expiry.
        self._delegation_lock = asyncio.Lock()

    async def list_page(self, prefix: str, token: str = "", limit: int = PAGE_SIZE) -> ListingPage:
        """See `BucketClient.list_page`."""
        blobs, now, next_token = await self._call("list_objects_v2", partial(self._list, prefix, token, limit))
        return ListingPage(
            [self._describe(blob.name, blob.size, blob.last_modified, now) for blob in blobs], now, next_token
        )

    async def head(self, key: str) -> ObjectInfo:
        """See `BucketClient.head`."""

        def attempt() -> ObjectInfo:
            blob = self._blob(key).get_blob_properties()
            return self._describe(self._name(key), blob.size, blob.last_modified, self._adapter.response_time())

        return await self._call("head_object", attempt)

    async def put(self, key: str, content: bytes, *, replace: bool = True, is_data: bool = False) -> None:
        """See `BucketClient.put`."""
        attempt = partial(self._blob(key).upload_blob, content, overwrite=replace, validate_content=is_data)
        await self._call("put_object", attempt, TRANSFER_SECONDS if is_data else CALL_SECONDS)

    async def begin_multipart(self, key: str) -> str:
        """Return the key as the id of the upload, without a request."""
        return key

    async def put_part(self, key: str, upload_id: str, number: int, content: bytes) -> PartTag:
        """Store a block under a random id, so that a delayed request cannot replace it with other content."""
        block_id = entropy.token_bytes(18).hex()
        attempt = partial(self._blob(key).stage_block, block_id, content, validate_content=True)
        await self._call("upload_part", attempt, TRANSFER_SECONDS)
        return {"block": block_id}

    async def complete_multipart(self, key: str, upload_id: str, tags: Sequence[PartTag], *, replace: bool) -> None:
        """See `BucketClient.complete_multipart`."""
        blocks = [BlobBlock(tag["block"]) for tag in tags]
        condition = None if replace else MatchConditions.IfMissing
        attempt = partial(self._blob(key).commit_block_list, blocks, match_condition=condition)
        await self._call("complete_multipart_upload", attempt, TRANSFER_SECONDS)

    async def abort_multipart(self, key: str, upload_id: str) -> None:
        """Discard the blocks by creating an empty blob and deleting it. Azure has no request that only discards them.

        The blocks of a backup are left to expire, because the empty blob could be taken for a file of the backup.
        """
        if self.is_for_backups:
            return
        blob = self._blob(key)
        try:
            create = partial(blob.commit_block_list, [], match_condition=MatchConditions.IfMissing)
            empty = await self._call("abort_multipart_upload", create)
        except BucketErrorResponse as error:
            if not error.is_conflict:
                raise
            return
        delete = partial(blob.delete_blob, etag=str(empty["etag"]), match_condition=MatchConditions.IfNotModified)
        await self._call("delete_object", delete)

    async def unfinished_uploads(self, prefix: str) -> AsyncIterator[UnfinishedUpload]:
        """Yield the names that have only uncommitted blocks. Azure lists them as empty blobs without a date."""
        token = ""
        more = True
        while more:
            attempt = partial(self._list, prefix, token, PAGE_SIZE, ["uncommittedblobs"])
            blobs, now, token = await self._call("list_multipart_uploads", attempt)
            for blob in blobs:
                key = self._key(blob.name)
                if not blob.size and await self.find(key) is None:
                    yield UnfinishedUpload(key, key, None, now)
            more = bool(token)

    async def presign_url(self, key: str, seconds: int) -> str:
        """Return the blob's URL with a shared access signature, by the account key or by a user delegation key."""
        expiry = _now() + timedelta(seconds=seconds)
        signature = generate_blob_sas(
            self.settings.account,
            self.settings.container,
            self._name(key),
            account_key=self._account_key or None,
            user_delegation_key=None if self._account_key else await self._delegation_key_until(expiry),
            permission="r",
            expiry=expiry,
        )
        return f"{self._blob(key).url}?{signature}"

    async def retained_copies(self, prefix: str) -> str:
        """Describe the versions and soft-deleted blobs that exist. The data roles cannot read the account settings."""
        container = self.settings.container
        try:
            if not await self._has_retained_copy(prefix):
                return ""
        except BucketErrorResponse as error:
            return (
                f"the container {container} keeps the bytes if it has versioning or soft delete, which could not be "
                f"checked ({error})"
            )
        return (
            f"the container {container} has versioning or soft delete, and keeps the bytes: delete the previous "
            f"versions under {self._name(prefix)}, and wait for the end of the retention period"
        )

    async def _has_retained_copy(self, prefix: str) -> bool:
        token = ""
        while True:
            attempt = partial(self._list, prefix, token, PAGE_SIZE, ["deleted", "versions"])
            blobs, _, token = await self._call("list_objects_v2", attempt)
            found = any(blob.deleted or blob.version_id for blob in blobs)
            if found or not token:
                return found

    async def _delegation_key_until(self, needed_until: datetime) -> UserDelegationKey:
        async with self._delegation_lock:
            if self._delegation_key is None or self._delegation_key[1] < needed_until:
                expiry = needed_until + DELEGATION_KEY_LIFETIME
                attempt = partial(self._service.get_user_delegation_key, _now() - CLOCK_SKEW, expiry)
                self._delegation_key = await self._call("get_user_delegation_key", attempt), expiry
            return self._delegation_key[0]

    async def _read(self, key: str, start: int, stop: int) -> bytes:
        def attempt() -> bytes:
            return self._blob(key).download_blob(start, stop - start).readall()

        return await self._download(attempt, stop - start)

    async def _connect(self) -> None:
        settings = self.settings
        transport = RequestsTransport(
            session=self._use_adapter(requests.Session()),
            session_owner=False,
            connection_timeout=CONNECT_SECONDS,
            read_timeout=STALL_SECONDS,
            connection_data_block_size=1024 * 1024,
        )
        try:
            credential: Any
            if settings.credentials:
                self._account_key = _read_account_key(settings.credentials)
                credential = AzureNamedKeyCredential(settings.account, self._account_key)
            else:
                credential = DefaultAzureCredential(transport=transport)
            self._service = BlobServiceClient(
                settings.endpoint or f"https://{settings.account}.blob.core.windows.net",
                credential,
                transport=transport,
                retry_total=0,
                max_single_put_size=SINGLE_REQUEST_BYTES,
                max_single_get_size=SINGLE_REQUEST_BYTES,
            )
            self._container = self._service.get_container_client(settings.container)
        except ValueError as error:
            raise StoreFailed(f"invalid [azure] settings: {error}") from error

    def _blob(self, key: str) -> BlobClient:
        return self._container.get_blob_client(self._name(key))

    def _list(
        self, prefix: str, token: str, limit: int, include: list[str] | None = None
    ) -> tuple[list[Any], float, str]:
        """Return one page of blobs, the service's time, and the token of the next page. Blocks."""
        listing = self._container.list_blobs(self._name(prefix) or None, include, results_per_page=limit)
        pages: Any = listing.by_page(token or None)
        blobs = list(next(pages))
        return blobs, self._adapter.response_time(), pages.continuation_token or ""

    def _delete_one(self, key: str) -> None:
        self._blob(key).delete_blob("include")

    def _error_response(self, operation: str, error: Exception) -> BucketErrorResponse | None:
        if not isinstance(error, HttpResponseError) or (error.status_code or 0) < 300:
            return None
        status = error.status_code or 0
        if isinstance(error, ClientAuthenticationError) and status not in (401, 403):
            return None  # The response is from the service that issues tokens.

        code = getattr(error, "error_code", None) or status
        code = str(getattr(code, "value", code))
        message = str(error.message).partition("\n")[0]
        is_conflict = code in CONFLICT_CODES
        # Azure answers a failed conditional write with 409. The store and the alerts expect 412, as from the others.
        return BucketErrorResponse(operation, 412 if is_conflict else status, code, message, is_conflict=is_conflict)


def _now() -> datetime:
    return datetime.fromtimestamp(clock.wall_ms() / 1000, UTC)


def _read_account_key(file: str) -> str:
    try:
        key = read_secret(file).strip()
        if base64.b64decode(key, validate=True):
            return key
    except OSError as error:
        raise InvalidStore(f"azure.credentials: cannot read {file}: {error.strerror}") from error
    except ValueError:
        pass
    raise InvalidStore(f"azure.credentials: expected {file} to contain only the access key of the storage account")
