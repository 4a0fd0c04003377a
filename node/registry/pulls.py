"""The fact that a gateway emits for each manifest that it serves to a client."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from node.registry.checks import warning_detail
from node.telemetry.audit import Auditor, AuditType

MAX_CLIENT_CHARACTERS = 200


class Pull(msgspec.Struct, frozen=True, gc=False):
    """A successful GET or HEAD request for a manifest.

    Attributes:
        tag: The requested tag, or "" for a request by digest.
        address: The client's IP address, which a trusted proxy may have forwarded.
        client: The start of the User-Agent header. It can contain any bytes.
        is_use: False if the client only checks what it must push.
        warning: The admission policies that the manifest does not meet and that did not block the request, or "".
    """

    repository: str
    digest: str
    tag: str
    principal: str
    address: str
    client: bytes
    is_head: bool
    is_use: bool = True
    warning: str = ""


PullListener = Callable[[Pull], None]


def audit_pull(audit: Auditor, pull: Pull) -> None:
    """Add a pull to the audit trail."""
    detail = "HEAD" if pull.is_head else ""
    if pull.warning:
        detail = warning_detail(detail, pull.warning)
    audit(
        AuditType.MANIFEST_PULLED,
        pull.principal,
        pull.address,
        pull.repository,
        tag=pull.tag,
        digest=pull.digest,
        detail=detail,
    )
