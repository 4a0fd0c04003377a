"""Authorization. Every route checks access here before it reveals anything about a repository."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from consensus.model.names import RepositoryName


class Action(StrEnum):
    """An operation that needs authorization.

    Without a repository, the action applies to the registry itself or to all of its repositories.
    """

    CONNECT = "connect"  # The API version check (GET /v2/), which `docker login` uses.
    LIST = "list"
    PULL = "pull"
    PUSH = "push"
    DELETE = "delete"
    INSPECT = "inspect"  # Reading the cluster's status, resources and events.
    MANAGE = "manage"  # Changing the cluster and its resources.


@dataclass(frozen=True, slots=True)
class Principal:
    """The caller's identity. `name` is None for an anonymous caller."""

    name: str | None


ANONYMOUS = Principal(None)


class AccessDenied(Exception):
    """Base class of authorization errors. The message never reveals whether the repository exists."""


class Unauthenticated(AccessDenied):
    """Anonymous callers may not perform the action, so the client must authenticate."""


class Forbidden(AccessDenied):
    """The authenticated principal may not perform the action."""


class AccessPolicy(Protocol):
    """The rules that decide which principal may perform which action."""

    def allows(self, principal: Principal, action: Action, repository: RepositoryName | None) -> bool:
        """Return whether the action is allowed. It runs on every request, so it must be fast and side-effect free."""


class AllowAllPolicy:
    """A policy that allows every action for every principal."""

    def allows(self, principal: Principal, action: Action, repository: RepositoryName | None) -> bool:
        """Return True."""
        return True


class Authorizer:
    """The access check that request handlers use, backed by the active policy."""

    def __init__(self, policy: AccessPolicy) -> None:
        self._policy = policy

    def allows(self, principal: Principal, action: Action, repository: RepositoryName | None) -> bool:
        """Return whether the action is allowed, without raising.

        Use this for optional behavior that is skipped when it is not allowed, such as mounting from another repository.
        """
        return self._policy.allows(principal, action, repository)

    def authorize(self, principal: Principal, action: Action, repository: RepositoryName | None) -> None:
        """Check that the action is allowed.

        Raises:
            Unauthenticated: the action is denied and the caller is anonymous.
            Forbidden: the action is denied and the caller is authenticated.
        """
        if self._policy.allows(principal, action, repository):
            return
        target = f" {repository}" if repository else ""
        if principal == ANONYMOUS:
            raise Unauthenticated(f"authentication is required to {action}{target}. Log in and retry.")
        raise Forbidden(f"access denied: you do not have permission to {action}{target}")
