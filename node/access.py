"""The access check that every route makes before it reveals anything about a repository.

This module defines the interface. `node.auth` implements it, and is used unless `auth.mode` is "none".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from consensus.model.globs import ANY_SEGMENT, first_segment
from consensus.model.projects import project_of, repositories_of
from consensus.model.shares import address_share, project_share

if TYPE_CHECKING:
    from consensus.model.names import Digest, RepositoryName

ANONYMOUS = "anonymous"
UPSTREAM_ACTOR = "system:upstream"  # The actor of the manifests and tags that a pull-through cache stores.
ALL_REPOSITORIES = "**"
IDENTITY_TOKEN = "<token>"  # noqa: S105 (The user name that marks a secret as a refresh token.)


class Action(StrEnum):
    """A permission that a route requires. Roles grant all of them except the first two."""

    PUBLIC = "public"  # The route needs no credentials.
    CONNECT = "connect"  # The route needs valid credentials, and no role.
    LIST = "list"  # Seeing a repository in the catalog.
    PULL = "pull"
    PULL_UNVERIFIED = "pull-unverified"  # Pulling an image that an admission policy blocks.
    PUSH = "push"
    DELETE = "delete"
    GRANT = "grant"  # Managing the resources of a project.
    AUDIT = "audit"
    INSPECT = "inspect"  # Reading the cluster's status and all of its resources.
    MANAGE = "manage"  # Changing the cluster and all of its resources.
    DRILL = "drill"  # Injecting faults that expire by themselves.


class AccessDenied(Exception):
    """Base class of access errors. The message never reveals whether a repository exists, and contains no secret."""


class Unauthenticated(AccessDenied):
    """The request needs credentials, and has none."""


class InvalidCredentials(Unauthenticated):
    """A password, key or token is wrong, has expired or has been revoked."""


class LoginTooOld(Unauthenticated):
    """The token is valid, but the request needs a more recent login. A key can renew its token to get one."""

    code = "LOGIN_TOO_OLD"


class Forbidden(AccessDenied):
    """The authenticated principal may not perform the action."""


class InsufficientScope(Forbidden):
    """The token does not cover the action, or the caller may not read the repository. The OCI API responds with 401."""


class RateLimited(Exception):
    """The caller has exceeded a rate limit, and may retry after `retry_seconds`. `caller` is set if it is known."""

    def __init__(self, reason: str, retry_seconds: int, caller: Caller | None = None) -> None:
        super().__init__(f"{reason}. Retry in {retry_seconds} s.")
        self.retry_seconds = retry_seconds
        self.caller = caller


class Caller:
    """The sender of a request, with its permissions. This base class allows nothing.

    Attributes:
        name: The principal, such as `user:alice`, `robot:ci` or `anonymous`.
        has_credentials: Whether the request has an Authorization header. An anonymous client can have a token too.
        key: The id of the robot key or personal access token with which the caller logged in, or "".
    """

    name = ANONYMOUS
    has_credentials = True
    key = ""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        """Return whether the action is allowed on a repository, or on every repository that matches a glob."""
        return False

    def allows_path(self, path: str) -> bool:
        """Return whether the caller may use a path of the management API without the permission of its operations."""
        return False

    def allows_with_new_token(self, action: Action, repositories: str) -> bool:
        """Return whether the action would be allowed if the scope of the caller's token covered it."""
        return self.allows(action, repositories)

    def allows_as_member(self, action: Action, repositories: str) -> bool:
        """Return whether the action is allowed by a role of the caller, and not only because it is public."""
        return self.allows(action, repositories)

    def allows_some(self, action: Action) -> bool:
        """Return whether the action is granted on at least one repository."""
        return self.allows(action)

    def share(self, client: str, repository: str = "") -> str:
        """Return the name of the share of queues and pools that a request uses (see `consensus.model.shares`).

        `client` is the `client_key` of the sender's address. `repository` is the one that the request acts on, if any.
        """
        return project_share(project_of(repository)) if repository else address_share(client)

    def granted_globs(self, action: Action) -> set[str]:
        """Return globs outside which the action is never allowed. Within them, `allows` decides."""
        return {ALL_REPOSITORIES}

    def repository_filter(self, *actions: Action) -> Callable[[str], bool]:
        """Return a test of whether any of the actions is allowed on a repository, for use on many names.

        It rejects the names in projects without a grant before it evaluates any rule.
        """
        segments = {first_segment(glob) for action in actions for glob in self.granted_globs(action)}

        def is_allowed(repository: str) -> bool:
            may_be_granted = ANY_SEGMENT in segments or repository.partition("/")[0] in segments
            return may_be_granted and any(self.allows(action, repository) for action in actions)

        return is_allowed

    def is_exempt_from_admission(self, repository: str) -> bool:
        """Return whether the caller may pull blocked images. Only a role grants that, so it needs authentication."""
        return False

    def may_act_as_mirror(self, repository: str) -> bool:
        """Return whether the caller may make changes that the mirrors of this registry do not pass on."""
        return self.allows(Action.DELETE, repository)

    def authorize(self, action: Action, repositories: str = ALL_REPOSITORIES) -> None:
        """Raise the result of `denial` unless the action is allowed."""
        if not self.allows(action, repositories):
            raise self.denial(action, repositories)

    def authorize_registry(self, action: Action) -> None:
        """Authorize a request of the OCI API that names no repository: the version check or the catalog."""
        self.authorize(action)

    def require_recent_login(self) -> None:
        """Raise LoginTooOld if the caller may not create a credential, which would outlast a stolen token."""

    def may_manage(self, kind: str, name: str, spec: Mapping[str, Any]) -> bool:
        """Return whether the caller may create, change and delete a resource with a qualified name and a valid spec."""
        return not self.why_not_manage(kind, name, spec)

    def why_not_manage(self, kind: str, name: str, spec: Mapping[str, Any]) -> str:
        """Return the reason why `may_manage` is false, or "" if it is true."""
        return "" if self.allows(Action.MANAGE) else "that needs the permission manage"

    def why_not_maintain(self, project: str) -> str:
        """Return why the caller is not a maintainer of a resource's project, or "" if it is one."""
        if not project:
            return (
                "a resource without a project needs an administrator; add `project:` to it (use --project in commands)"
            )
        if not self.allows(Action.GRANT, repositories_of(project)):
            return f"you do not maintain the project {project}"
        return ""

    def denial(self, action: Action, repositories: str) -> AccessDenied:
        """Return the error for an action that is not allowed."""
        target = "" if repositories == ALL_REPOSITORIES else f" {repositories}"
        if self.name == ANONYMOUS:
            purpose = "" if action is Action.CONNECT else f" to {action}{target}"
            return Unauthenticated(f"authentication is required{purpose}. Log in and retry.")

        on_target = f" on{target}" if target else ""
        return Forbidden(f"access denied: {self.name} lacks the permission {action}{on_target}")


class _UnrestrictedCaller(Caller):
    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return True


UNAUTHENTICATED = Caller()  # The caller of a request until it has been authenticated.
UNRESTRICTED: Caller = _UnrestrictedCaller()  # It has every permission, so it must never be a default value.


class SystemCaller(_UnrestrictedCaller):
    """A part of the registry that an administrator has configured, such as a controller. It has every permission."""

    def __init__(self, component: str) -> None:
        self.name = f"system:{component}"

    def share(self, client: str, repository: str = "") -> str:
        """Return the component's own share."""
        return self.name


SOCKET_USER = SystemCaller("socket")  # The caller on a node's Unix socket, which the file's permissions protect.


class ReadGrant(NamedTuple):
    """The proof that a read was authorized. Only `node.registry.checks` creates one.

    Attributes:
        blob: The blob that may be opened, or None if the grant is for a manifest or a repository.
        warning: The admission policies that a manifest does not meet and that do not block this read, or "".
    """

    repository: RepositoryName
    blob: Digest | None
    warning: str

    @property
    def digest(self) -> Digest:
        """The digest of the blob that may be opened."""
        assert self.blob, "the grant is not for a blob"
        return self.blob


class Authenticator(Protocol):
    """The source of each request's `Caller`. `header` is the Authorization header, and `address` the client's IP."""

    async def authenticate(
        self,
        header: bytes | None,
        address: str,
        *,
        is_blob_pull: bool = False,
        is_repeat: bool = False,
        continues_upload: bool = False,
        counts_anonymous: bool = True,
    ) -> Caller:
        """Return the caller, with the permissions that are in force in the cluster now.

        `is_repeat` means that the request was authenticated before, and is not counted against rate limits again.
        `continues_upload` means that the header was valid when the work began, so its token may have expired.
        Without `counts_anonymous`, rate limits do not apply to a request that lacks valid credentials.

        Raises:
            InvalidCredentials, RateLimited: the request must be refused.
            RegistryError: the rules cannot be confirmed to be current, or an identity provider is unavailable.
        """

    def try_authenticate(self, header: bytes | None, address: str) -> Caller | None:
        """Return the result of `authenticate` if it needs no waiting and raises no error, or else None.

        The request is not counted against rate limits. Call `record_request` if it is served without `authenticate`.
        """

    def record_request(self, caller: Caller, address: str) -> None:
        """Count a request against the rate limits."""

    def check_rate_limits(self, caller: Caller, address: str) -> None:
        """Raise RateLimited if a request would be refused now. This counts nothing."""


class NoAuthentication:
    """The authenticator for `auth.mode = "none"`. It ignores credentials, and returns the same caller for everyone."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def authenticate(
        self,
        header: bytes | None,
        address: str,
        *,
        is_blob_pull: bool = False,
        is_repeat: bool = False,
        continues_upload: bool = False,
        counts_anonymous: bool = True,
    ) -> Caller:
        """Return the caller."""
        return self._caller

    def try_authenticate(self, header: bytes | None, address: str) -> Caller | None:
        """Return the caller."""
        return self._caller

    def record_request(self, caller: Caller, address: str) -> None:
        """Do nothing."""

    def check_rate_limits(self, caller: Caller, address: str) -> None:
        """Do nothing."""
