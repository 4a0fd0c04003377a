"""The HTTP client of an account, for the run with a hostile project."""

from __future__ import annotations

import base64
import json
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from chaos.harness import oci
from chaos.harness.images import IMAGE_INDEX, digest_of

TIMEOUT_SECONDS = 60.0


class AccountClient:
    """Sends requests to the nodes at `addresses`, each on a new connection. It is anonymous without `credentials`."""

    def __init__(self, addresses: list[str], credentials: tuple[str, str] | None = None) -> None:
        self.addresses = addresses
        self.headers: dict[str, str] = {}
        if credentials:
            self.headers["authorization"] = f"Basic {base64.b64encode(':'.join(credentials).encode()).decode()}"

    def connect(self, number: int = 0) -> HTTPConnection:
        """Return a connection to the node that `number` selects."""
        return HTTPConnection(self.addresses[number % len(self.addresses)], timeout=TIMEOUT_SECONDS)

    def send(self, request: oci.Request, number: int = 0) -> tuple[int, bytes]:
        """Send a request to the node that `number` selects, and return the status and the body of the response."""
        with closing(self.connect(number)) as connection:
            response = oci.open_response(connection, request.with_headers(self.headers))
            return response.status, response.read()

    def call(self, request: oci.Request, number: int = 0) -> bytes:
        """Send a request, and return the body of the response.

        Raises:
            UnexpectedStatus: the request did not succeed.
        """
        status, body = self.send(request, number)
        if status != request.success:
            raise oci.UnexpectedStatus(f"{request} returned {status}: {body[:300]!r}")
        return body

    def create_robot(self, project: str, name: str) -> AccountClient:
        """Create a robot that may write to a project, with a role binding of the same name, and return its client."""
        member = {"subjects": [f"robot:{project}/{name}"], "role": "writer"}
        self.call(apply(resource("Robot", name, {}, project), resource("RoleBinding", name, member, project)))
        key = json.loads(self.call(api("POST", f"/robots/{name}/keys", project=project)))
        return AccountClient(self.addresses, (key["username"], key["secret"]))


def api(method: str, path: str, **fields: Any) -> oci.Request:
    """Return a management request. `path` is relative to /api/v1, and `fields` form the body or the query."""
    target = f"/api/v1{path}"
    if method in ("POST", "PUT"):
        return oci.Request(method, target, 200, {"content-type": "application/json"}, json.dumps(fields).encode())
    return oci.Request(method, oci.target_of(target, **fields), 200)


def resource(kind: str, name: str, spec: dict[str, Any], project: str = "") -> dict[str, Any]:
    """Return the document of a resource."""
    return {"kind": kind, "name": name, "project": project, "spec": spec}


def apply(*documents: dict[str, Any]) -> oci.Request:
    """Return the request that applies resources."""
    return api("POST", "/apply", resources=documents)


def put_index(repository: str, content: bytes, *tags: str) -> oci.Request:
    """Return the request that pushes an index by its digest."""
    return oci.put_manifest(repository, digest_of(content), content, IMAGE_INDEX, tags=tags)
