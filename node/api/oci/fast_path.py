"""A fast path for the requests of simple pulls: the challenge, the token, manifests, small blobs and tag lists.

It responds as soon as the request is parsed, using cached headers and no task. The response, authorization, metrics and
logging are the same as in `node.api.oci.app`. The fast path never waits, and the only error that it sends is the
challenge to an anonymous client. Any other request is left to the application (decision 25).
Instead of calling `ContentChecks.authorize_read`, it uses the cached results of `ContentChecks.pullable_until`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache, partial

from consensus.errors import ConsensusError
from consensus.model.names import Digest, Reference, RepositoryName, parse_reference
from consensus.system import clock, sqlite, tracing
from node.access import ANONYMOUS, Action, Caller, Unauthenticated
from node.api.oci import access, routes
from node.api.oci.blobs import blob_headers, blob_location, content_range
from node.api.oci.context import TOKEN_HEADERS, Context
from node.api.oci.errors import challenge_response
from node.api.oci.held_uploads import HeldUploads
from node.api.oci.manifests import manifest_headers
from node.api.oci.pagination import PageRequest, parse_page
from node.api.oci.pulls import describe_pull
from node.api.oci.ranges import parse_ranges
from node.api.oci.tags import try_get_tags
from node.api.oci.upstreams import is_oras, is_own_host, skips_existing_images
from node.http.batch import Batch
from node.http.cycle import RequestCycle
from node.http.errors import MalformedRequest, RangeUnsatisfiable, RouteUnknown, TooManyParameters
from node.http.head import RequestHead
from node.http.request import MIN_SENDFILE_BYTES, Observer, Query, get_base_url, get_request_id, public_url
from node.http.response import COMMON_HEADERS, Header, with_cache_control
from node.http.writer import SocketWriter
from node.registry.pulls import Pull
from node.storage.reader import FileReader
from node.telemetry.audit import AuditType
from node.telemetry.records import RequestRecord
from replication.stores import StoreError

MAX_FILE_BYTES = 1024 * 1024  # For larger blobs, the application's overhead is negligible.

# Headers that the application evaluates in a pull but this module does not. Any of them disables the fast path.
_SLOW_PATH_HEADERS = frozenset(
    b"if-match if-none-match if-range meridian-consistency meridian-explain meridian-import origin".split()
)
_OK = b"HTTP/1.1 200 OK\r\n"
_PARTIAL = b"HTTP/1.1 206 Partial Content\r\n"
_UNAUTHORIZED = b"HTTP/1.1 401 Unauthorized\r\n"


@dataclass(frozen=True, slots=True)
class _Target:
    """The method and URL of a request that the fast path may be able to serve.

    Attributes:
        reference: The tag or digest of a manifest or a blob.
        page: The requested part of a tag list.
        host: The parameter `ns`, with which containerd names the registry that it expects this one to mirror.
    """

    method: str
    route: routes.Route
    repository: RepositoryName | None = None
    reference: Reference | None = None
    page: PageRequest | None = None
    host: str = ""

    @property
    def is_blob_check(self) -> bool:
        """Whether this is a HEAD request for a blob, with which most pushes start."""
        return self.route is routes.BLOB and self.method == "HEAD"


@dataclass(slots=True)
class _Exchange:
    """A request, and what has been sent in response.

    Attributes:
        head_suffix: The last header lines of the response, and the empty line that follows them.
        record: The telemetry record. Its status is 0 until the response has been written.
        pull: The manifest that was sent or resolved.
        blob: The digest of the blob that was sent.
        denial: The reason for a challenge that must be audited.
    """

    target: _Target
    head: RequestHead
    headers: dict[bytes, bytes]
    writer: SocketWriter
    head_suffix: bytes
    record: RequestRecord
    principal: str = ANONYMOUS
    pull: Pull | None = None
    blob: Digest | None = None
    denial: str = ""

    def respond(self, status: int, lines: bytes, body: bytes) -> None:
        """Write a response whose status line and first header lines are `lines`."""
        self.writer.write(lines + self.head_suffix + body)
        self.record.status = status
        self.record.bytes_out = len(body)


class PullFastPath:
    """The implementation of `node.http.server.FastPath` for the registry API."""

    def __init__(self, context: Context, observer: Observer) -> None:
        self._context = context
        self._vary_line = b"vary: Origin\r\n" if context.has_cors else b""  # As the CORS middleware adds it.
        self._token_lines = _OK + _lines(*TOKEN_HEADERS, is_private=False)
        self._access = context.access.authenticator
        self._audit = context.access.audit
        self._on_pull = context.access.on_pull
        self._refusal = context.access.refusal
        self._registry = context.registry
        self._pulls = context.registry.fast_pulls
        self._observer = observer
        self._records = Batch()
        self._uploads = HeldUploads(context, observer)

    def try_respond(
        self, method: bytes, head: RequestHead, writer: SocketWriter, client: str, date_line: bytes
    ) -> bool:
        """Serve the request and return True if it is simple. Otherwise write nothing and return False."""
        started_at = clock.monotonic()
        headers = dict(head.headers)
        target = _parse_target(method, head.url)
        if (
            target is None
            or self._refusal()
            or not _SLOW_PATH_HEADERS.isdisjoint(headers)
            or (method == b"HEAD" and (skips_existing_images(headers) or is_oras(headers)))
            or (target.host and b"cache-control" in headers)  # The header can turn off the upstream for that host.
        ):
            return False

        request_id = get_request_id(headers)
        head_suffix = b"%bx-request-id: %b\r\n%b\r\n\r\n" % (self._vary_line, request_id.encode(), date_line)
        record = RequestRecord(request_id, target.method, target.route.name, 0, 0.0, len(head.body), 0, "", client)
        exchange = _Exchange(target, head, headers, writer, head_suffix, record)
        try:
            if target.route is routes.TOKEN:
                self._token(exchange)
            else:
                self._authorize_and_serve(exchange)
        except ConsensusError, StoreError, RangeUnsatisfiable, sqlite.Error, OSError:
            return False  # Nothing has been sent. The application hits the same error and reports it.
        if not record.status:
            return False

        record.seconds = clock.monotonic() - started_at
        record.span = tracing.sample(headers.get(b"traceparent"), may_start_trace=True)
        self._records.add(partial(self._record, exchange))
        return True

    def try_hold(self, cycle: RequestCycle) -> bool:
        """Hold the request and return True if it is a new upload that must wait."""
        return self._uploads.try_hold(cycle)

    def _record(self, exchange: _Exchange) -> None:
        """Add a served request to the audit files, the metrics and the access log."""
        record = exchange.record
        route = exchange.target.route
        reference = exchange.target.reference
        if exchange.denial:
            access.audit_denial(self._audit, exchange.principal, record, str(reference or ""), exchange.denial)
        elif exchange.pull:
            self._on_pull(exchange.pull)
            self._pulls.record_read()
        elif exchange.blob:
            self._audit(
                AuditType.BLOB_PULLED, exchange.principal, record.client, record.repository, digest=str(exchange.blob)
            )
            self._pulls.record_read()
            self._registry.record_pull(RepositoryName(record.repository), exchange.blob)
        elif route is routes.TAGS:
            self._pulls.record_read()
        self._observer.request_started()
        self._observer(record)

    def _authorize_and_serve(self, exchange: _Exchange) -> None:
        target = exchange.target
        record = exchange.record
        caller = self._access.try_authenticate(exchange.headers.get(b"authorization"), record.client)
        if caller is None:
            return
        exchange.principal = caller.name

        repository = target.repository
        if repository is None:
            self._version_check(exchange, caller)
        else:
            if target.host:
                cached = self._registry.upstreams.for_host(repository, target.host, target.reference)
                if cached is None and not is_own_host(self._context, exchange.headers, target.host):
                    return
                repository = cached or repository
            record.repository = repository.value
            if not caller.allows(Action.PULL, repository.value):
                self._denied_pull(exchange, caller, repository)
            elif target.page:
                self._tags(exchange, repository, target.page)
            elif target.is_blob_check:
                return  # Only its challenge is simple.
            elif target.route is routes.BLOB and isinstance(target.reference, Digest):
                self._blob(exchange, repository, target.reference)
            elif target.reference:
                self._manifest(exchange, caller, repository, target.reference)

        if record.status:
            self._access.record_request(caller, record.client)

    def _token(self, exchange: _Exchange) -> None:
        endpoint = self._context.access.issue_token
        if endpoint is None or access.keeps_first_token(exchange.headers):
            return
        head = exchange.head
        record = exchange.record
        form = head.body if record.method == "POST" else head.url.partition(b"?")[2]
        if body := endpoint.try_issue(record.method, form, exchange.headers.get(b"authorization"), record.client):
            exchange.respond(200, b"%bcontent-length: %d\r\n" % (self._token_lines, len(body)), body)

    def _version_check(self, exchange: _Exchange, caller: Caller) -> None:
        if caller.name != ANONYMOUS:
            return
        try:
            caller.authorize_registry(Action.CONNECT)
        except Unauthenticated as error:
            self._challenge(exchange, Action.CONNECT, str(error))

    def _denied_pull(self, exchange: _Exchange, caller: Caller, repository: RepositoryName) -> None:
        if caller.name != ANONYMOUS or self._registry.may_use_default_upstream(repository):
            return
        exchange.denial = str(caller.denial(Action.PULL, repository.value))
        self._challenge(exchange, Action.PUSH if exchange.target.is_blob_check else Action.PULL, exchange.denial)

    def _challenge(self, exchange: _Exchange, action: Action, message: str) -> None:
        forwarded = exchange.head.forwarded
        external_url = self._context.external_url or ""
        if not external_url and forwarded is None and not access.FORWARDING_HEADERS.isdisjoint(exchange.headers):
            return  # The application warns that the proxy is not trusted.

        requested_url = get_base_url("https" if exchange.writer.has_tls else "http", exchange.head.headers, forwarded)
        base_url = public_url(external_url, requested_url)
        lines, body = _encode_challenge(base_url, action, exchange.record.repository, message)
        exchange.respond(401, lines, b"" if exchange.record.method == "HEAD" else body)

    def _tags(self, exchange: _Exchange, repository: RepositoryName, page: PageRequest) -> None:
        response = try_get_tags(self._context, repository, page)
        if response is None or len(response.body) > MAX_FILE_BYTES:
            return
        length = (b"content-length", b"%d" % len(response.body))
        lines = _lines(*response.headers, length, is_private=exchange.principal != ANONYMOUS)
        exchange.respond(200, _OK + lines, response.body)

    def _manifest(self, exchange: _Exchange, caller: Caller, repository: RepositoryName, reference: Reference) -> None:
        view = self._pulls.resolve(repository, reference)
        if view is None:
            return
        record = exchange.record
        content = b"" if record.method == "HEAD" else self._pulls.content(view)
        if content is None or len(content) >= MIN_SENDFILE_BYTES:
            return

        by_digest = isinstance(reference, Digest)
        is_private = exchange.principal != ANONYMOUS
        lines = _manifest_lines(view.digest, view.media_type, view.size_bytes, by_digest, is_private)
        exchange.respond(200, lines, content)
        tag = "" if isinstance(reference, Digest) else reference.value
        exchange.pull = describe_pull(
            caller, record.client, record.method, exchange.headers, repository.value, tag, view.digest
        )

    def _blob(self, exchange: _Exchange, repository: RepositoryName, digest: Digest) -> None:
        ranges = exchange.headers.get(b"range")
        if ranges and b"," in ranges:
            return
        reader = self._pulls.open_blob(repository, digest)
        if reader is None:
            return

        try:
            if not self._pulls.is_intact(digest, reader):
                return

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

            header_lines = _blob_lines(repository, digest, exchange.principal != ANONYMOUS)
            lines = b"%b%bcontent-length: %d\r\n%b" % (status_line, header_lines, count, exchange.head_suffix)
            if not _send(exchange.writer, lines, reader, offset, count):
                return
        finally:
            reader.close()
        exchange.record.status = status
        exchange.record.bytes_out = count
        exchange.blob = digest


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
def _parse_target(method: bytes, url: bytes) -> _Target | None:
    """Return the target of a request, or None if the application must handle it."""
    if b"#" in url or not url.isascii():
        return None
    path, _, encoded_query = url.partition(b"?")
    query = Query(encoded_query)
    try:
        match = routes.match(path)
        route = match.route
        if (route is routes.TOKEN and method in (b"GET", b"POST")) or (route is routes.BASE and method == b"GET"):
            return _Target(method.decode(), route)

        host = query.parameter("ns") or ""
        if route is routes.MANIFEST and method in (b"GET", b"HEAD"):
            return _Target(method.decode(), route, match.repository, parse_reference(match.arguments[1]), host=host)
        if route is routes.BLOB and method in (b"GET", b"HEAD"):
            return _Target(method.decode(), route, match.repository, Digest.parse(match.arguments[1]), host=host)
        if route is routes.TAGS and method == b"GET":
            return _Target("GET", route, match.repository, page=parse_page(query), host=host)
    except RouteUnknown, MalformedRequest, TooManyParameters, ConsensusError:
        pass
    return None


@lru_cache(maxsize=1024)
def _encode_challenge(base_url: str, action: Action, repository: str, message: str) -> tuple[bytes, bytes]:
    """Return the status line and headers, and the body, of a 401."""
    response = challenge_response(message)
    length = (b"content-length", b"%d" % len(response.body))
    lines = _lines(*response.headers, access.challenge(base_url, action, repository), length, is_private=False)
    return _UNAUTHORIZED + lines, response.body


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
    marked = with_cache_control(headers, is_private=is_private)
    return b"".join([b"%b: %b\r\n" % header for header in (*marked, *COMMON_HEADERS)])
