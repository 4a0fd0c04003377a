"""The steps that every management request goes through: routing, parsing, authorization, limits and errors."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import apsw
import httpx
import msgspec
import pytest

from consensus.errors import LogFull, LogUnavailable
from node.access import ALL_REPOSITORIES, Action, Caller
from node.api.management import app, slots
from node.errors import StateUnconfirmed
from node.features.loaded import OPERATIONS
from node.management.operation import PREFIX, Operation
from node.resources.service import ResourceService
from tests.support.management import ManagedNode, api_client, document, drill_summary, managed_node, problems
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("quick_usage_reports")]

JSON_TYPE = {"content-type": "application/json"}
STREAM = {"accept": "text/event-stream"}
CONTRADICTION = {"rules": [{"name": "a", "repositories": ["**"], "regions": ["eu"], "slo": 0.9}]}
NO_ROLE = (Action.PUBLIC, Action.CONNECT)
# A valid value for each required field of any operation.
FIELDS: dict[str, Any] = {
    "content": "YQ==",
    "disabled": True,
    "feeds": [{"origin": "all.zip", "parts": [], "records": {}}],
    "repository": "team/app",
    "repositories": "team/app",
    "reference": "v1",
    "old_reference": "v1",
    "tag": "v1",
    "tags": "v1",
    "digest": f"sha256:{'0' * 64}",
    "digests": f"sha256:{'0' * 64}",
    "kind": "ClusterSettings",
    "name": "default",
    "spec": {},
    "policy": {},
    "member": "eu-1",
    "region": "eu",
    "faults": ["isolate"],
    "seconds": 1,
    "index": 1,
    "run": 1,
    "pulls": [],
    "after": "latest",
    "id": "0" * 24,
    "user": "alice",
    "subject": "user:alice",
    "password": "a long password",
    "action": "pull",
    "provider": "corp",
    "code_challenge": "c" * 43,
    "redirect_uri": "http://127.0.0.1/callback",
    "state": "state",
    "images": [{"source": "team/app:v1", "target": "team/other"}],
    "scenario": "region-loss",
    "progress": {"drill": "region-loss"},
    "report": drill_summary(),
    "resources": [document("ClusterSettings", "default")],
}


@dataclass
class UserWithoutRoles(Caller):
    """A caller that has logged in and may do nothing else. It records the checks that it fails."""

    name: str = "user:nobody"
    checks: list[tuple[Action, str]] = field(default_factory=list)

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        if action is not Action.CONNECT:
            self.checks.append((action, repositories))
        return action is Action.CONNECT


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir) as api:
        yield api


async def call(client: httpx.AsyncClient, operation: Operation[Any, Any], **headers: str) -> httpx.Response:
    """Send a well-formed request for an operation."""
    body = {name: FIELDS[name] for name in operation.request_type.__struct_fields__ if name in FIELDS}
    if operation.name == "create_personal_token":
        body["repositories"] = [FIELDS["repositories"]]
    if operation.name == "set_project_member":
        body["role"] = "reader"
    if operation.name == "rename_repository":
        body["target"] = "team/renamed"
    if operation.name in ("delete_tags", "restore_tags"):
        body["tags"] = [{"repository": "team/app", "tag": "v1"}]
    if operation.name == "pin_images":
        body["images"] = [{"repository": "team/app", "reference": "v1"}]
    if operation.name == "block_image":
        body["reason"] = "It leaks a key."
    if operation.name == "preview_admission_draft":
        body = {"spec": {"repositories": ["**"], "expression": "true"}}
    path = operation.path.removeprefix(PREFIX).format(**FIELDS, project="team")
    if operation.has_body:
        return await client.request(operation.method, path, json=body, headers=headers)
    required = {each.name for each in msgspec.structs.fields(operation.request_type) if each.required}
    query = {name: body[name] for name in required.difference(operation.path_parameters)}
    query |= {"package": "openssl"} if operation.name == "search_contents" else {}
    return await client.request(operation.method, path, params=query, headers=headers)


async def test_every_operation_checks_its_permission_before_it_acts(data_dir: Path) -> None:
    caller = UserWithoutRoles()
    async with managed_node(data_dir, caller=caller) as api:
        await api.node.push_image("team/app", "v1")
        api.services.stop_streams()  # A stream that is wrongly allowed then ends, so that the test fails at once.
        applied = api.services.state.applied()
        for operation in (each for each in OPERATIONS if each.permission not in NO_ROLE):
            for headers in ({}, STREAM):
                assert problems(await call(api.client, operation, **headers), 403), operation.name
                repository = "team/app" if "repository" in operation.path_parameters else ALL_REPOSITORIES
                delegated = [(operation.delegated, ALL_REPOSITORIES)] if operation.delegated else []
                assert caller.checks == [*delegated, (operation.permission, repository)], operation.name
                caller.checks.clear()
        assert api.services.state.applied() == applied
        async with api_client(api.socket_app) as client:
            for operation in OPERATIONS:
                assert (await call(client, operation)).status_code in {operation.status, 404, 409}, operation.name
        assert caller.checks == []


async def test_request_is_authorized_before_it_is_parsed(data_dir: Path) -> None:
    async with managed_node(data_dir, caller=UserWithoutRoles()) as api:
        assert problems(await api.client.post("/apply", content=b"not JSON"), 403)
        assert problems(await api.client.get("/resources?limit=0"), 403)


def test_no_operation_that_can_write_needs_only_a_read_permission() -> None:
    writers = [each for each in OPERATIONS if each.method != "GET"]
    assert {each.permission for each in writers} <= {Action.MANAGE, Action.DRILL, Action.PUSH, Action.DELETE, *NO_ROLE}
    assert {each.delegated for each in writers} <= {None, Action.GRANT, Action.PUSH, Action.DELETE}
    assert {each.name for each in writers if each.permission in NO_ROLE} == {
        *("start_authorization", "start_device_login", "log_out"),  # These concern only the caller's own account.
        *("set_password", "create_personal_token", "delete_personal_token"),
    }


@pytest.mark.parametrize("path", ["/unknown", "/kinds/", "/resources/a/b/c", "http://localhost/api/v2/kinds"])
async def test_unknown_path_is_404(api: ManagedNode, path: str) -> None:
    assert "/api/v1/openapi.json" in problems(await api.client.get(path), 404)[""]


async def test_unknown_method_is_405_with_all_methods_of_the_path(api: ManagedNode) -> None:
    response = await api.client.post("/resources/ClusterSettings/default", json={})
    assert problems(response, 405)
    assert {*response.headers["allow"].split(", ")} == {"GET", "HEAD", "PUT", "DELETE"}
    assert problems(await api.client.get("/apply"), 405)
    assert (await api.client.head("/kinds")).status_code == 200


@pytest.mark.parametrize("content_type", ["", "text/plain", "application/x-www-form-urlencoded", "application/jsonp"])
async def test_body_must_be_declared_as_json(api: ManagedNode, content_type: str) -> None:
    body = b'{"resources": []}'
    assert problems(await api.client.post("/apply", content=body, headers={"content-type": content_type}), 415)
    response = await api.client.post(
        "/apply", content=body, headers={"content-type": "Application/JSON; charset=utf-8"}
    )
    assert response.status_code == 200


@pytest.mark.parametrize(
    "body", [b"", b"{", b"[]", b"null", b'{"\xff": 1}', b'{"a": "\\ud800"}', b'{"a":' + b"[" * 100_000], ids=len
)
async def test_body_must_be_a_json_object(api: ManagedNode, body: bytes) -> None:
    assert "not a JSON object" in problems(await api.client.post("/apply", content=body, headers=JSON_TYPE))[""]


async def test_body_is_limited_in_size(api: ManagedNode) -> None:
    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield b" " * 65536

    largest = b'{"resources": []}'.ljust(app.MAX_BODY_BYTES)
    assert (await api.client.post("/apply", content=largest, headers=JSON_TYPE)).status_code == 200
    assert problems(await api.client.post("/apply", content=largest + b" ", headers=JSON_TYPE), 413)
    assert problems(await api.client.post("/apply", content=endless(), headers=JSON_TYPE), 413)


async def test_body_is_limited_in_time(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stalled() -> AsyncIterator[bytes]:
        yield b"{"
        await asyncio.Event().wait()

    monkeypatch.setattr(app, "BODY_TIMEOUT_SECONDS", 0.01)
    assert "did not arrive" in problems(await api.client.post("/apply", content=stalled(), headers=JSON_TYPE))[""]


async def test_malformed_request_names_the_field(api: ManagedNode, subtests: pytest.Subtests) -> None:
    cases: list[tuple[str, object, str, str]] = [
        ("GET /resources?limt=1", None, "limt", "unknown field; did you mean limit?"),
        ("GET /resources?limit=0", None, "limit", ">= 1"),
        ("GET /resources?limit=1001", None, "limit", "<= 1000"),
        ("GET /resources?limit=many", None, "limit", "expected int"),
        ("GET /resources?limit=1&limit=2", None, "limit", "repeated"),
        ("GET /resources/ClusterSettings?kind=Quota", None, "kind", "differs"),
        ("DELETE /resources/ClusterSettings/default?dryrun=true", None, "dryrun", "did you mean dry_run?"),
        ("POST /apply?dry_run=true", {"resources": []}, "dry_run", "no query parameters"),
        ("POST /apply", {"resources": [], "dryRun": True}, "dryRun", "did you mean dry_run?"),
        ("POST /apply", {"resources": [], "dry_run": "true"}, "dry_run", "expected bool"),
        ("POST /apply", {}, "resources", "required"),
        ("POST /apply", {"resources": [{"kind": "A", "name": "a"}]}, "resources[0].spec", "required"),
        ("POST /replication/policy/plan", {"policy": CONTRADICTION}, "policy.rules[0]", "slo requires deadline"),
        ("PUT /resources/ReplicationRule/a", {"name": "b", "spec": {}}, "name", "differs"),
    ]

    for request_line, body, name, message in cases:
        with subtests.test(repr(request_line)):
            method, path = request_line.split()
            assert message in problems(await api.client.request(method, path, json=body))[name]


async def test_too_many_requests_wait_and_then_get_429(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    release = asyncio.Event()
    apply = ResourceService.apply
    running = []

    async def slow_apply(*arguments: Any, **options: Any) -> Any:
        running.append(arguments)
        await release.wait()
        return await apply(*arguments, **options)

    monkeypatch.setattr(ResourceService, "apply", slow_apply)
    async with asyncio.TaskGroup() as group, api_client(api.socket_app) as socket_client:
        posts = [api.client.post("/apply", json={"resources": []}) for _ in range(slots.MAX_REQUESTS + 1)]
        tasks = [*map(group.create_task, posts)]
        await until(lambda: len(running) == slots.MAX_REQUESTS)
        monkeypatch.setattr(slots, "MAX_WAIT_SECONDS", 0)
        refused = await api.client.get("/kinds")
        assert problems(refused, 429)
        assert refused.headers["retry-after"] == "1"
        assert (await socket_client.get("/kinds")).status_code == 200
        release.set()
    assert {task.result().status_code for task in tasks} == {200}
    await api.get("/kinds")


async def test_streams_have_their_own_limit(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "MAX_STREAMS", 2)
    monkeypatch.setattr(slots, "MAX_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(slots, "MAX_REQUESTS", 1)
    async with asyncio.TaskGroup() as group, asyncio.timeout(30):
        tasks = [group.create_task(api.client.get("/events", headers=STREAM)) for _ in range(2)]
        await until(lambda: api.node.recorder.started == 2)
        assert "streams" in problems(await api.client.get("/events", headers=STREAM), 429)[""]
        await api.get("/events")
        api.services.stop_streams()
    assert {task.result().status_code for task in tasks} == {200}
    assert (await api.client.get("/events", headers=STREAM)).status_code == 200


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (LogUnavailable("no leader"), "no leader. A change may or may not have taken effect."),
        (LogFull("the disk is full"), "the disk is full"),
        (StateUnconfirmed("no leader"), "cannot confirm"),
        (apsw.IOError("/private/path"), "see its log"),
        (OSError("/private/path"), "see its log"),
    ],
)
async def test_failure_of_the_node_is_503(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, error: Exception, message: str
) -> None:
    async def fail(_: object) -> None:
        raise error

    monkeypatch.setattr(api.services.proposer, "propose", fail)
    response = await api.try_apply(document("ClusterSettings", "default"))
    assert message in problems(response, 503)[""]
    assert response.headers["retry-after"] == "1"
    assert "/private" not in response.text


async def test_every_response_is_uncached_and_recorded(api: ManagedNode) -> None:
    for path in ("/kinds", "/openapi.json", "/resources/Nothing"):
        headers = (await api.client.get(path)).headers
        assert (headers["cache-control"], headers["x-content-type-options"]) == ("no-store", "nosniff")
        assert headers["x-request-id"]
    recorded = [(record.route, record.status) for record in api.node.recorder.finished]
    assert recorded == [("api_list_kinds", 200), ("api_openapi", 200), ("api_list_resources", 404)]
