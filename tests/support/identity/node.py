"""A real node with authentication that may reach identity providers on loopback."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx

from chaos.harness.access import RBAC
from chaos.harness.node import NodeProcess
from tests.support.nodes import running_node


@contextmanager
def node_for_providers(directory: Path) -> Iterator[NodeProcess]:
    with running_node(directory, gateways=1, settings={**RBAC, "outbound.allowed_networks": ["127.0.0.1"]}) as node:
        yield node


def request_token(node: NodeProcess, **form: str) -> httpx.Response:
    """Request a token for team/app with the fields `username` and `password`, or with `refresh_token`."""
    form |= {"grant_type": "password" if "password" in form else "refresh_token", "access_type": "offline"}
    with node.client() as client:
        return client.post("/token", data={**form, "scope": "repository:team/app:pull,push"})


def may_push(node: NodeProcess, issued: httpx.Response) -> bool:
    """Return whether the access token in a response of `request_token` can start an upload to team/app."""
    assert issued.is_success, issued.text
    with node.client() as client:
        headers = {"Authorization": f"Bearer {issued.json()['access_token']}"}
        status = client.post("/v2/team/app/blobs/uploads/", headers=headers).status_code
    assert status in (202, 401, 403)
    return status == 202


def create_personal_token(node: NodeProcess, refresh_token: str) -> str:
    """Create a personal access token for the user of a session, and return its secret."""
    form = {"grant_type": "refresh_token", "refresh_token": refresh_token, "scope": "registry:api:*"}
    with node.client() as client:
        headers = {"Authorization": f"Bearer {client.post('/token', data=form).json()['access_token']}"}
        return str(client.post("/api/v1/tokens", json={"name": "laptop"}, headers=headers).json()["secret"])
