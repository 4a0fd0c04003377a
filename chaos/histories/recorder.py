"""A registry client that records each request and response. It records only what a client can observe."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import httpx
import msgspec

from chaos.checkers.operations import Operation
from chaos.harness import images
from chaos.harness.client import NO_TLS
from consensus.system.clock import monotonic

REQUEST_TIMEOUT_SECONDS = 5.0

_OCTET_STREAM = "application/octet-stream"


@dataclass(eq=False, slots=True)
class HistoryRecorder:
    """The operations of all clients in a run so far, and the number of refused connections."""

    started_at: float = field(default_factory=monotonic)
    operations: list[Operation] = field(default_factory=list)
    refused_connections: int = 0

    @property
    def now(self) -> float:
        """The seconds since the start of the history."""
        return monotonic() - self.started_at


class RequestNotSent(Exception):
    """The connection could not be opened, so the request was not sent."""


class HistoryClient:
    """A client that sends one request at a time, to any region.

    `addresses` maps each region to its HOST:PORT. Every request method returns the recorded operation, or raises
    RequestNotSent.
    """

    def __init__(self, name: str, addresses: Mapping[str, str], recorder: HistoryRecorder) -> None:
        self.name = name
        self._addresses = addresses
        self._recorder = recorder
        self._client = httpx.AsyncClient(timeout=REQUEST_TIMEOUT_SECONDS, trust_env=False, verify=NO_TLS)

    async def __aenter__(self) -> Self:
        await self._client.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.aclose()

    async def put(
        self,
        region: str,
        repository: str,
        tag: str,
        manifest: images.ManifestBytes,
        *,
        if_match: str | None = None,
        if_absent: bool = False,
    ) -> Operation:
        """Put a manifest under a tag, optionally only if the tag points to `if_match` or does not exist."""
        headers = {"content-type": manifest.media_type} | _conditional_headers(if_match, if_absent)
        request_fields = _request_fields("put", "tag", repository, tag)
        request_fields |= {
            "value": manifest.digest,
            "if_match": if_match,
            "if_absent": if_absent,
            "blob_digests": _blob_digests(manifest),
        }
        return await self._send(
            region, "PUT", _manifest_path(repository, tag), request_fields, headers=headers, body=manifest.content
        )

    async def get(self, region: str, repository: str, reference: str) -> Operation:
        """Get a manifest by tag or digest."""
        request_fields = _request_fields("get", _reference_kind(reference), repository, reference)
        headers = {"accept": images.ANY_MANIFEST}
        return await self._send(region, "GET", _manifest_path(repository, reference), request_fields, headers=headers)

    async def delete(self, region: str, repository: str, reference: str, *, if_match: str | None = None) -> Operation:
        """Delete a tag, optionally only if it points to `if_match`, or delete a manifest with its tags."""
        request_fields = _request_fields("delete", _reference_kind(reference), repository, reference) | {
            "if_match": if_match
        }
        headers = _conditional_headers(if_match, if_absent=False)
        return await self._send(
            region, "DELETE", _manifest_path(repository, reference), request_fields, headers=headers
        )

    async def list(self, region: str, repository: str, *, after: str, limit: int) -> Operation:
        """List one page of tags."""
        request_fields = {"verb": "list", "kind": "tags", "repository": repository, "after": after, "limit": limit}
        last = f"&last={after}" if after else ""
        return await self._send(region, "GET", f"/v2/{repository}/tags/list?n={limit}{last}", request_fields)

    async def push(self, region: str, repository: str, data: bytes) -> Operation:
        """Push a blob in a single request."""
        digest = images.digest_of(data)
        url = f"/v2/{repository}/blobs/uploads/?digest={digest}"
        request_fields = _request_fields("put", "blob", repository, digest)
        return await self._send(region, "POST", url, request_fields, headers={"content-type": _OCTET_STREAM}, body=data)

    async def pull(self, region: str, repository: str, digest: str) -> Operation:
        """Pull a blob."""
        url = f"/v2/{repository}/blobs/{digest}"
        return await self._send(region, "GET", url, _request_fields("get", "blob", repository, digest))

    async def _send(
        self,
        region: str,
        method: str,
        path: str,
        request_fields: dict[str, Any],
        *,
        headers: dict[str, str] | None = None,
        body: bytes | None = None,
    ) -> Operation:
        url = f"http://{self._addresses[region]}{path}"
        start = self._recorder.now
        response_fields: dict[str, Any] = {}
        try:
            response = await self._client.request(method, url, headers=headers, content=body)
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            self._recorder.refused_connections += 1
            raise RequestNotSent from error
        except (httpx.TransportError, httpx.StreamError):
            pass  # The operation is indeterminate.
        else:
            response_fields = {"end": self._recorder.now} | _response_fields(request_fields, response)
        number = len(self._recorder.operations)
        fields = (
            {"number": number, "client": self.name, "region": region, "start": start} | request_fields | response_fields
        )
        operation = msgspec.convert(fields, Operation)
        self._recorder.operations.append(operation)
        return operation


def _request_fields(verb: str, kind: str, repository: str, name: str) -> dict[str, Any]:
    return {"verb": verb, "kind": kind, "repository": repository, "name": name}


def _reference_kind(reference: str) -> str:
    return "manifest" if ":" in reference else "tag"


def _manifest_path(repository: str, reference: str) -> str:
    return f"/v2/{repository}/manifests/{reference}"


def _conditional_headers(if_match: str | None, if_absent: bool) -> dict[str, str]:
    return ({"if-match": f'"{if_match}"'} if if_match else {}) | ({"if-none-match": "*"} if if_absent else {})


def _blob_digests(manifest: images.ManifestBytes) -> list[str]:
    return [digest for kind, digest in images.references(manifest.media_type, manifest.content) if kind == "blob"]


def _response_fields(request_fields: Mapping[str, Any], response: httpx.Response) -> dict[str, Any]:
    """Convert a response to fields of an `Operation`."""
    status = response.status_code
    headers = response.headers
    fields: dict[str, Any] = {"status": status}
    if "meridian-stale" in headers:
        fields["stale"] = float(headers["meridian-stale"])
    if "meridian-index" in headers:
        fields["index"] = int(headers["meridian-index"])
    if status == 412:
        fields["response_digest"] = headers["etag"].strip('"') if "etag" in headers else None
    elif status == 200 and request_fields["verb"] == "list":
        fields |= {"names": response.json()["tags"], "has_more": "next" in response.links}
    elif status == 200 and request_fields["verb"] == "get":
        fields["response_digest"] = images.digest_of(response.content)
        fields["header_digest"] = headers.get("docker-content-digest")
        if request_fields["kind"] != "blob":
            fields["blob_digests"] = _blob_digests(
                images.ManifestBytes(headers.get("content-type", ""), response.content)
            )
    return fields
