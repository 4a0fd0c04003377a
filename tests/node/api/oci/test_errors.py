"""Tests for the mapping from exceptions to OCI error responses."""

from __future__ import annotations

import re
from typing import Any

import apsw
import msgspec
import pytest

from consensus import errors as consensus_errors
from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.system import sqlite
from node import access
from node import errors as registry_errors
from node.api.oci import errors
from node.errors import UploadProgress
from node.http import errors as http_errors
from node.http.request import Request
from replication import stores
from replication.fetch import sources
from replication.peers import directory

ONE = Digest("sha256", "1" * 64)
APP = RepositoryName("team/app")
ROOTS = (
    consensus_errors.ConsensusError,
    stores.StoreError,
    access.AccessDenied,
    registry_errors.RegistryError,
    http_errors.RequestError,
    sources.TransferError,
    directory.PeerError,
)
OCI_ERROR_CODES = re.findall(
    "[A-Z_]+",
    """BLOB_UNKNOWN BLOB_UPLOAD_INVALID BLOB_UPLOAD_UNKNOWN DIGEST_INVALID MANIFEST_BLOB_UNKNOWN MANIFEST_INVALID
    MANIFEST_UNKNOWN NAME_INVALID NAME_UNKNOWN SIZE_INVALID UNAUTHORIZED DENIED UNSUPPORTED TOOMANYREQUESTS""",
)


def with_subclasses(kind: type[BaseException]) -> list[type[BaseException]]:
    return [kind, *(found for child in kind.__subclasses__() for found in with_subclasses(child))]


# These errors stop a process at startup or stay inside the metadata server, so they never reach a request.
INTERNAL_ERRORS = {
    stores.InvalidStore,
    consensus_errors.InvalidMessage,
    *with_subclasses(consensus_errors.SnapshotError),
}
# These errors are raised only by the management API, which has its own error responses, and by controllers.
MANAGEMENT_ERRORS = {
    consensus_errors.CursorExpired,
    consensus_errors.CursorUnknown,
    *with_subclasses(registry_errors.ManagementError),
}
MODULES = {root.__module__ for root in ROOTS}
CLASSES = [
    kind
    for root in ROOTS
    for kind in with_subclasses(root)
    if kind not in ROOTS and kind not in INTERNAL_ERRORS | MANAGEMENT_ERRORS and kind.__module__ in MODULES
]


async def _must_not_be_called(*_: Any) -> Any:
    raise AssertionError


def respond(error: Exception) -> tuple[int, dict[str, str], list[dict[str, Any]]]:
    """Return the status, the headers and the list of OCI errors in the response for `error`."""
    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": [(b"x-request-id", b"id")]}
    request = Request(scope, _must_not_be_called, _must_not_be_called)
    request.allowed = ("GET", "DELETE")
    response = errors.error_response(request, error)
    headers = {name.decode(): value.decode() for name, value in response.headers}
    assert headers.pop("content-type") == "application/json"
    return response.status, headers, msgspec.json.decode(response.body)["errors"]


@pytest.mark.parametrize("kind", CLASSES, ids=lambda kind: kind.__name__)
def test_every_error_class_has_response_rule(kind: type[BaseException]) -> None:
    assert any(base in errors.RULES for base in kind.__mro__)


def test_client_errors_use_codes_from_oci_specification() -> None:
    for rule in (*errors.RULES.values(), errors.rule_for(InvalidName("digest", "", ""))):
        assert re.fullmatch("[A-Z_]+", rule.code)
        if rule.status < 500:
            assert rule.code in OCI_ERROR_CODES


def test_error_tree_in_module_docstring_matches_rules() -> None:
    assert errors.__doc__
    documented = dict(re.findall(r"(?:── |^    )(\w+) +(?:[\w.]+; )?(\d{3} [A-Z_]+)", errors.__doc__, re.MULTILINE))
    for kind, rule in errors.RULES.items():
        if kind not in (InvalidName, sqlite.Error, access.AccessDenied):
            assert documented[kind.__name__] == f"{rule.status} {rule.code}"
    assert documented.keys() - {kind.__name__ for kind in errors.RULES} == {"Forbidden"}


@pytest.mark.parametrize(
    ("error", "status", "code", "headers", "detail"),
    [
        (
            InvalidName("digest", "x", "why"),
            400,
            "DIGEST_INVALID",
            {},
            {"kind": "digest", "text": "x", "reason": "why"},
        ),
        (InvalidName("tag", "x", "y"), 400, "MANIFEST_INVALID", {}, {"kind": "tag", "text": "x", "reason": "y"}),
        (access.Forbidden("not allowed"), 403, "DENIED", {}, None),
        (registry_errors.ManifestUnknown(APP, Tag("v1")), 404, "MANIFEST_UNKNOWN", {}, {"reference": "v1"}),
        (registry_errors.BlobInUse([ONE]), 405, "DENIED", {"allow": "GET"}, {"manifests": [str(ONE)]}),
        (registry_errors.TagConflict(ONE), 412, "DENIED", {"etag": f'"{ONE}"'}, {"current": str(ONE)}),
        (registry_errors.TagConflict(None), 412, "DENIED", {}, {"current": None}),
        (registry_errors.OperationDisabled("off"), 405, "UNSUPPORTED", {"allow": "GET"}, None),
        (registry_errors.OutcomeUnknown("x"), 503, "UNAVAILABLE", {"retry-after": "2"}, {"request_id": "id"}),
        (registry_errors.SizeConflict("x"), 409, "SIZE_INVALID", {}, None),
        (http_errors.MethodNotAllowed("X", ["GET"]), 405, "UNSUPPORTED", {"allow": "GET, DELETE"}, None),
        (http_errors.RangeUnsatisfiable(7), 416, "SIZE_INVALID", {"content-range": "bytes */7"}, None),
        (http_errors.Overloaded("x"), 503, "UNAVAILABLE", {"retry-after": "2"}, {"request_id": "id"}),
        (stores.BlobDenied("x"), 403, "DENIED", {}, None),
        (stores.UploadBusy("x"), 409, "BLOB_UPLOAD_INVALID", {"retry-after": "1"}, None),
        (stores.StoreFull("x"), 507, "STORAGE_FULL", {}, {"request_id": "id"}),
        (registry_errors.NodeBusy("x"), 429, "TOOMANYREQUESTS", {"retry-after": "1"}, None),
        (consensus_errors.LogFull("x"), 507, "STORAGE_FULL", {}, {"request_id": "id"}),
        (consensus_errors.LogUnavailable("x"), 503, "UNAVAILABLE", {"retry-after": "2"}, {"request_id": "id"}),
    ],
)
def test_error_maps_to_status_code_headers_and_detail(
    error: Exception, status: int, code: str, headers: dict[str, str], detail: dict[str, Any] | None
) -> None:
    assert respond(error)[:2] == (status, headers)
    (entry,) = respond(error)[2]
    assert (entry["code"], entry.get("detail")) == (code, detail)


DOCKER = b"docker/28.2.2 go/go1.24.3 os/linux arch/amd64 %bUpstreamClient(Docker-Client/28.2.2)"


@pytest.mark.parametrize(
    ("user_agent", "error", "status"),
    [
        (DOCKER % b"", registry_errors.NodeBusy("x"), 503),
        (DOCKER % b"", consensus_errors.LogBusy("x"), 503),
        (DOCKER % b"", access.RateLimited("x", 1), 429),
        (DOCKER % b"containerd-client/2.0.5 storage-driver/overlayfs ", registry_errors.NodeBusy("x"), 429),
        (b"containerd/v2.3.0", registry_errors.ConfirmationDelayed("x"), 429),
    ],
)
def test_busy_node_refuses_in_the_way_that_the_client_repeats(user_agent, error, status) -> None:
    scope = {"method": "POST", "path": "/", "query_string": b"", "headers": [(b"user-agent", user_agent)]}
    response = errors.error_response(Request(scope, _must_not_be_called, _must_not_be_called), error)
    assert (response.status, b"retry-after" in dict(response.headers)) == (status, True)


def test_out_of_order_error_reports_where_to_resume() -> None:
    progress = UploadProgress(APP, "token", "uuid", 10, 10)
    status, headers, _ = respond(registry_errors.UploadOutOfOrder(progress))
    assert status == 416
    assert headers == {
        "location": "/v2/team/app/blobs/uploads/token-10",
        "range": "0-9",
        "docker-upload-uuid": "uuid",
    }


@pytest.mark.parametrize(
    "error",
    [
        stores.StoreFailed("/secret/path: Input/output error"),
        apsw.IOError("/secret/path"),
        KeyError("/secret/path"),
        consensus_errors.LogCorrupt("/secret/path"),
        stores.StoreFull("/secret/path"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_internal_details_are_not_sent_to_client(error: Exception) -> None:
    assert "secret" not in str(respond(error))


@pytest.mark.parametrize(
    ("error", "is_logged"),
    [
        (stores.StoreFailed("x"), True),
        (apsw.IOError("x"), True),
        (registry_errors.BlobNotOnNode(ONE), True),
        (KeyError("x"), True),
        (consensus_errors.LogUnavailable("x"), False),
        (stores.StoreFull("x"), False),
        (stores.UploadBusy("x"), False),
    ],
)
def test_only_errors_that_need_an_operator_are_logged(
    caplog: pytest.LogCaptureFixture, error: Exception, is_logged: bool
) -> None:
    respond(error)
    assert len(caplog.records) == is_logged
