"""The result of a login at an external identity provider."""

from __future__ import annotations

from dataclasses import dataclass, field

from node.access import InvalidCredentials
from node.schemas.base import Schema


@dataclass(frozen=True, slots=True)
class ExternalIdentity:
    """A user as a provider reports it.

    Attributes:
        subject: The provider's stable id of the user, which is never given to another user.
        groups: The names of the user's groups.
        refresh_token: An OIDC provider's token with which the login can be checked again, or "".
        has_unknown_groups: Whether `groups` may be incomplete, for example because the user has withheld a scope.
        password_version: A text that changes with the user's password in a directory.
        is_public_account: Whether anyone can get an account at the provider, so that a login alone proves nothing.
        has_single_use_token: Whether the provider invalidates `refresh_token` when it is used.
    """

    subject: str
    username: str
    groups: tuple[str, ...]
    refresh_token: str = field(default="", repr=False)
    has_unknown_groups: bool = False
    password_version: str = ""
    is_public_account: bool = False
    has_single_use_token: bool = field(default=False, compare=False)


class AccountRefused(InvalidCredentials):
    """The client has proved who it is, but its account may not log in. The client may therefore see the reason."""


class RefreshTokenUnknown(InvalidCredentials):
    """A provider that keeps one refresh token for each user has refused one, which a newer token may have replaced."""


class DeviceAuthorization(Schema, frozen=True):
    """A device login that waits for the user's approval (RFC 8628, section 3.2). Times are in seconds."""

    device_code: str
    user_code: str
    verification_uri: str
    verification_uri_complete: str
    expires_in: int
    interval: int


class AuthorizationPending(Exception):
    """The user has not approved a device login yet. `code` is "authorization_pending" or "slow_down"."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code
