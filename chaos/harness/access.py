"""Sets up accounts on real nodes that have authentication, through the node's unrestricted Unix socket."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from chaos.harness.node import NodeProcess, Settings

RBAC: Settings = {"auth.mode": "rbac"}


def binding(name: str, subject: str, role: str, *repositories: str, effect: str = "allow") -> dict[str, Any]:
    """Return the document of a role binding, by default on all repositories."""
    spec = {"subjects": [subject], "role": role, "repositories": list(repositories or ["**"]), "effect": effect}
    return {"kind": "RoleBinding", "name": name, "spec": spec}


def call(node: NodeProcess, method: str, path: str, **fields: Any) -> Any:
    """Send a management request that must succeed, and return its response. `path` is relative to /api/v1."""
    with node.api_client() as client:
        arguments: dict[str, Any] = {"json" if method in ("POST", "PUT") else "params": fields}
        response = client.request(method, path, **arguments)
    assert response.is_success, response.text
    return response.json()


def apply(node: NodeProcess, *documents: dict[str, Any]) -> None:
    """Apply resources."""
    call(node, "POST", "/apply", resources=documents)


def create_robot(node: NodeProcess, name: str, role: str, repositories: Sequence[str] = ()) -> tuple[str, str]:
    """Create a robot with the binding `robot-NAME`, and return its user name and secret."""
    robot = {"kind": "Robot", "name": name, "spec": {}}
    apply(node, robot, binding(f"robot-{name}", f"robot:{name}", role, *repositories))
    key = call(node, "POST", f"/robots/{name}/keys")
    return key["username"], key["secret"]


def create_user(node: NodeProcess, name: str, role: str, repositories: Sequence[str] = ()) -> tuple[str, str]:
    """Create a user with the binding `user-NAME`, and return its user name and password."""
    apply(
        node, {"kind": "User", "name": name, "spec": {}}, binding(f"user-{name}", f"user:{name}", role, *repositories)
    )
    call(node, "PUT", f"/users/{name}/password", password=f"the password of {name}")
    return name, f"the password of {name}"
