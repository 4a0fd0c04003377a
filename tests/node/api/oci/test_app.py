"""Tests for the OCI application's routing, authorization, error handling and telemetry."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest

from node.access import ALL_REPOSITORIES, Action, Caller
from node.http.errors import CLIENT_CLOSED_REQUEST
from tests.support.gateway.node import InProcessNode, error_code, in_process_node


class RaisingCaller(Caller):
    """A caller whose access check raises an unexpected exception."""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        raise RuntimeError("secret internal detail")


class DeniedCaller(Caller):
    """An anonymous caller that may do nothing."""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return False


@pytest.mark.parametrize("path", ["/v2/", "/v2"])
async def test_base_endpoint_returns_api_version(node: InProcessNode, path: str) -> None:
    response = await node.client.get(path)
    assert response.status_code == 200
    assert response.headers["docker-distribution-api-version"] == "registry/2.0"
    assert response.json() == {}
    head = await node.client.head(path)
    assert (head.status_code, head.content, head.headers["content-length"]) == (200, b"", "2")


async def test_open_registry_accepts_any_password(node: InProcessNode) -> None:
    assert (await node.client.get("/v2/", auth=("alice", "guess"))).status_code == 200


@pytest.mark.parametrize(
    "path", ["/v1/_ping", "/v2/x", "/v2/x/y", "/v2/x/_catalog", "/v2/tags/list", "/v2/_catalog/x", "/metrics"]
)
async def test_unknown_path_returns_404(node: InProcessNode, path: str) -> None:
    response = await node.client.get(path)
    assert (response.status_code, error_code(response)) == (404, "UNSUPPORTED")


async def test_unsupported_method_returns_405_with_allow_header(node: InProcessNode, subtests: pytest.Subtests) -> None:
    cases = [
        ("/v2/", "GET, HEAD"),
        ("/v2/_catalog", "GET, HEAD"),
        ("/v2/a/manifests/x", "GET, HEAD, PUT, DELETE"),
        ("/v2/a/blobs/x", "GET, HEAD, DELETE"),
        ("/v2/a/blobs/uploads/", "POST"),
        ("/v2/a/blobs/uploads/x", "GET, HEAD, PATCH, PUT, DELETE"),
        ("/v2/a/tags/list", "GET, HEAD"),
        ("/v2/a/referrers/x", "GET, HEAD"),
    ]

    for path, allowed in cases:
        with subtests.test(repr(path)):
            options = await node.client.options(path)
            assert (options.status_code, options.headers["allow"]) == (200, f"{allowed}, OPTIONS")
            for method in ("TRACE", "BREW"):
                response = await node.client.request(method, path)
                assert (response.status_code, error_code(response), response.headers["allow"]) == (
                    405,
                    "UNSUPPORTED",
                    allowed,
                )


async def test_valid_request_id_is_echoed_and_invalid_one_is_replaced(node: InProcessNode) -> None:
    echoed = await node.client.get("/v2/", headers={"x-request-id": "Trace.1-2_3"})
    assert echoed.headers["x-request-id"] == "Trace.1-2_3"
    for bad in ("", "a b", "x" * 129, "a\tb", "é"):
        generated = (await node.client.get("/v2/", headers={b"x-request-id": bad.encode()})).headers["x-request-id"]
        assert len(generated) == 32
        assert generated.isalnum()
    assert node.recorder.finished[0].request_id == "Trace.1-2_3"


async def test_head_error_response_has_no_body(node: InProcessNode) -> None:
    response = await node.client.head("/v2/a/manifests/latest")
    assert (response.status_code, response.content) == (404, b"")
    assert int(response.headers["content-length"]) > 0


async def test_unexpected_error_returns_500_with_request_id_and_is_logged_once(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with in_process_node(data_dir, caller=RaisingCaller()) as node:
        response = await node.client.get("/v2/", headers={"x-request-id": "look-for-me"})
    assert (response.status_code, error_code(response)) == (500, "UNKNOWN")
    assert "secret" not in response.text
    assert response.json()["errors"][0]["detail"] == {"request_id": "look-for-me"}
    logged = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert [record.getMessage() for record in logged] == ["request_failed"]
    assert logged[0].exc_info
    assert node.recorder.finished[0].status == 500


async def test_denied_request_reveals_nothing_about_repository(data_dir: Path) -> None:
    async with in_process_node(data_dir, caller=DeniedCaller()) as node:
        responses = [
            await node.client.request(method, path)
            for method, path in [
                ("GET", "/v2/"),
                ("GET", "/v2/_catalog"),
                ("GET", "/v2/a/tags/list"),
                ("GET", "/v2/a/manifests/latest"),
                ("PUT", "/v2/a/manifests/not~valid"),
                ("DELETE", "/v2/a/manifests/latest"),
                ("HEAD", "/v2/a/blobs/sha256:short"),
                ("POST", "/v2/a/blobs/uploads/?digest=nonsense"),
                ("PATCH", "/v2/a/blobs/uploads/forged"),
                ("GET", "/v2/a/referrers/nonsense"),
            ]
        ]
    assert {response.status_code for response in responses} == {401}
    assert {response.headers["www-authenticate"].partition(",scope=")[0] for response in responses} == {
        'Bearer realm="http://registry/token",service="meridian"'
    }
    assert error_code(responses[0]) == "UNAUTHORIZED"


async def test_every_request_is_recorded_for_telemetry(node: InProcessNode) -> None:
    await node.push_blob("team/app", b"12345")
    await node.client.get("/v2/team/app/tags/list?n=x")
    await node.client.get("/nowhere")
    push, listing, unrouted = node.recorder.finished
    assert node.recorder.started == 3
    assert (push.method, push.route, push.repository, push.status) == ("POST", "uploads", "team/app", 201)
    assert (push.bytes_in, push.bytes_out, push.client) == (5, 0, "127.0.0.1")
    assert push.seconds > 0
    assert (listing.status, listing.route, listing.span) == (400, "tags", None)
    assert listing.bytes_out > 0
    assert (unrouted.route, unrouted.status, unrouted.repository) == ("unknown", 404, "")


def _scope(kind: str, method: str, path: str, headers: list[tuple[bytes, bytes]]) -> dict[str, Any]:
    return {"type": kind, "method": method, "path": path, "query_string": b"", "headers": headers, "client": None}


async def test_disconnect_during_request_is_recorded_as_499(node: InProcessNode) -> None:
    location = await node.start_upload("a")

    async def receive() -> dict[str, Any]:
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        raise AssertionError(message)

    await node.app(_scope("http", "PATCH", location, [(b"content-length", b"9")]), receive, send)
    record = node.recorder.finished[-1]
    assert (record.status, record.route, record.client) == (CLIENT_CLOSED_REQUEST, "upload", "")


async def test_disconnect_during_response_is_recorded_as_499(node: InProcessNode) -> None:
    async def receive() -> dict[str, Any]:
        raise AssertionError("the application must not read a request body")

    async def send(message: Any) -> None:
        raise ConnectionResetError

    await node.app(_scope("http", "GET", "/v2/", []), receive, send)
    assert node.recorder.finished[-1].status == CLIENT_CLOSED_REQUEST


async def test_lifespan_is_acknowledged_and_websocket_is_closed(node: InProcessNode) -> None:
    incoming = ["lifespan.startup", "lifespan.shutdown"]
    sent = []

    async def receive() -> dict[str, Any]:
        return {"type": incoming.pop(0)}

    async def send(message: Any) -> None:
        sent.append(message["type"])

    await node.app({"type": "lifespan"}, receive, send)
    await node.app({"type": "websocket"}, receive, send)
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete", "websocket.close"]
