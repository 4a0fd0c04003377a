"""Upload requests that stop midway on a real socket, and their retries."""

from __future__ import annotations

import socket
from collections.abc import Mapping

import httpx

from tests.support.waiting import TIMEOUT_SECONDS


def unfinished_request(
    method: str, url: httpx.URL, body: bytes, headers: Mapping[str, str] = {}, *, wait_for_lock: bool = True
) -> socket.socket:
    """Send a request with only the first half of its body, and return the open connection.

    `wait_for_lock` waits for 100 (Continue), which a node sends only once the request has locked the upload.
    """
    connection = socket.create_connection((url.host, url.port or 80), TIMEOUT_SECONDS)
    fields = {"host": url.netloc.decode(), "content-length": len(body), **headers}
    if wait_for_lock:
        fields["expect"] = "100-continue"
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    connection.sendall(f"{method} {url.raw_path.decode()} HTTP/1.1\r\n{head}\r\n".encode())
    assert not wait_for_lock or connection.recv(1024).startswith(b"HTTP/1.1 100 ")
    connection.sendall(body[: len(body) // 2])
    return connection


def resend(client: httpx.Client, url: httpx.URL, body: bytes) -> httpx.Response:
    """Send a PATCH, and once more after a 409, because a stalled request is slow to give way on a busy machine.

    Both attempts end long before the stalled request would time out.
    """
    response = client.patch(url, content=body)
    return client.patch(url, content=body) if response.status_code == 409 else response


def next_url(response: httpx.Response) -> httpx.URL:
    """Check that a request to an upload was accepted, and return the absolute URL for the next one."""
    assert response.status_code == 202, response.text
    url = httpx.URL(response.headers["location"])
    assert (url.scheme, url.netloc) == (response.url.scheme, response.url.netloc)
    return url
