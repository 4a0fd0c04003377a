"""A registry client that records each request and response. It records only what a client can observe."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import httpx
import msgspec

from chaos.checkers.operations import Operation
from chaos.harness import images, oci
from chaos.harness.client import NO_TLS
from consensus.system.clock import monotonic

REQUEST_TIMEOUT_SECONDS = 5.0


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
        request = oci.put_manifest(repository, tag, manifest.content, manifest.media_type)
        request = request.with_headers(oci.precondition(if_match, if_absent=if_absent))
        request_fields = _request_fields("put", "tag", repository, tag)
        request_fields |= {
            "value": manifest.digest,
            "if_match": if_match,
            "if_absent": if_absent,
            "blob_digests": _blob_digests(manifest),
        }
        return await self._send(region, request, request_fields)

    async def get(self, region: str, repository: str, reference: str) -> Operation:
        """Get a manifest by tag or digest."""
        request_fields = _request_fields("get", _reference_kind(reference), repository, reference)
        return await self._send(region, oci.get_manifest(repository, reference), request_fields)

    async def delete(self, region: str, repository: str, reference: str, *, if_match: str | None = None) -> Operation:
        """Delete a tag, optionally only if it points to `if_match`, or delete a manifest with its tags."""
        request = oci.delete_manifest(repository, reference).with_headers(oci.precondition(if_match))
        request_fields = _request_fields("delete", _reference_kind(reference), repository, reference)
        return await self._send(region, request, request_fields | {"if_match": if_match})

    async def list(self, region: str, repository: str, *, after: str, limit: int) -> Operation:
        """List one page of tags."""
        request_fields = {"verb": "list", "kind": "tags", "repository": repository, "after": after, "limit": limit}
        return await self._send(region, oci.list_tags(repository, limit=limit, after=after), request_fields)

    async def push(self, region: str, repository: str, data: bytes) -> Operation:
        """Push a blob in a single request."""
        digest = images.digest_of(data)
        request_fields = _request_fields("put", "blob", repository, digest)
        return await self._send(region, oci.post_blob(repository, data, digest), request_fields)

    async def pull(self, region: str, repository: str, digest: str) -> Operation:
        """Pull a blob."""
        request_fields = _request_fields("get", "blob", repository, digest)
        return await self._send(region, oci.get_blob(repository, digest), request_fields)

    async def _send(self, region: str, request: oci.Request, request_fields: dict[str, Any]) -> Operation:
        start = self._recorder.now
        response_fields: dict[str, Any] = {}
        try:
            response = await oci.send(self._client, request, f"http://{self._addresses[region]}")
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            self._recorder.refused_connections += 1
            raise RequestNotSent from error
        except httpx.TransportError, httpx.StreamError:
            pass  # The operation is indeterminate.
        else:
            response_fields = {"end": self._recorder.now} | _response_fields(request_fields, response)

        fields = {"number": len(self._recorder.operations), "client": self.name, "region": region, "start": start}
        operation = msgspec.convert(fields | request_fields | response_fields, Operation)
        self._recorder.operations.append(operation)
        return operation


def _request_fields(verb: str, kind: str, repository: str, name: str) -> dict[str, Any]:
    return {"verb": verb, "kind": kind, "repository": repository, "name": name}


def _reference_kind(reference: str) -> str:
    return "manifest" if ":" in reference else "tag"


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
