"""The single mapping from exceptions to HTTP statuses and OCI error codes.

An exception class that is not listed uses the rule of its nearest base class.

    ConsensusError              consensus.errors
    ├── InvalidName             400 DIGEST_INVALID, NAME_INVALID or MANIFEST_INVALID, depending on the kind of name
    ├── InvalidManifest         400 MANIFEST_INVALID
    ├── InvalidCommand          400 MANIFEST_INVALID
    ├── InvalidPolicy           503 UNAVAILABLE, Retry-After: the policy in the state database was edited by hand
    ├── StateRejected           503 UNAVAILABLE, Retry-After: the state database was edited by hand
    └── LogError                503 UNAVAILABLE, Retry-After
        ├── LogBusy             429 TOOMANYREQUESTS, Retry-After: the caller's share of the log is used up
        │   └── HistoryFull     429 TOOMANYREQUESTS, Retry-After
        └── LogFull             507 STORAGE_FULL
    StoreError                  replication.stores; 503 UNAVAILABLE, Retry-After
    ├── BlobNotFound            404 BLOB_UNKNOWN
    ├── BlobDenied              403 DENIED
    ├── UploadNotFound          404 BLOB_UPLOAD_UNKNOWN
    ├── UploadBusy              409 BLOB_UPLOAD_INVALID, Retry-After
    ├── DigestMismatch          400 DIGEST_INVALID
    ├── StoreUnavailable        503 UNAVAILABLE, Retry-After: the bucket or the whole disk does not work
    └── StoreFull               507 STORAGE_FULL
    TransferError               replication.fetch.sources; 503 UNAVAILABLE, Retry-After, names the missing blob
    ├── TooManyTransfers        429 TOOMANYREQUESTS, Retry-After: the queue for cold blobs is full
    ├── HoldersUnreachable      503 UNAVAILABLE, Retry-After, names the members that have the blob
    └── BlobLost                503 UNAVAILABLE, Retry-After: the blob is in the metadata, so this is a loss, not a 404
    PeerError                   replication.peers.directory; 503 UNAVAILABLE, Retry-After
    AccessDenied                node.access
    ├── Unauthenticated         401 UNAUTHORIZED, WWW-Authenticate
    └── Forbidden               403 DENIED
        └── InsufficientScope   401 UNAUTHORIZED, WWW-Authenticate
    RateLimited                 node.access; 429 TOOMANYREQUESTS, Retry-After
    RegistryError               node.errors
    ├── RepositoryUnknown       404 NAME_UNKNOWN
    ├── ManifestUnknown         404 MANIFEST_UNKNOWN
    ├── BlobUnknown             404 BLOB_UNKNOWN
    ├── BlobNotOnNode           503 UNAVAILABLE, Retry-After
    ├── BlobInUse               405 DENIED, lists the manifests
    ├── ManifestInUse           405 DENIED, lists the tags
    ├── MediaTypeConflict       409 MANIFEST_INVALID, lists the tags
    ├── TooManyReferences       400 UNSUPPORTED
    ├── UploadUnknown           404 BLOB_UPLOAD_UNKNOWN
    ├── UploadOutOfOrder        416 BLOB_UPLOAD_INVALID, Range, Location
    ├── UploadLengthMismatch    400 SIZE_INVALID
    ├── NodeBusy                429 TOOMANYREQUESTS, Retry-After
    ├── TooManyUploads          429 TOOMANYREQUESTS, Retry-After
    ├── ContentTooLarge         413 SIZE_INVALID, gives the limit
    ├── ManifestDigestMismatch  400 DIGEST_INVALID
    ├── ManifestIncomplete      400 MANIFEST_BLOB_UNKNOWN, one error per missing digest
    ├── WriteQuorumNotMet       503 UNAVAILABLE, Retry-After, lists the blobs that each member is missing
    ├── RegionDenied            403 DENIED
    ├── TargetLessRestricted    403 DENIED
    ├── ImageRefused            403 DENIED, names the policy and the reason
    ├── RuleViolated            403 DENIED, names the rule
    ├── SizeConflict            409 SIZE_INVALID
    ├── TagConflict             412 DENIED, ETag
    ├── ConditionFailed         412 DENIED, ETag
    ├── OperationDisabled       405 UNSUPPORTED, Allow
    ├── ManagementError         503 UNAVAILABLE, Retry-After: a login needs a key or provider that is unavailable
    │   └── InvalidRequest      400 UNSUPPORTED
    ├── UpstreamUnavailable     503 UNAVAILABLE, Retry-After, names the upstream and the reason
    │   ├── UpstreamNotFound    404 NAME_UNKNOWN
    │   ├── UpstreamRefused     403 DENIED
    │   └── UpstreamRateLimited 429 TOOMANYREQUESTS, Retry-After
    ├── OutcomeUnknown          503 UNAVAILABLE, Retry-After
    ├── IntentHolderUnreachable 503 UNAVAILABLE, Retry-After
    ├── BlobUnreachable         503 UNAVAILABLE, Retry-After
    ├── ClientsRefused          503 UNAVAILABLE, Retry-After
    └── StateUnconfirmed        503 UNAVAILABLE, Retry-After
        └── ConfirmationDelayed 429 TOOMANYREQUESTS, Retry-After
    RequestError                node.http.errors
    ├── RouteUnknown            404 UNSUPPORTED
    ├── MethodNotAllowed        405 UNSUPPORTED, Allow
    ├── MalformedRequest        400 UNSUPPORTED (the specification has no closer code)
    │   ├── MalformedRange      400 BLOB_UPLOAD_INVALID
    │   ├── LengthMismatch      400 SIZE_INVALID
    │   └── TooManyParameters   414 UNSUPPORTED
    ├── MalformedTag            404 MANIFEST_UNKNOWN, gives the reason
    ├── BodyTimeout             408 UNSUPPORTED
    ├── RangeUnsatisfiable      416 SIZE_INVALID, Content-Range
    ├── ClientLimitExceeded     429 TOOMANYREQUESTS, Retry-After
    └── Overloaded              503 UNAVAILABLE, Retry-After
    sqlite.Error               503 UNAVAILABLE, Retry-After: the disk that holds the state database failed
    anything else               500 UNKNOWN

The codes for 4xx statuses are defined by the OCI distribution specification. It defines none for 5xx statuses.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from consensus.db.damage import damage_of
from consensus.errors import (
    HistoryFull,
    InvalidCommand,
    InvalidManifest,
    InvalidName,
    InvalidPolicy,
    LogBusy,
    LogError,
    LogFull,
    StateRejected,
)
from consensus.system import sqlite
from node import access, errors
from node.api.oci.preconditions import entity_tag
from node.api.oci.uploads import progress_headers
from node.http import errors as http_errors
from node.http.request import Request
from node.http.response import JSON, Header, Response
from node.schemas.revocations import BLOCKED_HEADER
from replication import stores
from replication.copies.quorum import MissingCopies
from replication.fetch import sources
from replication.peers import directory

MAX_LISTED_DIGESTS = 20  # Missing blobs listed per region.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ErrorRule:
    """The response for an exception class.

    `message`, if set, replaces the exception's own message, which may expose internal details. `logged` marks errors
    that also need an operator's attention.
    """

    status: int
    code: str
    retry_seconds: int = 0
    message: str = ""
    logged: bool = False


_UNAVAILABLE = ErrorRule(
    503, "UNAVAILABLE", 2, "the write could not be confirmed: the metadata log is unavailable or busy. Retry shortly."
)
_STORAGE_FAILED = ErrorRule(
    503, "UNAVAILABLE", 5, "storage error on this node. Retry shortly, or see the node's log for details.", logged=True
)
_STATE_DAMAGED = ErrorRule(
    503, "UNAVAILABLE", 5, "this node's metadata is damaged. Retry shortly, or use another region.", logged=True
)
_FULL = ErrorRule(
    507, "STORAGE_FULL", 0, "the registry is out of storage space. Pulls work, but pushes need free space."
)
_UNEXPECTED = ErrorRule(
    500, "UNKNOWN", 0, "internal server error. Search the node's log for this request ID for details.", logged=True
)
_OAUTH_CODES = {401: "invalid_grant", 429: "slow_down", 503: "temporarily_unavailable"}
_MALFORMED_NAMES = {"digest": ErrorRule(400, "DIGEST_INVALID"), "repository": ErrorRule(400, "NAME_INVALID")}

RULES: dict[type[BaseException], ErrorRule] = {
    InvalidName: ErrorRule(400, "MANIFEST_INVALID"),
    InvalidManifest: ErrorRule(400, "MANIFEST_INVALID"),
    InvalidCommand: ErrorRule(400, "MANIFEST_INVALID"),
    LogError: _UNAVAILABLE,
    LogFull: _FULL,
    LogBusy: ErrorRule(429, "TOOMANYREQUESTS", LogBusy.retry_seconds),
    HistoryFull: ErrorRule(429, "TOOMANYREQUESTS", HistoryFull.retry_seconds),
    stores.StoreError: _STORAGE_FAILED,
    stores.BlobNotFound: ErrorRule(404, "BLOB_UNKNOWN", 0, "blob not found"),
    stores.BlobDenied: ErrorRule(403, "DENIED"),
    stores.UploadNotFound: ErrorRule(404, "BLOB_UPLOAD_UNKNOWN", 0, "upload not found. Start a new upload."),
    stores.UploadBusy: ErrorRule(
        409, "BLOB_UPLOAD_INVALID", 1, "another request is writing to this upload. Retry shortly."
    ),
    stores.DigestMismatch: ErrorRule(400, "DIGEST_INVALID"),
    stores.StoreFull: _FULL,
    stores.StoreUnavailable: ErrorRule(
        503, "UNAVAILABLE", 5, "the blob store of this node is unavailable. Retry shortly.", logged=True
    ),
    sources.TransferError: ErrorRule(
        503, "UNAVAILABLE", 2, "the blob is not on this node and could not be fetched from another. Retry shortly."
    ),
    sources.TooManyTransfers: ErrorRule(
        429, "TOOMANYREQUESTS", 5, "too many pulls are waiting for blobs. Retry shortly."
    ),
    sources.HoldersUnreachable: ErrorRule(503, "UNAVAILABLE", 2),
    sources.BlobLost: ErrorRule(
        503, "UNAVAILABLE", 30, "the blob is missing from every node that should store it. Push it again to restore it."
    ),
    directory.PeerError: ErrorRule(
        503, "UNAVAILABLE", 2, "a request to another registry node failed. Retry shortly.", logged=True
    ),
    access.Unauthenticated: ErrorRule(401, "UNAUTHORIZED"),
    access.InsufficientScope: ErrorRule(401, "UNAUTHORIZED"),
    access.AccessDenied: ErrorRule(403, "DENIED"),
    access.RateLimited: ErrorRule(429, "TOOMANYREQUESTS"),
    errors.RepositoryUnknown: ErrorRule(404, "NAME_UNKNOWN"),
    errors.ManifestUnknown: ErrorRule(404, "MANIFEST_UNKNOWN"),
    errors.BlobUnknown: ErrorRule(404, "BLOB_UNKNOWN"),
    errors.BlobNotOnNode: ErrorRule(503, "UNAVAILABLE", 2, logged=True),
    errors.BlobInUse: ErrorRule(405, "DENIED"),
    errors.ManifestInUse: ErrorRule(405, "DENIED"),
    errors.MediaTypeConflict: ErrorRule(409, "MANIFEST_INVALID"),
    errors.TooManyReferences: ErrorRule(400, "UNSUPPORTED"),
    errors.UploadUnknown: ErrorRule(404, "BLOB_UPLOAD_UNKNOWN"),
    errors.UploadOutOfOrder: ErrorRule(416, "BLOB_UPLOAD_INVALID"),
    errors.UploadLengthMismatch: ErrorRule(400, "SIZE_INVALID"),
    errors.NodeBusy: ErrorRule(429, "TOOMANYREQUESTS", 1),
    errors.TooManyUploads: ErrorRule(429, "TOOMANYREQUESTS", 5),
    errors.ContentTooLarge: ErrorRule(413, "SIZE_INVALID"),
    errors.ManifestDigestMismatch: ErrorRule(400, "DIGEST_INVALID"),
    errors.ManifestIncomplete: ErrorRule(400, "MANIFEST_BLOB_UNKNOWN"),
    errors.WriteQuorumNotMet: ErrorRule(503, "UNAVAILABLE", 5),
    errors.RegionDenied: ErrorRule(403, "DENIED"),
    errors.TargetLessRestricted: ErrorRule(403, "DENIED"),
    errors.ImageRefused: ErrorRule(403, "DENIED"),
    errors.RuleViolated: ErrorRule(403, "DENIED"),
    errors.SizeConflict: ErrorRule(409, "SIZE_INVALID"),
    errors.TagConflict: ErrorRule(412, "DENIED"),
    errors.ConditionFailed: ErrorRule(412, "DENIED"),
    errors.OperationDisabled: ErrorRule(405, "UNSUPPORTED"),
    errors.ManagementError: ErrorRule(503, "UNAVAILABLE", 2),
    errors.InvalidRequest: ErrorRule(400, "UNSUPPORTED"),
    errors.UpstreamUnavailable: ErrorRule(503, "UNAVAILABLE", 5),
    errors.UpstreamNotFound: ErrorRule(404, "NAME_UNKNOWN"),
    errors.UpstreamRefused: ErrorRule(403, "DENIED"),
    errors.UpstreamRateLimited: ErrorRule(429, "TOOMANYREQUESTS"),
    errors.OutcomeUnknown: _UNAVAILABLE,
    errors.IntentHolderUnreachable: ErrorRule(503, "UNAVAILABLE", 2),
    errors.BlobUnreachable: ErrorRule(503, "UNAVAILABLE", 2),
    errors.ClientsRefused: ErrorRule(503, "UNAVAILABLE", 2),
    errors.StateUnconfirmed: ErrorRule(503, "UNAVAILABLE", 2),
    errors.ConfirmationDelayed: ErrorRule(429, "TOOMANYREQUESTS", 1),
    http_errors.RouteUnknown: ErrorRule(404, "UNSUPPORTED"),
    http_errors.MethodNotAllowed: ErrorRule(405, "UNSUPPORTED"),
    http_errors.MalformedRequest: ErrorRule(400, "UNSUPPORTED"),
    http_errors.MalformedRange: ErrorRule(400, "BLOB_UPLOAD_INVALID"),
    http_errors.LengthMismatch: ErrorRule(400, "SIZE_INVALID"),
    http_errors.TooManyParameters: ErrorRule(414, "UNSUPPORTED"),
    http_errors.MalformedTag: ErrorRule(404, "MANIFEST_UNKNOWN"),
    http_errors.BodyTimeout: ErrorRule(408, "UNSUPPORTED"),
    http_errors.RangeUnsatisfiable: ErrorRule(416, "SIZE_INVALID"),
    http_errors.ClientLimitExceeded: ErrorRule(429, "TOOMANYREQUESTS", 2),
    http_errors.Overloaded: ErrorRule(503, "UNAVAILABLE", 2),
    InvalidPolicy: _STORAGE_FAILED,
    StateRejected: _STORAGE_FAILED,
    sqlite.Error: _STORAGE_FAILED,
}


def rule_for(error: BaseException) -> ErrorRule:
    """Return the rule for an exception, falling back to its base classes and then to a 500."""
    if isinstance(error, InvalidName) and error.kind in _MALFORMED_NAMES:
        return _MALFORMED_NAMES[error.kind]
    if damage_of(error):
        return _STATE_DAMAGED
    return next((RULES[kind] for kind in type(error).__mro__ if kind in RULES), _UNEXPECTED)


def error_response(request: Request, error: Exception) -> Response:
    """Build the OCI error response. This is the only place that logs errors that the client did not cause."""
    rule = rule_for(error)
    if rule.status == 429 and not isinstance(error, access.RateLimited) and is_classic_docker(request):
        rule = replace(rule, status=503, code="UNAVAILABLE")
    if rule.logged:
        log.error("request_failed", exc_info=error, extra={"route": request.route, "repository": request.repository})

    message = rule.message or str(error)
    if isinstance(error, errors.ManifestIncomplete):
        entries = [_error(rule, message, {"digest": str(digest)}) for digest in error.missing]
    else:
        entries = [_error(rule, message, _detail(request, error, rule))]
    body: dict[str, Any] = {"errors": entries}
    if request.route == "token":  # OAuth clients read these fields (RFC 6749, section 5.2).
        body |= {"error": _OAUTH_CODES.get(rule.status, "invalid_request"), "error_description": message}

    # A response to HEAD has no body, and containerd shows only its status line.
    reason = message if request.method == "HEAD" and rule.status == 403 else ""
    return Response(rule.status, _headers(request, error, rule), msgspec.json.encode(body), reason=reason)


def is_classic_docker(request: Request) -> bool:
    """Return whether the client is Docker with its classic image store, which repeats a 503 but never a 429."""
    user_agent = request.headers.get(b"user-agent", b"")
    return user_agent.startswith(b"docker/") and b"containerd-client/" not in user_agent


def challenge_response(message: str) -> Response:
    """Return the result of `error_response` for a request of the registry API that lacks credentials."""
    rule = RULES[access.Unauthenticated]
    return Response(rule.status, [JSON], msgspec.json.encode({"errors": [_error(rule, message, None)]}))


def _error(rule: ErrorRule, message: str, detail: dict[str, Any] | None) -> dict[str, Any]:
    error: dict[str, Any] = {"code": rule.code, "message": message}
    return error | {"detail": detail} if detail else error


def _detail(request: Request, error: Exception, rule: ErrorRule) -> dict[str, Any] | None:
    match error:
        case InvalidName():
            return {"kind": error.kind, "text": error.text, "reason": error.reason}
        case http_errors.MalformedTag():
            return _detail(request, error.invalid, rule)
        case errors.ManifestUnknown():
            return {"reference": str(error.reference)}
        case sources.TransferError() if error.digest:
            return {"digest": str(error.digest), "reason": str(error), "request_id": request.request_id}
        case errors.BlobUnknown() | errors.BlobNotOnNode():
            return {"digest": str(error.digest)}
        case errors.BlobInUse():
            return {"manifests": [str(digest) for digest in error.manifests]}
        case errors.WriteQuorumNotMet():
            missing = [_missing_copies_detail(entry) for entry in error.missing_copies]
            return {"copies": error.copies, "missing": missing, "request_id": request.request_id}
        case errors.TagConflict() | errors.ConditionFailed():
            return {"current": str(error.current) if error.current else None}
        case errors.ManifestDigestMismatch() | stores.DigestMismatch():
            return {"expected": str(error.expected), "actual": str(error.actual)}
        case errors.RuleViolated(violation=violation):
            fields = ("repository", "tag") if violation.repository else ("usage", "needed", "limit")
            return {name: getattr(violation, name) for name in ("kind", "rule", *fields)}
        case errors.ContentTooLarge():
            return {"limit": error.limit}
        case errors.UploadOutOfOrder():
            return {"offset": error.progress.offset}
        case errors.ManifestInUse() | errors.MediaTypeConflict():
            return {"tags": [tag.value for tag in error.tags]}
        case _:
            return {"request_id": request.request_id} if rule.status >= 500 else None


def _missing_copies_detail(entry: MissingCopies) -> dict[str, Any]:
    digests = [str(digest) for digest in entry.missing[:MAX_LISTED_DIGESTS]]
    location = {"member": entry.member, "region": entry.region}
    return {**location, "blobs": len(entry.missing), "digests": digests, "reason": entry.reason}


def _headers(request: Request, error: Exception, rule: ErrorRule) -> list[Header]:
    headers = [JSON]
    if rule.retry_seconds:
        headers.append((b"retry-after", b"%d" % rule.retry_seconds))
    refusal = error.__cause__ or error  # Some clients get another status for a blocked manifest.
    if isinstance(refusal, errors.ImageRefused) and refusal.is_block:
        headers.append((BLOCKED_HEADER.lower().encode(), refusal.reason.encode("ascii", "replace")))
    match error:
        case access.RateLimited() | errors.UpstreamRateLimited():
            headers.append((b"retry-after", b"%d" % error.retry_seconds))
        case errors.UploadOutOfOrder():
            headers += progress_headers(error.progress)
        case errors.TagConflict() | errors.ConditionFailed() if error.current:
            headers.append((b"etag", entity_tag(error.current)))
        case http_errors.MethodNotAllowed():
            headers.append((b"allow", ", ".join(request.allowed).encode()))
        case errors.OperationDisabled() | errors.BlobInUse() | errors.ManifestInUse():
            allowed = ", ".join(method for method in request.allowed if method != "DELETE")
            headers.append((b"allow", allowed.encode()))
        case http_errors.RangeUnsatisfiable():
            headers.append((b"content-range", b"bytes */%d" % error.size_bytes))
    return headers
