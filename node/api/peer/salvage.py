"""The list of events on the peer listener, for `meridian admin salvage` on another member's machine.

That listener is the only one that every member is known to reach. It has authenticated the caller as a member, which
can already read the events through the log.
"""

from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send

from node.management.operation import PREFIX

_EVENTS_PATH = f"{PREFIX}/events"


def with_salvage(peer: ASGIApp, management: ASGIApp) -> ASGIApp:
    """Return an application that passes the requests for events to `management`, and all others to `peer`."""

    def dispatch(scope: Scope, receive: Receive, send: Send) -> Any:
        app = management if scope.get("path") == _EVENTS_PATH else peer
        return app(scope, receive, send)

    return dispatch
