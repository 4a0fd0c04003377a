"""Sends the requests of the crash tests, and classifies their outcomes.

Each method sends one request. Every unexpected response is recorded in `WriteHistory.unexpected_responses`.
"""

from __future__ import annotations

import ssl
from collections.abc import Collection
from typing import Self

import httpx

from chaos.harness import oci
from chaos.harness.history import PendingUpload, WriteHistory
from chaos.harness.images import ManifestBytes

REQUEST_TIMEOUT_SECONDS = 20.0
# Without an explicit context, httpx loads all of the system's CA certificates for every client.
NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_UNREACHABLE_BLOB = "no reachable member has the blob"


class RequestIndeterminate(Exception):
    """The request may or may not have taken effect: the connection broke or timed out, or the status was 5xx."""


class RequestRejected(Exception):
    """The registry rejected the request. It has not taken effect and never will."""


class UnexpectedResponse(Exception):
    """A healthy registry would not send this response. It is recorded in `WriteHistory.unexpected_responses`."""


def upload_path(response: httpx.Response) -> str:
    """Return the path of an upload's Location. Unlike the absolute URL, it can be sent to any node."""
    return httpx.URL(response.headers["location"]).path


class RecordingClient:
    """A connection pool to one registry that records uploads and unexpected responses in a `WriteHistory`.

    The test sets `stopped` just before it kills the node. It sets `partitioned` while the node is frozen or has no
    quorum, in which case the node may reject requests and will recover later. While either flag is set, connection
    errors and 503 responses are expected and are not recorded as unexpected.
    """

    def __init__(self, address: str, history: WriteHistory) -> None:
        self.history = history
        self.stopped = False
        self.partitioned = False
        self.cluster: Collection[RecordingClient] = ()  # The clients of all regions. Empty for a standalone node.
        self.failed_requests = 0  # Requests that got no response or a 503.
        self.address = address
        limits = httpx.Limits(max_connections=64, max_keepalive_connections=64)
        self._client = httpx.AsyncClient(
            base_url=f"http://{address}", timeout=REQUEST_TIMEOUT_SECONDS, limits=limits, trust_env=False, verify=NO_TLS
        )

    async def __aenter__(self) -> Self:
        await self._client.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.aclose()

    async def send(self, request: oci.Request, *, also: Collection[int] = ()) -> httpx.Response:
        """Send a request and return the response, whose status is `request.success` or one of `also`.

        Raises:
            RequestIndeterminate: there was no response, or the status was an unexpected 5xx.
            RequestRejected: the status was 507 while disk faults were being injected, or a manifest needs a blob whose
                only copy is in a region that is down.
            UnexpectedResponse: the status was unexpected and below 500.
        """
        try:
            response = await oci.send(self._client, request)
        except (httpx.TransportError, httpx.StreamError) as error:
            self.failed_requests += 1
            if not self._expects_failures:
                self.history.unexpected_responses.append(f"{request}: {error!r}")
            raise RequestIndeterminate from error

        if response.status_code == request.success or response.status_code in also:
            return response
        if response.status_code == 507 and self.history.disk_faults_active:
            raise RequestRejected
        if response.status_code == 503 and self._expects_failures:
            self.failed_requests += 1
            raise RequestIndeterminate
        if response.status_code == 503 and self.has_region_outage and _UNREACHABLE_BLOB in response.text:
            raise RequestRejected
        self.history.unexpected_responses.append(f"{request}: {response.status_code} {response.text[:300]}")
        raise RequestIndeterminate if response.status_code >= 500 else UnexpectedResponse

    @property
    def has_region_outage(self) -> bool:
        """Whether a region of the cluster has been killed, frozen or cut off, so that its blobs may be unreachable."""
        return any(client.stopped or client.partitioned for client in self.cluster)

    @property
    def _expects_failures(self) -> bool:
        return self.stopped or self.partitioned or self.history.disk_faults_active

    async def start_upload(self, repository: str, content: bytes, digest: str) -> PendingUpload:
        """Start an upload session with a POST and record it as pending."""
        response = await self.send(oci.start_upload(repository))
        return self.track_upload(repository, response, content, digest)

    def track_upload(self, repository: str, response: httpx.Response, content: bytes, digest: str) -> PendingUpload:
        """Record the upload session that a 202 response to a POST has created."""
        upload = PendingUpload(repository, upload_path(response), digest, content, self.address)
        self.history.uploads.append(upload)
        self.history.pushed_blobs.add((self.address, digest))
        return upload

    async def send_chunk(self, upload: PendingUpload, start: int, body: oci.Body, length: int) -> None:
        """Send `length` bytes at offset `start` with a PATCH, and store the session's new location."""
        response = await self.send(oci.patch_upload(upload.location, body, range(start, start + length)))
        upload.location = upload_path(response)

    async def finish_upload(self, upload: PendingUpload, remaining: bytes) -> None:
        """Complete the upload with a PUT that carries the remaining content."""
        await self.send(oci.finish_upload(upload.location, upload.digest, remaining))
        self.history.uploads.remove(upload)

    async def cancel_upload(self, upload: PendingUpload) -> None:
        """Cancel the upload session with a DELETE."""
        await self.send(oci.cancel_upload(upload.location))
        self.history.uploads.remove(upload)

    async def upload_offset(self, upload: PendingUpload) -> int | None:
        """Return the number of bytes that the upload session has received, or None if it no longer exists."""
        response = await self.send(oci.get_upload(upload.location), also={404})
        if response.status_code == 404:
            return None
        upload.location = upload_path(response)
        last = int(response.headers["range"].partition("-")[2])
        return last + 1 if last else 0

    async def put_manifest(
        self, repository: str, reference: str, manifest: ManifestBytes, *, condition: dict[str, str] | None = None
    ) -> bool:
        """Push a manifest. Return False if the precondition headers in `condition` failed (412)."""
        request = oci.put_manifest(repository, reference, manifest.content, manifest.media_type)
        response = await self.send(request.with_headers(condition or {}), also={412} if condition else ())
        return response.status_code == request.success
