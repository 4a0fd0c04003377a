"""Decides from the attributes of a directory's entry whether its account and its password are still valid.

The attributes are those of OpenLDAP's password policy (slapo-ppolicy), of shadow accounts (RFC 2307), of Active
Directory (MS-ADTS), and the lock of 389 Directory Server. An absent attribute restricts nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

from ldap3.protocol.formatters.formatters import format_time

Attributes = Mapping[str, Sequence[bytes]]

_CHANGE_ATTRIBUTES = ("pwdChangedTime", "pwdLastSet", "shadowLastChange")
_LOCK_TIME = "pwdAccountLockedTime"
_COMPUTED_FLAGS = "msDS-User-Account-Control-Computed"
ACCOUNT_ATTRIBUTES = (
    *_CHANGE_ATTRIBUTES,
    *(_LOCK_TIME, "pwdStartTime", "pwdEndTime", "pwdReset", "pwdLastSuccess", "pwdPolicySubentry"),
    *("shadowExpire", "shadowMax"),
    *("userAccountControl", _COMPUTED_FLAGS, "accountExpires"),
    "nsAccountLock",
)
POLICY_ATTRIBUTES = ("pwdMaxAge", "pwdMaxIdle", "pwdLockoutDuration")

_PERMANENT_LOCK = b"000001010000Z"
_DAY_SECONDS = 86_400
_WINDOWS_EPOCH = -11_644_473_600  # The start of the year 1601.
_WINDOWS_TICKS_PER_SECOND = 10**7

# The flags of Active Directory.
_DISABLED = 0x2
_LOCKED_OUT = 0x10
_PASSWORD_NEVER_EXPIRES = 0x1_0000
_PASSWORD_EXPIRED = 0x80_0000


def why_invalid(entry: Attributes, policy: Attributes | None, now: int) -> str:
    """Return why the user may not log in at the Unix time `now`, in seconds, or "".

    `policy` has the attributes of the user's password policy, and is empty if that is unknown. It is None after a
    successful bind, in which the directory has applied the policy itself.
    """
    try:
        reason = _why_account_invalid(entry, now) or _why_password_invalid(entry, now)
        if reason or policy is None:
            return reason
        return _why_policy_refuses(entry, policy, now)
    except ValueError:
        return "the account has a malformed time or number"


def password_version(entry: Attributes) -> str:
    """Return a text that changes whenever the directory records a new password."""
    values = [_value(entry, name) for name in _CHANGE_ATTRIBUTES]
    return b",".join(values).decode(errors="replace")[:100]


def _why_account_invalid(entry: Attributes, now: int) -> str:
    flags = _flags(entry)
    if flags & _DISABLED or _is_true(entry, "nsAccountLock"):
        return "the account is disabled"
    if flags & _LOCKED_OUT or _value(entry, _LOCK_TIME) == _PERMANENT_LOCK:
        return "the account is locked"

    start = _time(entry, "pwdStartTime")
    if start is not None and now < start:
        return "the account is not valid yet"

    ends = [_time(entry, "pwdEndTime")]
    if (days := _number(entry, "shadowExpire")) >= 0:
        ends.append(days * _DAY_SECONDS)
    if (ticks := _number(entry, "accountExpires")) > 0:
        ends.append(_WINDOWS_EPOCH + ticks // _WINDOWS_TICKS_PER_SECOND)
    has_ended = any(end is not None and end <= now for end in ends)
    return "the account has expired" if has_ended else ""


def _why_password_invalid(entry: Attributes, now: int) -> str:
    flags = _flags(entry)
    changed_day = _number(entry, "shadowLastChange")
    is_reset_in_windows = _number(entry, "pwdLastSet") == 0 and not flags & _PASSWORD_NEVER_EXPIRES
    if _is_true(entry, "pwdReset") or changed_day == 0 or is_reset_in_windows:
        return "the password must be changed"

    max_days = _number(entry, "shadowMax")
    is_too_old = changed_day > 0 and max_days > 0 and now // _DAY_SECONDS > changed_day + max_days
    return "the password has expired" if is_too_old or flags & _PASSWORD_EXPIRED else ""


def _why_policy_refuses(entry: Attributes, policy: Attributes, now: int) -> str:
    def has_elapsed(start_attribute: str, duration_attribute: str) -> bool:
        start = _time(entry, start_attribute)
        seconds = _number(policy, duration_attribute)
        return start is not None and seconds > 0 and start + seconds <= now

    # OpenLDAP leaves the time of a lockout in the entry until the next bind.
    is_locked_out = _value(entry, _LOCK_TIME) and not has_elapsed(_LOCK_TIME, "pwdLockoutDuration")
    if is_locked_out or has_elapsed("pwdLastSuccess", "pwdMaxIdle"):
        return "the account is locked"
    return "the password has expired" if has_elapsed("pwdChangedTime", "pwdMaxAge") else ""


def _value(entry: Attributes, name: str) -> bytes:
    values = entry.get(name)
    return values[0] if values else b""


def _is_true(entry: Attributes, name: str) -> bool:
    return _value(entry, name).upper() == b"TRUE"


def _number(entry: Attributes, name: str) -> int:
    """Return an integer attribute, or -1 if it is absent, which is also how shadow accounts write "no limit"."""
    return int(_value(entry, name) or -1)


def _flags(entry: Attributes) -> int:
    return int(_value(entry, "userAccountControl") or 0) | int(_value(entry, _COMPUTED_FLAGS) or 0)


def _time(entry: Attributes, name: str) -> float | None:
    value = _value(entry, name)
    if not value:
        return None
    parsed = format_time(value)
    if isinstance(parsed, datetime):
        return parsed.timestamp()
    raise ValueError(f"{name} is not a time")
