"""The common part of the clients whose library blocks: a thread pool, retries, and an HTTP session."""

from __future__ import annotations

import asyncio
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import requests
from requests.adapters import HTTPAdapter

from consensus.system.backoff import backoff_seconds, with_jitter
from node import network
from node.config.buckets import BucketConfig
from node.storage.bucket.client import (
    ATTEMPTS,
    CALL_SECONDS,
    MAX_CONNECTIONS,
    TRANSFER_SECONDS,
    BucketClient,
    BucketErrorResponse,
    last_attempt,
    parse_date,
)
from replication.stores import StoreUnavailable

MIN_BACKOFF_SECONDS = 0.2
MAX_CONCURRENT_DELETIONS = 16
MIN_BYTES_PER_SECOND = 256 * 1024  # A slower download fails.
TRANSIENT_STATUSES = {408, 429, 500, 502, 503, 504}


class OutboundAdapter(HTTPAdapter):
    """Sends requests with the proxy and the CAs of `[outbound]`, and remembers the Date of each thread's response."""

    def __init__(self) -> None:
        self._context = network.client_context()
        self._thread_state = threading.local()
        super().__init__(pool_maxsize=MAX_CONNECTIONS)

    def run[T](self, attempt: Callable[[], T], abandoned: threading.Event) -> T:
        """Run `attempt` in this thread, and refuse its requests once `abandoned` is set."""
        self._thread_state.abandoned = abandoned
        return attempt()

    def response_time(self) -> float:
        """Return the service's Unix time in seconds when it sent this thread's latest response."""
        return parse_date(self._thread_state.date)

    def send(self, request: requests.PreparedRequest, *arguments: Any, **options: Any) -> requests.Response:
        """Send one request."""
        abandoned = getattr(self._thread_state, "abandoned", None)
        if abandoned and abandoned.is_set():
            raise requests.ConnectionError("the call has timed out or was cancelled")

        proxy = network.proxy_for(request.url or "")
        options["proxies"] = {"all": proxy} if proxy else {}
        response = super().send(request, *arguments, **options)
        self._thread_state.date = response.headers.get("Date", "")
        return response

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        """Verify every server with the context of `[outbound]`."""
        host, _ = super().build_connection_pool_key_attributes(request, True, None)
        return host, {"cert_reqs": "CERT_REQUIRED", "ssl_context": self._context}

    def proxy_manager_for(self, proxy: str, **options: Any) -> Any:
        """Verify an HTTPS proxy with the same context."""
        return super().proxy_manager_for(proxy, proxy_ssl_context=self._context, **options)

    def cert_verify(self, *_: Any, **__: Any) -> None:
        """Do nothing. The base class would add its own list of CAs to the shared context."""


class BlockingClient(BucketClient):
    """A `BucketClient` that runs each attempt of a call in a thread.

    A thread cannot be cancelled, but it sends no further request once its call has ended. Otherwise a deletion that
    waited for a token could remove a link long after the store had given up on it and had restored the link.
    """

    def __init__(self, settings: BucketConfig) -> None:
        super().__init__(settings)
        self._threads = ThreadPoolExecutor(MAX_CONNECTIONS, thread_name_prefix="bucket-request")
        self._adapter = OutboundAdapter()

    async def delete(self, keys: Iterable[str]) -> None:
        """Delete objects one by one. After a failure, no further deletion starts, and those in progress end first."""
        all_keys = list(keys)
        for start in range(0, len(all_keys), MAX_CONCURRENT_DELETIONS):
            deletions = map(self._delete_if_present, all_keys[start : start + MAX_CONCURRENT_DELETIONS])
            for error in await asyncio.gather(*deletions, return_exceptions=True):
                if error:
                    raise error

    @abstractmethod
    def _delete_one(self, key: str) -> None:
        """Delete an object. Blocks."""

    @abstractmethod
    def _error_response(self, operation: str, error: Exception) -> BucketErrorResponse | None:
        """Return the storage service's response that the library has raised as `error`, if it was one."""

    def _use_adapter(self, session: requests.Session) -> requests.Session:
        session.trust_env = False
        for scheme in ("http://", "https://"):
            session.mount(scheme, self._adapter)
        return session

    async def _call[T](self, operation: str, attempt: Callable[[], T], seconds: float = CALL_SECONDS) -> T:
        """Run `attempt` in a thread, and repeat it with increasing backoff while it fails transiently."""
        async with self._request(operation, seconds):
            for failures in range(1, ATTEMPTS):
                try:
                    return await self._attempt(operation, attempt)
                except StoreUnavailable as error:
                    if isinstance(error, BucketErrorResponse) and error.status not in TRANSIENT_STATUSES:
                        raise
                    last_attempt.set(str(error).removeprefix(f"{operation}: "))
                await asyncio.sleep(with_jitter(backoff_seconds(failures, MIN_BACKOFF_SECONDS, CALL_SECONDS)))
            return await self._attempt(operation, attempt)

    async def _download(self, attempt: Callable[[], bytes], size_bytes: int) -> bytes:
        seconds = min(TRANSFER_SECONDS, CALL_SECONDS + size_bytes // MIN_BYTES_PER_SECOND)
        return await self._call("get_object", attempt, seconds)

    async def _attempt[T](self, operation: str, attempt: Callable[[], T]) -> T:
        abandoned = threading.Event()
        try:
            return await self._loop.run_in_executor(self._threads, self._adapter.run, attempt, abandoned)
        except Exception as error:  # The libraries raise all kinds of errors for a response that they cannot parse.
            failure = StoreUnavailable(f"{operation}: {_describe_cause(error)}"[:300])
            raise self._error_response(operation, error) or failure from error
        finally:
            abandoned.set()

    async def _delete_if_present(self, key: str) -> None:
        try:
            await self._call("delete_object", lambda: self._delete_one(key))
        except BucketErrorResponse as error:
            if error.status != 404:
                raise

    async def _disconnect(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._adapter.close()


def _describe_cause(error: Exception) -> str:
    """Return the operating system's reason for a failed connection, which the libraries wrap in a long message."""
    cause: BaseException | None = error
    for _ in range(10):
        if isinstance(cause, OSError) and cause.strerror:
            return str(cause.strerror)
        cause = cause and (cause.__cause__ or cause.__context__)
    return f"{type(error).__name__}: {' '.join(str(error).split())}"
