"""Access control in the OCI API: the check before a handler runs, the challenge of a 401, and the audit records."""

from __future__ import annotations

from node.access import (
    AccessDenied,
    Action,
    Authenticator,
    InsufficientScope,
    InvalidCredentials,
    RateLimited,
    Unauthenticated,
)
from node.errors import ImageRefused
from node.http.request import Request
from node.http.response import Header, Response
from node.telemetry.audit import Auditor, AuditType

TOKEN_PATH = "/token"  # noqa: S105

_SCOPE_ACTIONS = {Action.PULL: "pull", Action.PUSH: "pull,push", Action.DELETE: "delete"}
_CHALLENGE_ERRORS: dict[type | None, str] = {
    InvalidCredentials: "invalid_token",
    InsufficientScope: "insufficient_scope",
}
_TRANSFERS = {
    ("manifest", "GET"): AuditType.MANIFEST_PULLED,
    ("manifest", "HEAD"): AuditType.MANIFEST_PULLED,
    ("blob", "GET"): AuditType.BLOB_PULLED,
    ("uploads", "POST"): AuditType.BLOB_PUSHED,
    ("upload", "PUT"): AuditType.BLOB_PUSHED,
}


async def authorize(authenticator: Authenticator, request: Request, action: Action) -> None:
    """Set the request's caller, and check that it may perform the action on the request's repository.

    Raises:
        AccessDenied, RateLimited, RegistryError: the request must be refused.
    """
    request.caller = caller = await authenticator.authenticate(
        request.headers.get(b"authorization"), request.address, is_blob_pull=request.route == "blob"
    )
    if request.repository:
        caller.authorize(action, request.repository)
    else:
        caller.authorize_registry(action)


async def reauthorize(authenticator: Authenticator, request: Request, action: Action) -> None:
    """Repeat `authorize` after a body has been read, because a client can hold it back until it has been revoked."""
    caller = await authenticator.authenticate(request.headers.get(b"authorization"), request.address, is_repeat=True)
    caller.authorize(action, request.repository)


def challenge(base_url: str, action: Action | None = None, repository: str = "", error: type | None = None) -> Header:
    """Return the WWW-Authenticate header, which tells a client where to get which token (RFC 6750, section 3)."""
    value = f'Bearer realm="{base_url}{TOKEN_PATH}",service="meridian"'
    if repository and action in _SCOPE_ACTIONS:
        value += f',scope="repository:{repository}:{_SCOPE_ACTIONS[action]}"'
    elif action is Action.LIST:
        value += ',scope="registry:catalog:*"'
    if error in _CHALLENGE_ERRORS:
        value += f',error="{_CHALLENGE_ERRORS[error]}"'
    return b"www-authenticate", value.encode()


def audit_refusal(audit: Auditor, request: Request, reference: str, error: Exception) -> None:
    """Record a denial. The challenge with which every client starts is not one, and logins have their own records."""
    if isinstance(error, RateLimited) and error.caller:
        request.caller = error.caller
    is_first_challenge = request.route == "base" and type(error) is Unauthenticated
    if (
        isinstance(error, AccessDenied | RateLimited | ImageRefused)
        and not is_first_challenge
        and request.route != "token"
    ):
        names = {"digest" if ":" in reference else "tag": reference} if request.route != "upload" else {}
        detail = f"{request.method} {request.route}: {error}"
        audit(
            AuditType.REQUEST_DENIED, request.caller.name, request.address, request.repository, **names, detail=detail
        )


def audit_transfer(audit: Auditor, request: Request, reference: str, response: Response) -> None:
    """Record a pull or a completed upload. Other changes are recorded as events."""
    type_ = _TRANSFERS.get((request.route, request.method))
    digest = next((value for name, value in response.headers if name == b"docker-content-digest"), None)
    if type_ and digest and response.status < 400:
        tag = reference if request.route == "manifest" and ":" not in reference else ""
        detail = "HEAD" if request.method == "HEAD" else ""
        name, address = request.caller.name, request.address
        audit(type_, name, address, request.repository, tag=tag, digest=digest.decode(), detail=detail)
