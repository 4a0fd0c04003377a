"""Access control in the OCI API: the check before a handler runs, the challenge of a 401, and the audit records."""

from __future__ import annotations

from collections.abc import Mapping

from node.access import (
    AccessDenied,
    Action,
    Authenticator,
    InsufficientScope,
    InvalidCredentials,
    RateLimited,
    Unauthenticated,
)
from node.api.oci.context import Context
from node.http.request import Request
from node.http.response import Header, Response
from node.registry.checks import is_recorded
from node.registry.purposes import Purpose, Requester
from node.registry.upload_ids import was_opened_with
from node.telemetry.audit import Auditor, AuditType
from node.telemetry.records import RequestRecord

TOKEN_PATH = "/token"  # noqa: S105
FORWARDING_HEADERS = frozenset({b"forwarded", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto"})

_SCOPE_ACTIONS = {Action.PULL: "pull", Action.PUSH: "pull,push", Action.DELETE: "delete"}
_CHALLENGE_ERRORS: dict[type | None, str] = {
    InvalidCredentials: "invalid_token",
    InsufficientScope: "insufficient_scope",
}
_UPLOAD_ENDS = {("uploads", "POST"), ("upload", "PUT")}


async def authorize(
    authenticator: Authenticator, request: Request, action: Action, reference: str, *, is_repeat: bool = False
) -> None:
    """Set the request's caller, and check that it may perform the action on the request's repository.

    `reference` is the last argument in the request's path. `is_repeat` is for a request that has waited since its
    first check. Rate limits do not count it again, and its token may have expired meanwhile.

    Raises:
        AccessDenied, RateLimited, RegistryError: the request must be refused.
    """
    header = request.headers.get(b"authorization")
    continues_upload = request.route == "upload" and was_opened_with(reference, header)
    request.caller = caller = await authenticator.authenticate(
        header,
        request.address,
        is_blob_pull=request.route == "blob",
        continues_upload=continues_upload or is_repeat,
        is_repeat=is_repeat,
    )
    if request.repository:
        caller.authorize(action, request.repository)
    else:
        caller.authorize_registry(action)


async def reauthenticate(authenticator: Authenticator, request: Request) -> None:
    """Update the caller after a body has been read, because a client can hold it back until it has been revoked."""
    header = request.headers.get(b"authorization")
    request.caller = await authenticator.authenticate(header, request.address, is_repeat=True)


def requester_of(context: Context, request: Request, purpose: Purpose) -> Requester:
    """Return the sender of a request, for `node.registry.checks`."""
    return Requester(purpose, request.caller, context.access.audit, request.address)


def challenge(
    base_url: str, action: Action | None = None, repository: str = "", error: type | None = None, mount_source: str = ""
) -> Header:
    """Return the WWW-Authenticate header, which tells a client where to get which token (RFC 6750, section 3)."""
    value = f'Bearer realm="{base_url}{TOKEN_PATH}",service="meridian"'
    if repository and action in _SCOPE_ACTIONS:
        scope = f"repository:{repository}:{_SCOPE_ACTIONS[action]}"
        if mount_source not in ("", repository):
            scope += f" repository:{mount_source}:pull"
        value += f',scope="{scope}"'
    elif action is Action.LIST:
        value += ',scope="registry:catalog:*"'
    if error in _CHALLENGE_ERRORS:
        value += f',error="{_CHALLENGE_ERRORS[error]}"'
    return b"www-authenticate", value.encode()


def keeps_first_token(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether a token request is from the ORAS library for Python, which ignores later challenges."""
    return headers.get(b"user-agent") == b"oras-py"


def audit_refusal(audit: Auditor, request: Request, reference: str, error: Exception, status: int) -> None:
    """Record a denial. The challenge with which every client starts is not one, and logins have their own records."""
    if isinstance(error, RateLimited) and error.caller:
        request.caller = error.caller
    is_first_challenge = request.route == "base" and type(error) is Unauthenticated
    is_denial = status == 403 or isinstance(error, AccessDenied | RateLimited)
    if is_denial and not is_recorded(error) and not is_first_challenge and request.route != "token":
        audit_denial(audit, request.caller.name, request.record(seconds=0), reference, str(error))


def audit_denial(audit: Auditor, principal: str, request: RequestRecord, reference: str, reason: str) -> None:
    """Record that a request was denied. `reference` is the last argument in its path."""
    reference_field = "digest" if ":" in reference else "tag"
    names = {} if request.route == "upload" else {reference_field: reference}
    detail = f"{request.method} {request.route}: {reason}"
    audit(AuditType.REQUEST_DENIED, principal, request.client, request.repository, **names, detail=detail)


def audit_upload(audit: Auditor, request: Request, response: Response) -> None:
    """Record a completed upload, which may have been forwarded. Other changes are recorded as events."""
    if response.status == 201 and (request.route, request.method) in _UPLOAD_ENDS:
        digest = dict(response.headers).get(b"docker-content-digest", b"").decode()
        audit(AuditType.BLOB_PUSHED, request.caller.name, request.address, request.repository, digest=digest)
