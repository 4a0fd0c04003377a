"""Pushes to and pulls from a real node over HTTP."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator

import httpx

from chaos.harness import oci
from chaos.harness.images import (
    CONFIG,
    IMAGE_MANIFEST,
    PLAIN_LAYER,
    Json,
    build_manifest,
    descriptor,
    descriptor_of,
    digest_of,
)
from chaos.harness.node import NodeProcess
from tests.support.waiting import eventually


def retry_on_503(send: Callable[[], httpx.Response]) -> httpx.Response:
    """Call `send` and return the response, retrying while it is a 503 with a Retry-After header.

    On a busy machine, members briefly lose contact with each other, and writes fail during that time.
    """

    def attempt() -> httpx.Response | None:
        response = send()
        return None if response.status_code == 503 and "retry-after" in response.headers else response

    final_response: httpx.Response = eventually(attempt)
    return final_response


def send_with_retries(client: httpx.Client, request: oci.Request) -> httpx.Response:
    """Send a request, which must succeed after any 503 responses."""
    response = retry_on_503(lambda: oci.send(client, request))
    assert response.status_code == request.success, response.text
    return response


def push_blob(client: httpx.Client, content: bytes, repository: str = "team/app") -> str:
    upload = retry_on_503(lambda: oci.send(client, oci.start_upload(repository))).raise_for_status()
    digest = digest_of(content)
    send_with_retries(client, oci.finish_upload(upload.headers["location"], digest, content))
    return digest


def push_manifest(client: httpx.Client, reference: str, manifest: bytes, repository: str = "team/app") -> None:
    """Push an image manifest, which must succeed."""
    send_with_retries(client, oci.put_manifest(repository, reference, manifest))


def push_image(client: httpx.Client, tag: str, repository: str = "team/app") -> bytes:
    """Push an image with one layer under `tag`, and return its manifest."""
    config, layer = json.dumps({"tag": tag}).encode(), tag.encode() * 100
    for blob in (config, layer):
        push_blob(client, blob, repository)
    manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer, PLAIN_LAYER)])
    push_manifest(client, tag, manifest, repository)
    return manifest


def push_layers(
    client: httpx.Client, tag: str, *layers: bytes, repository: str = "team/app", subject: str = ""
) -> set[str]:
    """Push an image with these layers, and return their digests. The first layer is also the config.

    If `tag` is empty, the manifest is pushed by digest. `subject` is the digest of a manifest that it refers to.
    """
    digests = {push_blob(client, layer, repository) for layer in layers}
    descriptors = [descriptor_of(layer, PLAIN_LAYER) for layer in layers]
    fields: Json = {"subject": descriptor(subject, 1, IMAGE_MANIFEST)} if subject else {}
    manifest = build_manifest(descriptors[0], descriptors, **fields)
    push_manifest(client, tag or digest_of(manifest), manifest, repository)
    return digests


def push_blob_to(node: NodeProcess, content: bytes) -> str:
    """Push a blob over a new connection, and return its digest."""
    with node.client() as client:
        return push_blob(client, content)


def stream_blob(node: NodeProcess, digest: str) -> Iterator[bytes]:
    """Pull a blob and yield its chunks. The iterator ends early, without an error, if the connection breaks."""
    with (
        contextlib.suppress(httpx.TransportError),
        node.client() as client,
        client.stream("GET", f"/v2/team/app/blobs/{digest}") as response,
    ):
        assert response.status_code == 200, response.read()
        yield from response.iter_raw(65536)


def read_at_least(chunks: Iterator[bytes], count: int) -> bytes:
    """Read chunks until at least `count` bytes have arrived, and return them."""
    received = bytearray()
    while len(received) < count:
        received += next(chunks)
    return bytes(received)
