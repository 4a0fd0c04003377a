"""Upload requests that are sent again, as they are by clients after a timeout or a broken connection."""

from __future__ import annotations

import os
from collections.abc import Iterator

import httpx
import pytest

from chaos.harness.client import NO_TLS
from chaos.harness.images import digest_of
from tests.support.content import MIB
from tests.support.gateway.uploads import next_url, resend, unfinished_request

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def certificate() -> None:
    """Run the regions without TLS or authentication, because some requests are written directly to a socket."""


@pytest.fixture
def client(registry: str) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=f"http://{registry}/v2/retries", timeout=60, trust_env=False, verify=NO_TLS) as client:
        yield client


def finish(client: httpx.Client, url: httpx.URL, blob: bytes, body: bytes = b"") -> None:
    """Send the closing PUT twice, and check the blob."""
    for _ in range(2):
        response = client.put(url, params={"digest": digest_of(blob)}, content=body)
        assert response.status_code == 201, response.text
    assert client.get(f"/blobs/{digest_of(blob)}").content == blob


@pytest.mark.parametrize("follows_location", [True, False])
def test_digest_decides_whether_equal_requests_are_a_retry(client: httpx.Client, follows_location: bool) -> None:
    for copies in (1, 2):
        chunk, url = os.urandom(100), next_url(client.post("/blobs/uploads/"))
        for _ in range(2):
            location = next_url(client.patch(url, content=chunk))
            url = location if follows_location else url
        finish(client, url, chunk * copies + b"end", b"end")


def test_repeated_chunk_with_content_range_gets_416(client: httpx.Client) -> None:
    chunk, url = os.urandom(100), next_url(client.post("/blobs/uploads/"))
    responses = [client.patch(url, content=chunk, headers={"content-range": "bytes 0-99/*"}) for _ in range(2)]
    assert [(each.status_code, each.headers["range"]) for each in responses] == [(202, "0-99"), (416, "0-99")]
    finish(client, httpx.URL(responses[1].headers["location"]), chunk)


@pytest.mark.parametrize("stays_open", [False, True], ids=["broken", "stalled"])
def test_unfinished_request_is_resent_whole(client: httpx.Client, stays_open: bool) -> None:
    first, second = os.urandom(100), os.urandom(MIB)
    url = next_url(client.patch(next_url(client.post("/blobs/uploads/")), content=first))
    # The proxy does not relay 100 (Continue). Through it, the two attempts may reach the upload in either order.
    with unfinished_request("PATCH", url, second, wait_for_lock=False) as connection:
        if not stays_open:
            connection.close()
        response = resend(client, url, second)
        assert response.headers["range"] == f"0-{100 + MIB - 1}"
        finish(client, next_url(response), first + second)
