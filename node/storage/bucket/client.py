"""The interface between the blob store and an object storage service.

A client signs requests, parses responses and copies bytes. It has its own thread, so none of this blocks a gateway's
event loop, and both blocking threads and coroutines on any loop can use it.

Garbage collection is safe only if every client and its service give these guarantees:

- An object appears completely or not at all. Once a write or deletion has returned, every read and listing shows it.
- A listing is in the order of the keys. A page may be short or empty, and only a missing token ends the listing.
- Of several writes without `replace` to one key, at most one succeeds.
- Every write dates the object anew. Ages are measured with the service's clock, and never with this machine's.

    StoreUnavailable
    └── BucketErrorResponse   the service responded with an error
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager
from contextvars import ContextVar
from datetime import datetime
from email.utils import parsedate_to_datetime
from threading import Lock, Thread
from typing import Any, ClassVar, NamedTuple, Self

from node.config.buckets import BucketConfig
from node.telemetry import metrics
from replication.stores import StoreFailed, StoreUnavailable

CONNECT_SECONDS = 4.0
STALL_SECONDS = 15.0
CALL_SECONDS = 10.0  # Timeout of one call including all retries, except for calls that transfer blob data.
TRANSFER_SECONDS = 120.0
ATTEMPTS = 6
MAX_CONNECTIONS = 128
PAGE_SIZE = 1000  # The most objects that are listed or deleted in one request.
CONTENT_TYPE = "application/octet-stream"
NO_CONDITIONAL_WRITES = "the service does not support conditional writes (If-None-Match): use one that does"

PartTag = dict[str, str]  # Identifies one stored part. Any process can complete the upload with the tags of its parts.

last_attempt = ContextVar("last_attempt", default="")  # Why the latest attempt of this task's call has failed.


class BucketErrorResponse(StoreUnavailable):
    """An error response from the service, with its HTTP `status` and the service's error `code`.

    `is_conflict` means that a write without `replace` failed, because the object exists or is being created.
    """

    def __init__(self, operation: str, status: int, code: str, message: str, *, is_conflict: bool = False) -> None:
        super().__init__(f"{operation}: {code}: {message}"[:300])
        self.status = status
        self.code = code
        self.is_conflict = is_conflict


class ObjectInfo(NamedTuple):
    """An object. `written_at` (Unix time, in seconds) and `age_seconds` use the service's clock."""

    key: str
    size_bytes: int
    written_at: float
    age_seconds: float


class ListingPage(NamedTuple):
    """A page of a listing, with the service's Unix time in seconds. `next_token` is empty on the last page."""

    objects: list[ObjectInfo]
    listed_at: float
    next_token: str


class UnfinishedUpload(NamedTuple):
    """A multipart upload. The times are by the service's clock, and some services do not report `started_at`."""

    key: str
    upload_id: str
    started_at: float | None
    listed_at: float


class BucketClient(ABC):
    """A connection to the configured bucket. Keys never include the configured prefix.

    The coroutines must run in the client's thread. They retry transient failures, and then raise
    BucketErrorResponse if the service responded with an error, or StoreUnavailable if it did not respond in time.
    Every request fails while `injected_outage` returns a reason.
    """

    error_hints: ClassVar[Mapping[str, str]]  # What an operator should do about an BucketErrorResponse, by its code.
    redirect_hint: ClassVar[str]  # What an operator should do if signed URLs do not work, in whole sentences.
    max_redirect_bytes = math.inf  # The size of the largest object that a signed URL can serve.
    parts_prefix = ""  # The prefix of the parts of uploads, if they are objects that can outlive the completion.

    def __init__(self, settings: BucketConfig) -> None:
        self.settings = settings
        self.injected_outage: Callable[[], str] = lambda: ""
        self.is_for_backups = False  # Unlike the keys of data objects, those of a backup may have several writers.
        from node.runtime.event_loop import EventLoop  # The CLI imports this module on systems that lack uvloop.

        self._loop = EventLoop()
        self._thread = Thread(target=self._loop.run_forever, name="bucket", daemon=True)
        self._close_lock = Lock()
        self._closing = False

    def open(self) -> Self:
        """Start the thread and load the credentials, without sending a request to the bucket. Blocks.

        Raises:
            InvalidStore: no credentials are available.
            StoreFailed: the settings are invalid.
        """
        self._thread.start()
        try:
            self.wait(self._connect())
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Cancel all requests in progress and stop the thread. Idempotent. Blocks."""
        if self._thread.is_alive():
            with self._close_lock:
                self._closing = True
                shutdown = asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop)
            shutdown.result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine in the client's thread. Call this from any other thread.

        Once the connection is closing, the returned future fails with StoreUnavailable.
        """
        with self._close_lock:
            if not self._closing:
                return asyncio.run_coroutine_threadsafe(work, self._loop)
        work.close()
        failed = Future[T]()
        failed.set_exception(StoreUnavailable("the connection to the bucket has been closed"))
        return failed

    def wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the client's thread and block for its result. Call from another thread."""
        return self.submit(work).result()

    def call_soon(self, function: Any, *arguments: Any) -> None:
        """Schedule a function call in the client's thread. Call this from any other thread."""
        self._loop.call_soon_threadsafe(function, *arguments)

    @abstractmethod
    async def list_page(self, prefix: str, token: str = "", limit: int = PAGE_SIZE) -> ListingPage:
        """Return up to `limit` objects whose keys start with `prefix`. `token` is from the previous page."""

    @abstractmethod
    async def head(self, key: str) -> ObjectInfo:
        """Describe an object. The error has the status 404 if it does not exist."""

    @abstractmethod
    async def put(self, key: str, content: bytes, *, replace: bool = True, is_data: bool = False) -> None:
        """Write an object. With `is_data`, the service verifies a checksum, and the call has TRANSFER_SECONDS."""

    @abstractmethod
    async def delete(self, keys: Iterable[str]) -> None:
        """Delete those of the objects that exist."""

    @abstractmethod
    async def begin_multipart(self, key: str) -> str:
        """Start a multipart upload and return its id."""

    @abstractmethod
    async def put_part(self, key: str, upload_id: str, number: int, content: bytes) -> PartTag:
        """Store a part, with a checksum. Numbers start at 1. The tag never stands for other content."""

    @abstractmethod
    async def complete_multipart(self, key: str, upload_id: str, tags: Sequence[PartTag], *, replace: bool) -> None:
        """Create the object from its parts. The error has the status 400 or 404 if a part is gone."""

    @abstractmethod
    async def abort_multipart(self, key: str, upload_id: str) -> None:
        """Discard the parts of an upload, but never a completed object. It may fail with 404 if the upload ended."""

    @abstractmethod
    def unfinished_uploads(self, prefix: str) -> AsyncIterator[UnfinishedUpload]:
        """Yield the multipart uploads whose keys start with `prefix`."""

    @abstractmethod
    async def presign_url(self, key: str, seconds: int) -> str:
        """Return a URL that allows reading the object without credentials for `seconds`. Raises StoreFailed."""

    @abstractmethod
    async def retained_copies(self, prefix: str) -> str:
        """Describe the copies that the service may keep of deleted objects below `prefix`, or return ""."""

    @abstractmethod
    async def _read(self, key: str, start: int, stop: int) -> bytes:
        """Request the byte range `[start, stop)` of an object."""

    @abstractmethod
    async def _connect(self) -> None:
        """Load the credentials and create the connection pool."""

    @abstractmethod
    async def _disconnect(self) -> None:
        """Close whatever `_connect` has opened, even if it failed."""

    def is_part(self, key: str) -> bool:
        """Return whether a key has the form that this client gives to parts. Others may use `parts_prefix` too."""
        return False

    async def read(self, key: str, start: int, stop: int) -> bytes:
        """Read the byte range `[start, stop)` of an object. Raises StoreFailed unless the whole range exists."""
        if start == stop:
            return b""
        content = await self._read(key, start, stop)
        if len(content) != stop - start:
            raise StoreFailed(f"reading {key}: requested bytes {start} to {stop}, but got {len(content)} bytes")
        return content

    async def pages(self, prefix: str, limit: int = PAGE_SIZE) -> AsyncIterator[ListingPage]:
        """Yield each page of the listing of the keys that start with `prefix`."""
        page = await self.list_page(prefix, limit=limit)
        yield page
        while page.next_token:
            page = await self.list_page(prefix, page.next_token, limit)
            yield page

    async def objects(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Yield the objects whose keys start with `prefix`."""
        async for page in self.pages(prefix):
            for listed in page.objects:
                yield listed

    async def first(self, prefix: str) -> ObjectInfo | None:
        """Return the first object whose key starts with `prefix`, if there is one."""
        page = await self.list_page(prefix, limit=1)
        while page.next_token and not page.objects:
            page = await self.list_page(prefix, page.next_token)
        return page.objects[0] if page.objects else None

    async def find(self, key: str) -> ObjectInfo | None:
        """Return an object if it exists. This lists, because `head` cannot tell a missing bucket from a missing key."""
        listed = await self.first(key)
        return listed if listed and listed.key == key else None

    async def now(self) -> float:
        """Return the service's Unix time in seconds."""
        page = await self.list_page("", limit=1)
        return page.listed_at

    def _name(self, key: str) -> str:
        """Return the name that the service has for a key."""
        return self.settings.prefix + key

    def _key(self, name: str) -> str:
        return name.removeprefix(self.settings.prefix)

    def _describe(self, name: str, size_bytes: int, written: datetime, now: float) -> ObjectInfo:
        written_at = math.floor(written.timestamp())  # `now` has whole seconds too.
        return ObjectInfo(self._key(name), size_bytes, written_at, now - written_at)

    @asynccontextmanager
    async def _request(self, operation: str, seconds: float) -> AsyncIterator[None]:
        """Limit the time of one call, and count its outcome. `operation` is S3's name for the call."""
        if outage := self.injected_outage():
            raise StoreUnavailable(outage)

        last_attempt.set("")
        status = "no_response"
        try:
            async with asyncio.timeout(seconds):
                yield
            status = "ok"
        except BucketErrorResponse as error:
            status = str(error.status)
            raise
        except TimeoutError as error:
            raise StoreUnavailable(f"{operation}: {describe_timeout(seconds)}"[:300]) from error
        finally:
            metrics.S3_REQUESTS.labels(operation, status).inc()

    async def _shut_down(self) -> None:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._disconnect()
        await self._loop.shutdown_asyncgens()
        await self._loop.shutdown_default_executor()


def describe_timeout(seconds: float) -> str:
    """Return the reason why this task's latest call has not succeeded within `seconds`."""
    return last_attempt.get() or f"no response within {seconds:g} s"


def parse_date(header: str) -> float:
    """Return the Unix time in seconds of a response's Date header. The same clock dates the objects."""
    try:
        return parsedate_to_datetime(header).timestamp()
    except ValueError as error:
        raise StoreFailed(f"a response from the storage service has an invalid Date header: {header[:40]!r}") from error
