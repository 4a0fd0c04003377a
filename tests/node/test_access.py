"""Tests for the base class `Caller`, and for the authenticator of nodes without authentication."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from node.access import (
    ALL_REPOSITORIES,
    ANONYMOUS,
    UNRESTRICTED,
    Action,
    Caller,
    Forbidden,
    NoAuthentication,
    Unauthenticated,
)
from node.http.request import Request

APP = "team/app"


class PullOnlyCaller(Caller):
    """A caller that may only pull from one repository."""

    def __init__(self, name: str) -> None:
        self.name = name

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return action is Action.PULL and repositories == APP


@pytest.mark.parametrize("header", [None, b"Bearer invalid"])
async def test_without_authentication_every_caller_may_do_everything(header: bytes | None) -> None:
    caller = await NoAuthentication(UNRESTRICTED).authenticate(header, "192.0.2.1")
    assert NoAuthentication(UNRESTRICTED).try_authenticate(header, "192.0.2.1") is caller
    assert caller.name == ANONYMOUS
    assert all(caller.allows(action) and caller.allows(action, APP) for action in Action)


def test_request_has_no_permissions_until_it_is_authenticated() -> None:
    scope = {"method": "GET", "path": "/v2/", "query_string": b"", "headers": []}
    caller = Request(scope, AsyncMock(), AsyncMock()).caller

    for action in Action:
        assert not caller.allows(action, APP)
        assert not caller.allows_some(action)
        assert not caller.repository_filter(action)(APP)
    assert not caller.is_exempt_from_admission(APP)


def test_denial_is_unauthenticated_for_anonymous_and_forbidden_for_users() -> None:
    anonymous, alice = PullOnlyCaller(ANONYMOUS), PullOnlyCaller("user:alice")
    anonymous.authorize(Action.PULL, APP)
    with pytest.raises(Unauthenticated, match="required to push team/app"):
        anonymous.authorize(Action.PUSH, APP)
    with pytest.raises(Forbidden, match=r"user:alice lacks the permission push on team/app$"):
        alice.authorize(Action.PUSH, APP)
    with pytest.raises(Forbidden, match=r"user:alice lacks the permission list$"):
        alice.authorize_registry(Action.LIST)
    assert not alice.may_manage("Robot", "name", {})
