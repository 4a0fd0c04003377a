"""Continuous pushes and pulls from clients that retry as docker does.

All clients use one registry name, which resolves to the address of every region. A client stays with one address until
a request fails, and it skips addresses that refuse the connection. By default, it ignores health checks.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple, Self

import httpx

from chaos.harness import oci
from chaos.harness.client import NO_TLS, upload_path
from chaos.harness.images import CONFIG, PLAIN_LAYER, build_manifest, descriptor_of, digest_of
from tests.support.waiting import eventually

REPOSITORY = "team/app"
BACKOFF_SECONDS = (0.2, 1, 5, 20)  # Docker also makes five attempts, but it waits 5, 10, 15 and 20 s between them.
PAUSE_SECONDS = 0.3  # Between operations, so that the load leaves some CPU time for a node that is starting.


class PushedImage(NamedTuple):
    """An image and the tag under which it is pushed."""

    tag: str
    manifest: bytes
    blobs: tuple[bytes, ...]


class OperationFailed(Exception):
    """A push or pull failed in a way that docker would report to its user."""


class _Retryable(Exception):
    """A request failed in a way after which docker tries again."""


class RetryingClient:
    """A registry client that retries each transfer of a blob or a manifest. Use it from one thread."""

    def __init__(
        self,
        addresses: Sequence[str],
        backoff_seconds: Sequence[float] = BACKOFF_SECONDS,
    ) -> None:
        self._addresses = list(addresses)
        self._backoff_seconds = backoff_seconds
        self._http = httpx.Client(timeout=30, trust_env=False, verify=NO_TLS)

    def push(self, image: PushedImage) -> None:
        for blob in image.blobs:
            self._retry(partial(self._upload, blob))
        self._retry(partial(self._send, oci.put_manifest(REPOSITORY, image.tag, image.manifest)))

    def pull(self, image: PushedImage) -> None:
        """Pull an image by its tag, and check every byte."""
        expected = [(oci.get_manifest(REPOSITORY, image.tag), image.manifest)]
        expected += [(oci.get_blob(REPOSITORY, digest_of(blob)), blob) for blob in image.blobs]
        for request, content in expected:
            if self._retry(partial(self._send, request)).content != content:
                raise OperationFailed(f"{request.target} has the wrong content")

    def choose_healthy_address(self, first_choice: str) -> None:
        """Use the first address, starting with this one, that passes the health check of DNS."""
        while self._addresses[0] != first_choice:
            self._next_address()
        for _ in self._addresses:
            with suppress(httpx.TransportError):
                if self._http.get(f"http://{self._addresses[0]}/healthz").is_success:
                    return
            self._next_address()

    def close(self) -> None:
        self._http.close()

    def _upload(self, blob: bytes) -> httpx.Response:
        location = upload_path(self._send(oci.start_upload(REPOSITORY)))
        location = upload_path(self._send(oci.patch_upload(location, blob)))
        return self._send(oci.finish_upload(location, digest_of(blob)))

    def _retry(self, transfer: Callable[[], httpx.Response]) -> httpx.Response:
        for delay in self._backoff_seconds:
            with suppress(_Retryable):
                return transfer()
            self._next_address()
            time.sleep(delay)
        try:
            return transfer()
        except _Retryable as error:
            raise OperationFailed(f"the last attempt failed: {error}") from error

    def _send(self, request: oci.Request) -> httpx.Response:
        for _ in self._addresses:
            origin = f"http://{self._addresses[0]}"
            try:
                response = oci.send(self._http, request, origin)
            except httpx.ConnectError:
                self._next_address()
                continue
            except httpx.TransportError as error:
                raise _Retryable(f"{request} at {origin}: {error!r}") from error
            if response.is_success:
                return response
            # Docker starts an upload again if its session is gone, as it is while the node that has it is down.
            is_retryable = response.is_server_error or "BLOB_UPLOAD_UNKNOWN" in response.text
            problem = f"{request} at {origin}: {response.status_code} {response.text} {response.headers}"
            raise _Retryable(problem) if is_retryable else OperationFailed(problem)
        raise _Retryable("every address refused the connection")

    def _next_address(self) -> None:
        self._addresses.append(self._addresses.pop(0))


class RegistryLoad:
    """A context manager that runs one client per address. Each pushes an image and pulls two, over and over.

    `pushed` lists the images whose push was acknowledged, and `failures` describes the operations that failed.
    With `follows_health`, the clients leave a region while it is drained.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        backoff_seconds: Sequence[float] = BACKOFF_SECONDS,
        *,
        follows_health: bool = False,
    ) -> None:
        self._addresses = addresses
        self._follows_health = follows_health
        self.pushed: list[PushedImage] = []
        self.failures: list[str] = []
        self._rounds = [0] * len(addresses)
        self._stop = threading.Event()
        clients = [RetryingClient([*addresses[n:], *addresses[:n]], backoff_seconds) for n in range(len(addresses))]
        self._threads = [threading.Thread(target=self._run, args=each) for each in enumerate(clients)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def wait_for_progress(self) -> None:
        """Wait until every client has started and finished a round. No operation may have failed."""
        before = list(self._rounds)
        eventually(lambda: self.failures or all(self._rounds[n] > count + 1 for n, count in enumerate(before)))
        assert not self.failures

    def _run(self, number: int, client: RetryingClient) -> None:
        rng = random.Random(number)
        with closing(client):
            for count in itertools.count():
                if self._stop.wait(PAUSE_SECONDS):
                    return
                if self._follows_health:
                    client.choose_healthy_address(self._addresses[number])
                blobs = (rng.randbytes(100), rng.randbytes(20_000))
                manifest = build_manifest(descriptor_of(blobs[0], CONFIG), [descriptor_of(blobs[1], PLAIN_LAYER)])
                image = PushedImage(f"client{number}-{count}", manifest, blobs)
                try:
                    if self.pushed:
                        client.pull(self.pushed[-1])  # This was usually pushed to another region a moment ago.
                    client.push(image)
                    self.pushed.append(image)
                    client.pull(rng.choice(self.pushed))
                except OperationFailed as error:
                    self.failures.append(str(error))
                else:
                    self._rounds[number] += 1
