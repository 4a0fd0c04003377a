"""Access to the clients' APIs through the peer listener, for `meridian admin salvage` on another member's machine.

That listener is the only one that every member is known to reach. It has authenticated the caller as a member, which
can already make any of these changes through the log.
"""

from __future__ import annotations

from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send

from node.management.operation import PREFIX

SALVAGE_HEADER = "meridian-salvage"

_HEADER = (SALVAGE_HEADER.encode(), b"1")
_PATHS = ("/v2/", f"{PREFIX}/events", f"{PREFIX}/resources/", f"{PREFIX}/repository-descriptions/")


def with_salvage(peer: ASGIApp, clients: ASGIApp) -> ASGIApp:
    """Return an application that passes the requests of a salvage to `clients`, and all others to `peer`."""

    def dispatch(scope: Scope, receive: Receive, send: Send) -> Any:
        is_salvage = scope.get("path", "").startswith(_PATHS) and _HEADER in scope["headers"]
        return (clients if is_salvage else peer)(scope, receive, send)

    return dispatch
