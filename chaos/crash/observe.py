"""Reads the contents of a restarted registry over HTTP, for `chaos.crash.check` to verify.

Every unfinished upload is first resumed and completed. Then the listings, tags, manifests and blobs are read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from chaos.harness import images, oci
from chaos.harness.client import RecordingClient, RequestIndeterminate, RequestRejected, UnexpectedResponse
from chaos.harness.history import PendingUpload, RegisterKey
from consensus.system.clock import monotonic

_ANY_STATUS = range(200, 600)
_CONCURRENCY = 16
_PAGE_SIZE = 7  # Small, so that pagination is exercised.


@dataclass(frozen=True, slots=True)
class ObservedRead:
    """The result of a GET and the matching HEAD.

    `digest` is computed from the response body, and `header_digest` is the Docker-Content-Digest header. `references`
    lists the registers that the content refers to.
    """

    status: int
    head_status: int
    digest: str | None = None
    header_digest: str | None = None
    references: tuple[RegisterKey, ...] = ()


@dataclass(eq=False, slots=True)
class Observations:
    """Everything that was read for one check.

    `tags` holds each repository's tag listing, and `uploads` holds the outcome of each unfinished upload.
    """

    reads: dict[RegisterKey, ObservedRead] = field(default_factory=dict)
    repositories: tuple[str, ...] = ()
    tags: dict[str, tuple[str, ...]] = field(default_factory=dict)
    uploads: list[tuple[PendingUpload, str]] = field(default_factory=list)  # "resumed", "gone" or an error message.


async def observe(
    client: RecordingClient, keys: Iterable[RegisterKey], *, send_head: bool = True, remote_blobs: Collection[str] = ()
) -> Observations:
    """Read `keys`, every listed tag, and everything that they refer to.

    A blob is read only if it was pushed to this node or its digest is in `remote_blobs`. If `send_head` is false, no
    HEAD requests are sent.
    """
    observations = Observations()
    await _finish_uploads(client, observations)
    await _read_listings(client, observations)

    pending = set(keys)
    for repository, tags in observations.tags.items():
        pending |= {RegisterKey("tag", repository, tag) for tag in tags}

    pending |= {
        RegisterKey("blob", upload.repository, upload.digest)
        for upload, outcome in observations.uploads
        if outcome == "resumed"
    }
    readable_blobs = {digest for address, digest in client.history.pushed_blobs if address == client.address}
    readable_blobs.update(remote_blobs)

    while pending := {key for key in pending if key.kind != "blob" or key.name in readable_blobs}:
        await _read_all(client, pending, observations, send_head)
        pending = {key for read in observations.reads.values() for key in read.references} - observations.reads.keys()
    return observations


async def _finish_uploads(client: RecordingClient, observations: Observations) -> None:
    own_uploads = [upload for upload in client.history.uploads if upload.address == client.address]
    for upload in own_uploads:
        key = RegisterKey("blob", upload.repository, upload.digest)
        write = client.history.begin(key, upload.digest, monotonic())
        try:
            offset = await client.upload_offset(upload)
            if offset is None:
                client.history.uploads.remove(upload)
                client.history.reject(key, write)
                observations.uploads.append((upload, "gone"))
                continue
            await _resume(client, upload, offset)
            client.history.acknowledge(write, monotonic())
            observations.uploads.append((upload, "resumed"))
        except RequestIndeterminate, RequestRejected, UnexpectedResponse:
            observations.uploads.append((upload, client.history.unexpected_responses.pop()))


async def _resume(client: RecordingClient, upload: PendingUpload, offset: int) -> None:
    middle = (offset + len(upload.content)) // 2
    if offset < middle:
        await client.send_chunk(upload, offset, upload.content[offset:middle], middle - offset)
        offset = middle
    await client.finish_upload(upload, upload.content[offset:])


async def _read_listings(client: RecordingClient, observations: Observations) -> None:
    observations.repositories = tuple(await _read_pages(client, oci.list_repositories(_PAGE_SIZE), "repositories"))
    for repository in observations.repositories:
        observations.tags[repository] = tuple(
            await _read_pages(client, oci.list_tags(repository, limit=_PAGE_SIZE), "tags")
        )


async def _read_pages(client: RecordingClient, request: oci.Request, field_name: str) -> list[str]:
    names: list[str] = []
    while True:
        response = await client.send(request)
        names += response.json()[field_name]
        if "next" not in response.links:
            return names
        request = oci.next_page(response.links["next"]["url"])


async def _read_all(
    client: RecordingClient, keys: Iterable[RegisterKey], observations: Observations, send_head: bool
) -> None:
    semaphore = asyncio.Semaphore(_CONCURRENCY)

    async def read_one(key: RegisterKey) -> None:
        async with semaphore:
            observations.reads[key] = await _read(client, key, send_head)

    async with asyncio.TaskGroup() as group:
        for key in keys:
            group.create_task(read_one(key))


async def _read(client: RecordingClient, key: RegisterKey, send_head: bool) -> ObservedRead:
    get = oci.get_blob if key.kind == "blob" else oci.get_manifest
    request = get(key.repository, key.name)
    head = await client.send(request.as_head(), also=_ANY_STATUS) if send_head else None
    response = await client.send(request, also=_ANY_STATUS)
    head_status = (head or response).status_code
    if response.status_code != 200:
        return ObservedRead(response.status_code, head_status)

    body = response.content
    media_type = response.headers["content-type"]
    digest = images.digest_of(body)
    references = images.references(media_type, body) if key.kind != "blob" else ()
    if key.kind == "tag":
        references += (("manifest", digest),)

    return ObservedRead(
        status=200,
        head_status=head_status,
        digest=digest,
        header_digest=response.headers.get("docker-content-digest"),
        references=tuple(RegisterKey(reference_kind, key.repository, digest) for reference_kind, digest in references),
    )
