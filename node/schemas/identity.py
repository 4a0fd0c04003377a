"""The identity of a caller, which the management API returns and every page of the console shows."""

from __future__ import annotations

from node.schemas.base import Schema


class CallerIdentity(Schema, frozen=True):
    """The caller of a request.

    Attributes:
        username: The name with which the principal logs in, or "" if it is not an account.
        groups: Its groups, as subjects of role bindings.
        authentication: Whether the caller logged in. It is false on the node's socket and with auth.mode "none".
        actions: The actions that the caller is granted, on the cluster or on at least one repository.
        recent_login: Whether the login is recent enough to create keys, tokens and passwords.
    """

    principal: str
    username: str
    groups: tuple[str, ...]
    authentication: bool
    actions: tuple[str, ...] = ()
    recent_login: bool = True
