"""The limits on the writes to the log that need only a login, such as a logout.

Each type of write has its own allowance, so that a thief who uses up one cannot prevent a revocation with another.
"""

from __future__ import annotations

from enum import StrEnum

from node.access import RateLimited
from node.auth.throttle import Rate, Throttle

ACCOUNT_WRITES = Rate(seconds=300.0, burst=20)  # For each account, type of write and node.


class AccountWriteType(StrEnum):
    """The writes that an account without a role can repeat. Each value completes the message "too many"."""

    LOGOUT = "logouts"
    LOGOUT_EVERYWHERE = "logouts from all sessions"
    NEW_TOKEN = "new personal access tokens"  # noqa: S105  # This also bounds their revocations.
    NEW_PASSWORD = "changes of the password"  # noqa: S105
    IDENTITY_CHANGE = "logins with another name or other groups"
    PROVIDER_CHECK = "recorded checks with the identity provider"
    SINGLE_USE_TOKEN = "new refresh tokens of the identity provider"  # noqa: S105


def count_write(throttle: Throttle, principal: str, write_type: AccountWriteType) -> None:
    """Take a write from an account's allowance, or raise RateLimited."""
    key = f"write {write_type.name} {principal}"
    if seconds := throttle.delay(key, ACCOUNT_WRITES):
        raise RateLimited(f"too many {write_type} for {principal}", seconds)
    throttle.charge(key, ACCOUNT_WRITES)
