"""A fast path for simple pulls. It responds as soon as the head is parsed, using cached headers and no task.

The response, authorization, metrics and logging are the same as in `node.api.oci.app`. The fast path never waits and
never sends an error: any request that cannot succeed immediately is left to the application (decision 25).
Instead of calling `ContentChecks.authorize_read`, it uses the cached results of `ContentChecks.pullable_until`.
"""

from __future__ import annotations

import sqlite3
from functools import lru_cache, partial
from urllib.parse import parse_qsl

from consensus.errors import ConsensusError
from consensus.model.names import Digest, Reference, RepositoryName, parse_reference
from consensus.system import clock, tracing
from node.access import ANONYMOUS, Action
from node.api.oci import routes
from node.api.oci.blobs import blob_headers, blob_location, content_range
from node.api.oci.context import Context
from node.api.oci.manifests import manifest_headers
from node.api.oci.ranges import parse_ranges
from node.api.oci.upstreams import skips_existing_images
from node.http.batch import Batch
from node.http.errors import RangeUnsatisfiable, RouteUnknown
from node.http.head import RequestHead
from node.http.request import MIN_SENDFILE_BYTES, Observer, get_request_id
from node.http.response import COMMON_HEADERS, Header, as_private
from node.http.writer import SocketWriter
from node.storage.reader import FileReader
from node.telemetry.audit import AuditType
from node.telemetry.records import RequestRecord
from replication.stores import StoreError

MAX_FILE_BYTES = 1024 * 1024  # For larger blobs, the application's overhead is negligible.

# Headers that the application evaluates in a pull but this module does not. Any of them disables the fast path.
_SLOW_PATH_HEADERS = frozenset(b"if-match if-none-match if-range meridian-consistency meridian-explain origin".split())
_OK = b"HTTP/1.1 200 OK\r\n"
_PARTIAL = b"HTTP/1.1 206 Partial Content\r\n"

_Pull = tuple[routes.Route, RepositoryName, Reference]
_Sent = tuple[int, int, Digest]  # The status, the body size in bytes, and the digest of the content.


class PullFastPath:
    """The implementation of `node.http.server.FastPath` for manifest and blob pulls."""

    def __init__(self, context: Context, observer: Observer) -> None:
        self._vary_line = b"vary: Origin\r\n" if context.has_cors else b""  # As the CORS middleware adds it.
        self._access = context.access.authenticator
        self._audit = context.access.audit
        self._refusal = context.access.refusal
        self._registry = context.registry
        self._pulls = context.registry.fast_pulls
        self._observer = observer
        self._records = Batch()

    def try_respond(
        self, method: bytes, head: RequestHead, writer: SocketWriter, client: str, date_line: bytes
    ) -> bool:
        """Serve the request and return True if it is a simple pull. Otherwise write nothing and return False."""
        started_at = clock.monotonic()
        headers = dict(head.headers)
        pull = _parse_pull(method, head.url)
        if (
            pull is None
            or self._refusal()
            or not _SLOW_PATH_HEADERS.isdisjoint(headers)
            or (method == b"HEAD" and skips_existing_images(headers))
        ):
            return False

        route, repository, reference = pull
        request_id = get_request_id(headers)
        head_suffix = b"%bx-request-id: %b\r\n%b\r\n\r\n" % (self._vary_line, request_id.encode(), date_line)
        blob = reference if route is routes.BLOB and isinstance(reference, Digest) else None
        try:
            if b"?" in head.url:
                repository = self._registry.upstreams.for_host(repository, _host_of(head.url))
            caller = self._access.try_authenticate(headers.get(b"authorization"), client)
            if caller is None or not caller.allows(Action.PULL, repository.value):
                return False
            is_private = caller.name != ANONYMOUS
            if blob:
                sent = self._blob(repository, blob, headers.get(b"range"), head_suffix, writer, is_private=is_private)
            else:
                head_only = method == b"HEAD"
                sent = self._manifest(
                    repository, reference, head_suffix, writer, head_only=head_only, is_private=is_private
                )
        except (ConsensusError, StoreError, RangeUnsatisfiable, sqlite3.Error, OSError):
            return False  # Nothing has been sent. The application hits the same error and reports it.
        if sent is None:
            return False

        status, body_bytes, digest = sent
        self._access.record_request(caller, client)
        seconds = clock.monotonic() - started_at
        span = tracing.sample(headers.get(b"traceparent"), may_start_trace=True)
        record = RequestRecord(
            request_id, method.decode(), route.name, status, seconds, 0, body_bytes, repository.value, client, span
        )
        self._records.add(partial(self._record, record, caller.name, (route, repository, reference), digest))
        return True

    def _record(self, record: RequestRecord, principal: str, pull: _Pull, digest: Digest) -> None:
        """Add a served pull to the audit files, the metrics and the access log."""
        route, repository, reference = pull
        self._audit(
            AuditType.BLOB_PULLED if route is routes.BLOB else AuditType.MANIFEST_PULLED,
            principal,
            record.client,
            record.repository,
            tag="" if isinstance(reference, Digest) else reference.value,
            digest=str(digest),
            detail="HEAD" if record.method == "HEAD" else "",
        )
        self._pulls.record_read()
        if route is routes.BLOB:
            self._registry.record_pull(repository, digest)
        self._observer.request_started()
        self._observer(record)

    def _manifest(
        self,
        repository: RepositoryName,
        reference: Reference,
        head_suffix: bytes,
        writer: SocketWriter,
        *,
        head_only: bool,
        is_private: bool,
    ) -> _Sent | None:
        view = self._pulls.resolve(repository, reference)
        if view is None:
            return None
        lines = _manifest_lines(
            view.digest, view.media_type, view.size_bytes, isinstance(reference, Digest), is_private
        )
        content = b"" if head_only else self._pulls.content(view)
        if content is None or len(content) >= MIN_SENDFILE_BYTES:
            return None
        writer.write(lines + head_suffix + content)
        return 200, len(content), view.digest

    def _blob(
        self,
        repository: RepositoryName,
        digest: Digest,
        ranges: bytes | None,
        head_suffix: bytes,
        writer: SocketWriter,
        *,
        is_private: bool,
    ) -> _Sent | None:
        if ranges and b"," in ranges:
            return None
        reader = self._pulls.open_blob(repository, digest)
        if reader is None:
            return None

        try:
            status = 200
            status_line = _OK
            offset = 0
            count = reader.size_bytes
            parts = parse_ranges(ranges.decode("latin-1"), count) if ranges else ()
            if parts:
                part = parts[0]
                status = 206
                status_line = _PARTIAL + b"%b: %b\r\n" % content_range(part, count)
                offset = part.start
                count = part.stop - part.start

            header_lines = _blob_lines(repository, digest, is_private)
            lines = b"%b%bcontent-length: %d\r\n%b" % (status_line, header_lines, count, head_suffix)
            if not _send(writer, lines, reader, offset, count):
                return None
        finally:
            reader.close()
        return status, count, digest


def _send(writer: SocketWriter, lines: bytes, reader: FileReader, offset: int, count: int) -> bool:
    """Write the whole response and return True, or write nothing and return False.

    Raises:
        StoreFailed: the blob cannot be read.
    """
    if count < MIN_SENDFILE_BYTES:
        content = reader.read_cached(offset, count)
        if len(content) < count:
            return False
        writer.write(lines + content)
    elif count <= MAX_FILE_BYTES and writer.has_buffer_space(count) and reader.is_cached(offset, count):
        writer.write_with_file(lines, reader.fileno(), offset, count)
    else:
        return False
    return True


@lru_cache(maxsize=1024)  # The same size as the cache of `routes.match`.
def _parse_pull(method: bytes, url: bytes) -> _Pull | None:
    """Return the route, repository and reference of a pull, or None for any other request.

    The query is not part of the result.
    """
    try:
        match = routes.match(url.partition(b"?")[0])
        if match.repository is None or b"#" in url or not url.isascii():
            return None
        if match.route is routes.MANIFEST and method in (b"GET", b"HEAD"):
            return match.route, match.repository, parse_reference(match.arguments[1])
        if match.route is routes.BLOB and method == b"GET":
            return match.route, match.repository, Digest.parse(match.arguments[1])
    except (RouteUnknown, ConsensusError):
        pass
    return None


@lru_cache(maxsize=1024)
def _host_of(url: bytes) -> str:
    """Return the parameter `ns`, with which containerd names the registry that it expects this one to mirror."""
    return dict(parse_qsl(url.partition(b"?")[2].decode())).get("ns", "")


@lru_cache(maxsize=2048)
def _manifest_lines(digest: Digest, media_type: str, size_bytes: int, by_digest: bool, is_private: bool) -> bytes:
    """Return the status line and headers for a manifest."""
    return _OK + _lines(
        *manifest_headers(digest, media_type, by_digest), (b"content-length", b"%d" % size_bytes), is_private=is_private
    )


@lru_cache(maxsize=2048)
def _blob_lines(repository: RepositoryName, digest: Digest, is_private: bool) -> bytes:
    return _lines(*blob_headers(digest), blob_location(repository, digest), is_private=is_private)


def _lines(*headers: Header, is_private: bool) -> bytes:
    marked = as_private(headers) if is_private else headers
    return b"".join([b"%b: %b\r\n" % header for header in (*marked, *COMMON_HEADERS)])
