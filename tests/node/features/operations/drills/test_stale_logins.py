"""A region that a drill has isolated misses revocations. A revoked caller must not stop the drill through it."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from node.auth.authenticator import RbacAuthenticator
from node.auth.state import AccessState
from node.errors import StateUnconfirmed
from node.features.loaded import OPERATIONS
from node.features.operations.drills import api
from node.features.operations.drills.forwarding import forward
from node.management.services import Services
from node.metadata.lease_reads import read_options
from tests.support.access import SecuredNode
from tests.support.management import drill_progress


async def isolate(node: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeze the state that logins use. The node also plays the other region, with its current state."""
    frozen = await node.services.read(node.services.access.load)

    async def stale_state(_: RbacAuthenticator) -> AccessState:
        options = read_options.get()
        if options is None or options.never_stale:
            raise StateUnconfirmed("there is no quorum")
        return frozen

    async def forward_to_itself(services: Services, run_id: str, *, stop: bool) -> object:
        membership = SimpleNamespace(members=[SimpleNamespace(name="other", region="other")])
        fakes: dict[str, Any] = {
            "members": SimpleNamespace(membership=membership),
            "cluster": SimpleNamespace(call=lambda _, call, request: call.handler(node.services, request)),
        }
        return await forward(replace(services, **fakes), run_id, stop=stop)

    monkeypatch.setattr(RbacAuthenticator, "state", stale_state)
    monkeypatch.setattr(api, "has_fault", lambda _: True)
    monkeypatch.setattr(api, "forward", forward_to_itself)


def test_no_other_write_accepts_a_stale_login() -> None:
    assert [operation.name for operation in OPERATIONS if operation.stale_login] == ["stop_drill"]


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", "/auth/signing-keys", {"revoke": False}, 200),
        ("POST", "/auth/signing-keys", {"revoke": True}, 503),
        ("PUT", "/users/sre/password", {"password": "another long password"}, 503),
        ("DELETE", "/resources/RoleBinding/user-sre", None, 503),
    ],
    ids=["rotated key", "revoked key", "new password", "lost role"],
)
async def test_only_a_session_that_is_still_valid_stops_a_drill(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, *, method: str, path: str, body: object, status: int
) -> None:
    await secured.admin.client.put("/drill-runs/a", json={"progress": drill_progress()})
    user = await secured.user("sre", "admin")
    session, _ = await secured.log_in(user)
    scoped = await secured.bearer(user, "repository:app:pull")
    await isolate(secured, monkeypatch)
    (await secured.admin.client.request(method, path, json=body)).raise_for_status()

    assert (await secured.call(scoped, "POST", "/drill-runs/a/stop")).status_code == 403
    assert (await secured.call(session, "POST", "/drill-runs/a/stop")).status_code == status
    assert bool((await secured.admin.get("/drill-runs/a"))["stopped_by"]) == (status == 200)


async def test_the_token_of_a_runner_keeps_the_limits_and_the_session_of_its_user(secured: SecuredNode) -> None:
    async def runner_of(headers: dict[str, str]) -> dict[str, str]:
        assert secured.services.logins
        caller: Any = await secured.services.authenticator.authenticate(headers["authorization"].encode(), "192.0.2.1")
        return {"authorization": f"Bearer {await secured.services.logins.issue_for_job(caller, 3600)}"}

    user = await secured.user("sre", "admin")
    token = (await secured.call(user, "POST", "/tokens", name="drills", actions=["drill"])).json()
    limited, _ = await secured.log_in(("sre", token["secret"]))
    assert (await secured.call(await runner_of(limited), "GET", "/auth/identity")).json()["actions"] == ["drill"]

    session, _ = await secured.log_in(user)
    runner = await runner_of(session)
    assert (await secured.refresh(runner["authorization"].removeprefix("Bearer "))).status_code == 401
    await secured.call(session, "POST", "/auth/logout")
    assert (await secured.call(runner, "GET", "/auth/identity")).status_code == 401
