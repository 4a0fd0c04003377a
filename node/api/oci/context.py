"""The dependencies that every request handler receives."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Protocol

from consensus.model.names import Digest
from node.access import Authenticator
from node.api.oci.pagination import LongLists
from node.api.oci.upload_proxy import UploadProxy
from node.config.schema import LimitsConfig
from node.errors import NodeBusy
from node.http.errors import ClientLimitExceeded
from node.http.request import Request
from node.http.response import JSON, Response
from node.load.pulls import PullQueue
from node.registry.pulls import PullListener
from node.registry.service import Registry
from node.runtime.fair_share import PerClientUsage
from node.telemetry.audit import Auditor, no_audit

RedirectUrlFactory = Callable[[Digest], Awaitable[str]]

TOKEN_HEADERS = (JSON, (b"cache-control", b"no-store"))
MAX_BUFFERED_BYTES = 128 * 1024 * 1024
MAX_CLIENT_BYTES = MAX_BUFFERED_BYTES // 4


class TokenEndpoint(Protocol):
    """The handler of `/token`."""

    async def __call__(self, request: Request) -> Response:
        """Respond to a request for a token."""

    def try_issue(self, method: str, encoded_form: bytes, header: bytes | None, address: str) -> bytes | None:
        """Issue a token and return the response's body, if that needs no waiting and causes no error.

        Otherwise record nothing and return None. `encoded_form` is the query of a GET or the body of a POST, and
        `header` is the Authorization header.
        """


class HealthCheck(Protocol):
    """The check behind `/healthz`."""

    async def __call__(self, *, local: bool) -> str:
        """Return the reason why the node is unhealthy, or "". A `local` check does not require a quorum."""


class ManifestBuffer:
    """Memory accounting for manifests that are being received or stored.

    Bytes are counted as they are received, so a client cannot reserve memory by declaring a large Content-Length.
    """

    __slots__ = ("_bytes", "_usage")

    def __init__(self) -> None:
        self._bytes = 0
        self._usage = PerClientUsage()

    def acquire(self, client: str, size_bytes: int) -> None:
        """Count `size_bytes` against the limits.

        Raises:
            ClientLimitExceeded: the per-client limit would be exceeded.
            NodeBusy: the limit for the process would be exceeded.
        """
        self._bytes += size_bytes
        if self._usage.add(client, size_bytes) > MAX_CLIENT_BYTES:
            self.release(client, size_bytes)
            raise ClientLimitExceeded("this client is pushing too many manifests at once. Retry shortly.")
        if self._bytes > MAX_BUFFERED_BYTES:
            self.release(client, size_bytes)
            raise NodeBusy("the registry is receiving too many manifests at once. Retry shortly.")

    def release(self, client: str, size_bytes: int) -> None:
        """Release bytes that `acquire` counted."""
        self._usage.subtract(client, size_bytes)
        self._bytes -= size_bytes


@dataclass(frozen=True, slots=True)
class AccessControl:
    """The authentication and the audit of requests. Without `issue_token`, /token is not served.

    `refusal` returns the message with which all clients are refused, because of a drill or a foreign store, or "".
    `on_pull` passes each served manifest to the audit trail and to the features.
    """

    authenticator: Authenticator
    issue_token: TokenEndpoint | None = None
    audit: Auditor = no_audit
    refusal: Callable[[], str] = lambda: ""
    on_pull: PullListener = lambda _: None


@dataclass(frozen=True, slots=True)
class Context:
    """The handler dependencies of one gateway process.

    `upload_proxy` is None on a standalone node. It is also None in the peer API, so that no request is forwarded twice.
    `redirect_url` returns a URL from which clients can download a blob without going through this node; it raises
    BlobNotFound or StoreFailed. `health` is None where `/healthz` is not served. `external_url` is empty if it is not
    configured, and None in the peer API, whose upload URLs stay relative until the forwarding node completes them.
    """

    registry: Registry
    access: AccessControl
    limits: LimitsConfig
    upload_proxy: UploadProxy | None = None
    redirect_url: RedirectUrlFactory | None = None
    health: HealthCheck | None = None
    external_url: str | None = None
    has_cors: bool = False
    region: str = ""
    long_lists: LongLists = field(default_factory=LongLists)
    pull_queue: PullQueue = field(default_factory=PullQueue)
    manifest_buffer: ManifestBuffer = field(default_factory=ManifestBuffer)
