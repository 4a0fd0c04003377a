"""Access control in the local cluster: the user `admin`, and the role binding that lets anonymous clients in.

The resources have the owner "local", so `meridian apply --prune` leaves them alone. A resource that exists is never
overwritten. To get a new password for `admin`, delete `$MERIDIAN_DATA/admin-password` and run `meridian local up`.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import httpx

from consensus.state.read.resources import get_resource
from consensus.system import clock, entropy
from node.client.local_cluster import ADMIN, POLL_SECONDS, LocalClusterError
from node.config.loader import load
from node.local.cluster import LocalCluster, LocalRegion
from node.local.members import cluster_lock
from node.runtime.launch import API_SOCKET
from node.supervisor.handles import runtime_directory

ANONYMOUS_BINDING = "local-anonymous"
SETUP_SECONDS = 120.0
REQUEST_SECONDS = 30.0

_EVERYWHERE = {"repositories": ["**"]}
_ADMIN_RESOURCES: dict[tuple[str, str], Any] = {
    ("User", ADMIN): {},
    ("RoleBinding", f"user-{ADMIN}"): {"subjects": [f"user:{ADMIN}"], "role": "admin", **_EVERYWHERE},
}
_ANONYMOUS_RESOURCES: dict[tuple[str, str], Any] = {
    ("Role", ANONYMOUS_BINDING): {"actions": ["list", "pull", "push", "delete"]},
    ("RoleBinding", ANONYMOUS_BINDING): {"subjects": ["anonymous"], "role": ANONYMOUS_BINDING, **_EVERYWHERE},
}


def is_login_required(environ: Mapping[str, str]) -> bool:
    """Return whether AUTH is "required". Raises LocalClusterError if it has an unknown value."""
    if (value := environ.get("AUTH") or "optional") not in ("optional", "required"):
        raise LocalClusterError(f'AUTH: expected "optional" or "required", got {value!r}')
    return value == "required"


def is_set_up(cluster: LocalCluster, region: LocalRegion) -> bool:
    """Return whether `set_up` has run on the cluster that a ready region belongs to."""
    return bool(cluster.admin_password() and region.read_state(lambda txn: get_resource(txn, "User", ADMIN)))


def set_up(
    cluster: LocalCluster,
    regions: Sequence[LocalRegion],
    *,
    login_required: bool,
    pause: Callable[[], None] = lambda: time.sleep(POLL_SECONDS),
) -> str:
    """Create the missing resources, and wait until each of the ready `regions` issues tokens.

    Returns a line that tells the user who has access.

    Raises:
        LocalClusterError: a request failed, or a login is required and a region does not enforce that.
    """
    socket = runtime_directory(load(regions[0].directory.config_file, {})) / API_SOCKET
    new_client = partial(httpx.Client, timeout=REQUEST_SECONDS, trust_env=False)
    # Nothing here uses TLS, and `verify=False` saves the time to load the system's CAs.
    transport = partial(httpx.HTTPTransport, verify=False)
    with (
        new_client(base_url="http://localhost/api/v1", transport=transport(uds=str(socket))) as api,
        new_client(transport=transport()) as registry,
    ):
        send = partial(_send, api, pause)
        with cluster_lock(cluster.data):
            _create_resources(cluster, send, login_required=login_required)
        statuses = [
            _send(registry, pause, "GET", f"http://{region.address}/token", any_status=True).status_code
            for region in regions
        ]
    if 404 in statuses:
        problem = 'a region runs with auth.mode "none"; run `meridian local down`, and unset MERIDIAN_AUTH_MODE'
        if login_required:
            raise LocalClusterError(f"AUTH=required is not possible, because {problem}")
        return f"warning: {problem}"
    anonymous = "a login is required" if login_required else "anonymous clients may pull, push and delete"
    return f"access: {anonymous}; the password of the user {ADMIN} is in {cluster.password_file}"


def _create_resources(cluster: LocalCluster, send: Callable[..., httpx.Response], *, login_required: bool) -> None:
    wanted = _ADMIN_RESOURCES | ({} if login_required else _ANONYMOUS_RESOURCES)
    missing = [
        {"kind": kind, "name": name, "spec": spec}
        for (kind, name), spec in wanted.items()
        if send("GET", f"/resources/{kind}/{name}", missing_ok=True).is_error
    ]
    if missing:
        send("POST", "/apply", json={"resources": missing, "owner": "local"})
    if login_required:
        send("DELETE", f"/resources/RoleBinding/{ANONYMOUS_BINDING}", missing_ok=True)

    users = send("GET", "/users", params={"after": ADMIN[:-1]}).json()["items"]
    has_password = any(user["name"] == ADMIN and user["has_password"] for user in users)
    if not (has_password and cluster.admin_password()):
        # The file is written last, so an interrupted attempt is repeated.
        password = cluster.admin_password() or entropy.token_bytes(16).hex()
        send("PUT", f"/users/{ADMIN}/password", json={"password": password})
        cluster.save_admin_password(password)


def _send(
    client: httpx.Client,
    pause: Callable[[], None],
    method: str,
    url: str,
    *,
    missing_ok: bool = False,
    any_status: bool = False,
    **arguments: Any,
) -> httpx.Response:
    """Send an idempotent request, and repeat it for as long as the region is unavailable."""
    deadline = clock.monotonic() + SETUP_SECONDS
    problem = "no response"
    while clock.monotonic() < deadline:
        with contextlib.suppress(httpx.TransportError):
            response = client.request(method, url, **arguments)
            problem = f"{response.status_code} {response.text}"
            if response.status_code < 500:
                if response.is_success or any_status or (missing_ok and response.status_code == 404):
                    return response
                break
        pause()
    raise LocalClusterError(f"cannot set up access control: {method} {url}: {problem}")
