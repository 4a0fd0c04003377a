"""The client for Google Cloud Storage, on Google's library.

Each part of a multipart upload is a temporary object, `parts/<key>/<upload id>/<random name>`. Completing the upload
composes them into the object, which copies no bytes, and then deletes them.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import google.auth
import requests
from google.api_core.exceptions import GoogleAPICallError
from google.auth import iam
from google.auth.exceptions import GoogleAuthError
from google.auth.transport.requests import AuthorizedSession, Request
from google.cloud import storage
from google.oauth2 import service_account

from consensus.system import entropy
from consensus.system.text import read
from node.config.buckets import GcsConfig
from node.storage.bucket.blocking import BlockingClient
from node.storage.bucket.client import (
    CALL_SECONDS,
    CONNECT_SECONDS,
    CONTENT_TYPE,
    PAGE_SIZE,
    STALL_SECONDS,
    TRANSFER_SECONDS,
    BucketErrorResponse,
    ListingPage,
    ObjectInfo,
    PartTag,
    UnfinishedUpload,
)
from node.storage.bucket.links import UUID
from replication.stores import InvalidStore, StoreError

DEFAULT_ENDPOINT = "https://storage.googleapis.com"
SCOPES = ("https://www.googleapis.com/auth/cloud-platform",)  # Signing without a key needs more than a storage scope.
PARTS = "parts/"
MAX_COMPOSE_SOURCES = 32
LISTED_FIELDS = "items(name,size,timeCreated),nextPageToken"
ONE_ATTEMPT: dict[str, Any] = {"retry": None, "timeout": (CONNECT_SECONDS, STALL_SECONDS)}

_PART_KEY = re.compile(rf"{PARTS}.+/{UUID.pattern}/[0-9a-f]{{16}}")
_ERROR_HINTS = {
    "NotFound": "the bucket does not exist: create it, or correct gcs.bucket",
    "Unauthorized": "the credentials are wrong: check gcs.credentials",
    "Forbidden": "access is denied: the identity needs the role roles/storage.objectUser on the bucket",
}


class GcsClient(BlockingClient):
    """A `BucketClient` for Google Cloud Storage.

    An object is dated by `timeCreated`, which every write renews. `updated` also changes with the storage class.
    """

    settings: GcsConfig
    error_hints = _ERROR_HINTS
    redirect_hint = (
        "Use a service account. Without a key, it needs the role roles/iam.serviceAccountTokenCreator on itself, and "
        "the IAM Service Account Credentials API must be enabled."
    )
    parts_prefix = PARTS

    async def list_page(self, prefix: str, token: str = "", limit: int = PAGE_SIZE) -> ListingPage:
        """See `BucketClient.list_page`."""

        def attempt() -> ListingPage:
            listing = self._bucket.list_blobs(
                prefix=self._name(prefix),
                page_token=token or None,
                page_size=limit,
                fields=LISTED_FIELDS,
                **ONE_ATTEMPT,
            )
            blobs = list(next(listing.pages))
            now = self._adapter.response_time()
            objects = [self._describe(blob.name, blob.size or 0, blob.time_created, now) for blob in blobs]
            return ListingPage(objects, now, listing.next_page_token or "")

        return await self._call("list_objects_v2", attempt)

    async def head(self, key: str) -> ObjectInfo:
        """See `BucketClient.head`."""

        def attempt() -> ObjectInfo:
            blob = self._blob(key)
            blob.reload(**ONE_ATTEMPT)
            return self._describe(blob.name, blob.size or 0, blob.time_created, self._adapter.response_time())

        return await self._call("head_object", attempt)

    async def put(self, key: str, content: bytes, *, replace: bool = True, is_data: bool = False) -> None:
        """See `BucketClient.put`."""
        attempt = partial(self._upload, key, content, replace=replace)
        await self._call("put_object", attempt, TRANSFER_SECONDS if is_data else CALL_SECONDS)

    async def begin_multipart(self, key: str) -> str:
        """Return a random id, without a request."""
        return entropy.new_uuid()

    async def put_part(self, key: str, upload_id: str, number: int, content: bytes) -> PartTag:
        """Store a part under a random name, so that a delayed request cannot replace it with other content."""
        part = _new_part_key(key, upload_id)
        await self._call("upload_part", partial(self._upload, part, content, replace=True), TRANSFER_SECONDS)
        return {"object": part}

    async def complete_multipart(self, key: str, upload_id: str, tags: Sequence[PartTag], *, replace: bool) -> None:
        """Compose the object, through intermediate objects if it has many parts."""
        sources = [tag["object"] for tag in tags]
        stored = await self._stored_parts(key, upload_id)
        if missing := {*sources}.difference(stored):
            raise BucketErrorResponse("complete_multipart_upload", 404, "NotFound", f"the part {min(missing)} is gone")

        while len(sources) > MAX_COMPOSE_SOURCES:
            starts = range(0, len(sources), MAX_COMPOSE_SOURCES)
            groups = {_new_part_key(key, upload_id): sources[start : start + MAX_COMPOSE_SOURCES] for start in starts}
            for intermediate, group in groups.items():
                await self._compose(intermediate, group, replace=True)
            sources = list(groups)

        try:
            await self._compose(key, sources, replace=replace)
        except BucketErrorResponse as error:
            if error.is_conflict:  # The response to an earlier attempt may have been lost.
                await self._discard_parts(key, upload_id)
            raise
        await self._discard_parts(key, upload_id)

    async def abort_multipart(self, key: str, upload_id: str) -> None:
        """See `BucketClient.abort_multipart`."""
        await self.delete(await self._stored_parts(key, upload_id))

    async def unfinished_uploads(self, prefix: str) -> AsyncIterator[UnfinishedUpload]:
        """Yield each upload that has a part, with the date of one of its parts."""
        previous_id = ""
        async for part in self.objects(PARTS + prefix):
            key, _, upload_id = part.key.removeprefix(PARTS).rpartition("/")[0].rpartition("/")
            if key and upload_id != previous_id:
                previous_id = upload_id
                yield UnfinishedUpload(key, upload_id, part.written_at, part.written_at + part.age_seconds)

    def is_part(self, key: str) -> bool:
        """See `BucketClient.is_part`."""
        return _PART_KEY.fullmatch(key) is not None

    async def presign_url(self, key: str, seconds: int) -> str:
        """Return a V4 signed URL. Without a private key, each signature is a request to the IAM Credentials API."""

        def attempt() -> str:
            url: str = self._blob(key).generate_signed_url(
                timedelta(seconds=seconds),
                api_access_endpoint=self._endpoint,
                credentials=self._signing_credentials(),
                version="v4",
            )
            return url

        if isinstance(self._credentials, service_account.Credentials):
            return attempt()
        return await self._call("sign_blob", attempt)

    async def retained_copies(self, prefix: str) -> str:
        """Describe the versions and soft-deleted objects that exist. The object roles cannot read bucket settings.

        The parts of an object are retained too, so `prefix` is not enough.
        """
        name = self.settings.bucket
        try:
            has_versions = await self._has_noncurrent_version(prefix)
            has_soft_delete = await self._has_soft_deleted_object(prefix)
        except BucketErrorResponse as error:
            return (
                f"the bucket {name} keeps the bytes if it has versioning or soft delete, which could not be checked "
                f"({error})"
            )

        descriptions = []
        if has_versions:
            descriptions.append(
                f"the bucket {name} has versioning, and keeps the bytes: delete the noncurrent versions under "
                f"{self._name(prefix)} and {self._name(PARTS)}"
            )
        if has_soft_delete:
            descriptions.append(f"the bucket {name} has soft delete, and keeps the bytes for its retention duration")
        return "; ".join(descriptions)

    async def _has_noncurrent_version(self, prefix: str) -> bool:
        return await self._lists_object_with("timeDeleted", prefix, versions=True)

    async def _has_soft_deleted_object(self, prefix: str) -> bool:
        try:
            return await self._lists_object_with("softDeleteTime", prefix, soft_deleted=True)
        except BucketErrorResponse as error:
            if error.status != 400:  # The response for a bucket without soft delete.
                raise
            return False

    async def _lists_object_with(self, field: str, prefix: str, **options: bool) -> bool:
        """Return whether a listing with these options has an object for which `field` is set."""

        def attempt(token: str | None) -> tuple[bool, str | None]:
            listing = self._bucket.list_blobs(
                prefix=self._name(prefix),
                page_token=token,
                page_size=PAGE_SIZE,
                fields=f"items(name,{field}),nextPageToken",
                **options,
                **ONE_ATTEMPT,
            )
            items = next(listing.pages).raw_page.get("items", ())
            return any(field in item for item in items), listing.next_page_token

        token = None
        while True:
            found, token = await self._call("list_objects_v2", partial(attempt, token))
            if found or not token:
                return found

    async def _discard_parts(self, key: str, upload_id: str) -> None:
        with suppress(StoreError):  # The bucket cleanup removes the parts later.
            await self.abort_multipart(key, upload_id)

    async def _stored_parts(self, key: str, upload_id: str) -> list[str]:
        return [part.key async for part in self.objects(f"{PARTS}{key}/{upload_id}/")]

    async def _compose(self, key: str, sources: list[str], *, replace: bool) -> None:
        def attempt() -> None:
            blob = self._blob(key)
            blob.content_type = CONTENT_TYPE
            blob.compose([*map(self._blob, sources)], if_generation_match=None if replace else 0, **ONE_ATTEMPT)

        await self._call("complete_multipart_upload", attempt, TRANSFER_SECONDS)

    async def _read(self, key: str, start: int, stop: int) -> bytes:
        def attempt() -> bytes:
            content: bytes = self._blob(key).download_as_bytes(
                start=start, end=stop - 1, raw_download=True, checksum=None, single_shot_download=True, **ONE_ATTEMPT
            )
            return content

        return await self._download(attempt, stop - start)

    async def _connect(self) -> None:
        self._endpoint = self.settings.endpoint.rstrip("/") or DEFAULT_ENDPOINT
        self._token_request = Request(self._use_adapter(requests.Session()))
        self._credentials = _load_credentials(self.settings.credentials, self._token_request)

        session = AuthorizedSession(self._credentials, auth_request=self._token_request)
        self._client = storage.Client(
            project=None,
            credentials=self._credentials,
            _http=self._use_adapter(session),
            client_options={"api_endpoint": self._endpoint},
        )
        # For its traces, the library would otherwise request the bucket's metadata in a thread of its own.
        self._client._bucket_metadata_cache = None  # noqa: SLF001
        self._bucket = self._client.bucket(self.settings.bucket)

    def _signing_credentials(self) -> Any:
        if isinstance(self._credentials, service_account.Credentials):
            return self._credentials
        if not self._credentials.valid:  # The metadata server reveals the address only with a token.
            self._credentials.refresh(self._token_request)
        email = getattr(self._credentials, "service_account_email", None)
        if not email:
            raise GoogleAuthError("gcs.redirects needs the identity of a service account")
        signer = iam.Signer(self._token_request, self._credentials, email)
        return service_account.Credentials(signer, email, token_uri="")

    def _blob(self, key: str) -> Any:
        return self._bucket.blob(self._name(key))

    def _upload(self, key: str, content: bytes, *, replace: bool) -> None:
        self._blob(key).upload_from_string(
            content, CONTENT_TYPE, if_generation_match=None if replace else 0, checksum="crc32c", **ONE_ATTEMPT
        )

    def _delete_one(self, key: str) -> None:
        self._blob(key).delete(**ONE_ATTEMPT)

    def _error_response(self, operation: str, error: Exception) -> BucketErrorResponse | None:
        if not isinstance(error, GoogleAPICallError) or error.code is None:
            return None
        status = int(error.code)
        message = str(error.message).partition(": ")[2] or str(error.message)  # Without the method and the URL.
        return BucketErrorResponse(operation, status, type(error).__name__, message, is_conflict=status == 412)


def _new_part_key(key: str, upload_id: str) -> str:
    return f"{PARTS}{key}/{upload_id}/{entropy.token_bytes(8).hex()}"


def _load_credentials(file: str, request: Any) -> Any:
    """Load the service account key in `file`, or else the Application Default Credentials. Raises InvalidStore."""
    try:
        if file:
            key = json.loads(read(file))
            credentials = service_account.Credentials.from_service_account_info(key, scopes=SCOPES)
        else:
            credentials, _ = google.auth.default(SCOPES, request=request)
    except (GoogleAuthError, OSError, ValueError, AttributeError) as error:
        source = f"gcs.credentials {file}" if file else "the default locations"
        raise InvalidStore(f"cannot load Google Cloud credentials from {source}: {error}") from error
    return credentials
