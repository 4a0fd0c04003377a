"""Redirects of downloads to the bucket, and the health check `redirects`, which follows one as a client would.

A signed URL can fail although every request of the node succeeds, and the node never sees a client's error. While the
check is refused, the node therefore sends the blobs itself. A host that the node cannot reach proves nothing, because
clients may have another route to it, so the redirects then continue.
"""

from __future__ import annotations

import asyncio
import math
import re
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

import aiohttp
from yarl import URL

from consensus.model.names import Digest
from consensus.system import clock
from node import network
from node.health.checks import PASSED, Check, Outcome
from node.health.table import HealthTable
from node.outbound import MAX_REDIRECTS, OutboundError, translated_errors, unguarded_client
from node.runtime import threads
from node.storage.bucket.client import BucketErrorResponse
from node.storage.bucket.links import data_key
from node.storage.bucket.store import PRESIGNED_URL_SECONDS, BucketStore
from replication.stores import StoreError

INTERVAL_SECONDS = 15.0
STEP_SECONDS = 3.0  # For each of reading the object, signing its URL and downloading it.
SAMPLE_BYTES = 16
MAX_ERROR_BYTES = 4096
# For a bucket without blobs. The Terraform module lets CloudFront read only keys that contain `bytes/`.
PROBE_KEY = "probes/bytes/redirects"
PROBE_CONTENT = b"redirect check"

_ERROR_FIELD = re.compile(r"<(?:Code|Message)>([^<]{1,200})")  # S3, CloudFront, Azure and GCS all use these.
_NOT_CHECKED = Outcome(
    "warning", "the redirects have not been checked, because the bucket cannot be used", "See the check `store`."
)
_UNREACHABLE_CURE = (
    "Clients are still redirected there, because they may have another route. Check that they can pull. If they "
    "cannot, correct the endpoint or turn off {section}.redirects."
)


class _Sample(NamedTuple):
    """The first bytes of an object."""

    key: str
    content: bytes


class Redirects:
    """The redirects of one gateway. It shares the result of the check with the others through `table`."""

    def __init__(self, blobs: BucketStore, table: HealthTable) -> None:
        self._blobs = blobs
        self._client = blobs.client
        self._table = table
        self._outcome = _NOT_CHECKED
        self._due_at = -math.inf

    async def url(self, digest: Digest) -> str:
        """Return a signed URL for a blob, or "" if a client could not download it from there.

        Raises:
            BlobNotFound: the blob is not in the store.
            StoreFailed: the service failed.
        """
        if self._table.has_reported_fault(Check.REDIRECTS):
            return ""
        if await self._blobs.stat(digest) > self._client.max_redirect_bytes:
            return ""
        return await self._blobs.presign_url(digest)

    async def probe(self) -> Outcome:
        """The probe for `node.health.probing.keep_probing`. A result is reused for a while once it is confirmed."""
        if clock.monotonic() < self._due_at:
            return self._outcome

        try:
            async with asyncio.timeout(STEP_SECONDS):
                sample = await threads.wait_for_result(self._client.submit(self._find_sample()))
        except StoreError, TimeoutError:  # The check `store` reports that.
            return self._outcome

        outcome = await self._follow_redirect(sample)
        if outcome.state == self._outcome.state:
            self._due_at = clock.monotonic() + INTERVAL_SECONDS
        self._outcome = outcome
        return outcome

    async def _find_sample(self) -> _Sample:
        """Prefer the object of a blob, because permissions and keys may differ between objects."""
        client = self._client
        stored = await client.first(data_key(""))
        if stored and stored.size_bytes:
            with suppress(BucketErrorResponse):
                return _Sample(stored.key, await client.read(stored.key, 0, min(stored.size_bytes, SAMPLE_BYTES)))

        if await client.find(PROBE_KEY) is None:
            await client.put(PROBE_KEY, PROBE_CONTENT)
        return _Sample(PROBE_KEY, PROBE_CONTENT)

    async def _follow_redirect(self, sample: _Sample) -> Outcome:
        try:
            async with asyncio.timeout(STEP_SECONDS):
                signing = self._client.submit(self._client.presign_url(sample.key, PRESIGNED_URL_SECONDS))
                url = await threads.wait_for_result(signing)
        except (StoreError, TimeoutError) as error:
            return self._degraded(f"URLs for redirects cannot be signed: {_describe(error)}")

        host = urlsplit(url).netloc.rpartition("@")[2]  # The rest of the URL is a credential.
        try:
            status, body = await _download(url, len(sample.content))
        except (OutboundError, TimeoutError) as error:
            if self._outcome.is_fault:  # Only a download that succeeds ends a refusal.
                return self._outcome
            cause = f"the redirects cannot be checked, because this node cannot reach {host}: {_describe(error)}"
            return Outcome("warning", cause, _UNREACHABLE_CURE.format(section=self._client.settings.section))

        if status not in (200, 206):
            details = _ERROR_FIELD.findall(body.decode(errors="replace"))[:2]
            reason = ": ".join([f"status {status}", *details])
            return self._degraded(f"{host} refuses the signed URLs of redirects with {reason}")
        if not body.startswith(sample.content):
            return self._degraded(f"{host} responds to the signed URLs of redirects with other content")
        return PASSED

    def _degraded(self, cause: str) -> Outcome:
        return Outcome("degraded", cause, f"{self._client.redirect_hint} Until then, the node sends the blobs itself.")


async def _download(url: str, size_bytes: int) -> tuple[int, bytes]:
    """Request the first bytes of an object, and return the status and the start of the body.

    Raises:
        OutboundError, TimeoutError: the host was not reached.
    """
    headers = {"Range": f"bytes=0-{size_bytes - 1}", "Accept-Encoding": "identity"}
    body = b""
    with translated_errors():
        async with asyncio.timeout(STEP_SECONDS), unguarded_client() as client:
            try:
                response = await client.get(URL(url, encoded=True), headers=headers, max_redirects=MAX_REDIRECTS)
            except aiohttp.TooManyRedirects as error:
                return error.history[-1].status, body
            async with response:
                while len(body) < MAX_ERROR_BYTES and (chunk := await response.content.read(MAX_ERROR_BYTES)):
                    body += chunk

    # Without TLS, a proxy reports a host that it cannot reach with an ordinary response.
    if response.status >= 500 and url.startswith("http:") and network.proxy_for(url):
        raise OutboundError(f"the proxy returned status {response.status}")
    return response.status, body


def _describe(error: Exception) -> str:
    return str(error) or f"no response within {STEP_SECONDS:g} s"
