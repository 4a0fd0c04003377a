"""Tests the rules for directory entries. tests/e2e/identity checks that a real directory returns these attributes."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from node.auth.providers.ldap_accounts import password_version, why_invalid

NOW = int(datetime(2030, 1, 1, tzinfo=UTC).timestamp())
TODAY = NOW // 86_400
NOW_IN_WINDOWS = 135_379_296_000_000_000
HOUR_AGO, IN_AN_HOUR = "20291231230000Z", "20300101020000.5+0100"
COMPUTED = "msDS-User-Account-Control-Computed"


def _attributes(values: dict[str, object]) -> dict[str, list[bytes]]:
    return {name: [str(value).encode()] for name, value in values.items()}


@pytest.mark.parametrize(
    ("entry", "policy", "reason"),
    [
        ({}, {"pwdMaxAge": 1, "pwdMaxIdle": 1}, ""),
        ({"pwdAccountLockedTime": "000001010000Z"}, {"pwdLockoutDuration": 1}, "the account is locked"),
        ({"pwdAccountLockedTime": HOUR_AGO}, {}, "the account is locked"),
        ({"pwdAccountLockedTime": HOUR_AGO}, {"pwdLockoutDuration": 3601}, "the account is locked"),
        ({"pwdAccountLockedTime": HOUR_AGO}, {"pwdLockoutDuration": 3600}, ""),
        ({"pwdLastSuccess": HOUR_AGO}, {"pwdMaxIdle": 60}, "the account is locked"),
        ({"pwdStartTime": HOUR_AGO, "pwdEndTime": IN_AN_HOUR, "pwdReset": "FALSE"}, {}, ""),
        ({"pwdStartTime": IN_AN_HOUR}, {}, "the account is not valid yet"),
        ({"pwdEndTime": HOUR_AGO}, {}, "the account has expired"),
        ({"pwdEndTime": "000001010000Z"}, {}, "the account has a malformed time or number"),
        ({"pwdReset": "TRUE"}, {}, "the password must be changed"),
        ({"pwdChangedTime": HOUR_AGO}, {"pwdMaxAge": 3600}, "the password has expired"),
        ({"pwdChangedTime": HOUR_AGO}, {"pwdMaxAge": 3601}, ""),
        ({"pwdChangedTime": HOUR_AGO}, {"pwdMaxAge": 0}, ""),
        ({"shadowExpire": TODAY}, {}, "the account has expired"),
        ({"shadowExpire": TODAY + 1}, {}, ""),
        ({"shadowExpire": -1, "shadowLastChange": TODAY - 90, "shadowMax": 90}, {}, ""),
        ({"shadowLastChange": TODAY - 91, "shadowMax": 90}, {}, "the password has expired"),
        ({"shadowLastChange": 0}, {}, "the password must be changed"),
        ({"nsAccountLock": "true"}, {}, "the account is disabled"),
        ({"userAccountControl": 512, COMPUTED: 0, "accountExpires": 0, "pwdLastSet": 1}, {}, ""),
        ({"userAccountControl": 514}, {}, "the account is disabled"),
        ({"userAccountControl": 512, COMPUTED: 16}, {}, "the account is locked"),
        ({COMPUTED: 8388608}, {}, "the password has expired"),
        ({"accountExpires": NOW_IN_WINDOWS}, {}, "the account has expired"),
        ({"accountExpires": NOW_IN_WINDOWS + 10**7}, {}, ""),
        ({"accountExpires": 2**63 - 1}, {}, ""),
        ({"pwdLastSet": 0}, {}, "the password must be changed"),
        ({"pwdLastSet": 0, "userAccountControl": 66048}, {}, ""),
    ],
)
def test_validity(entry: dict[str, object], policy: dict[str, object], reason: str) -> None:
    assert why_invalid(_attributes(entry), _attributes(policy), NOW) == reason


def test_each_record_of_a_password_change_gives_another_version() -> None:
    names = ("pwdChangedTime", "pwdLastSet", "shadowLastChange")
    versions = {password_version(_attributes({name: value})) for name in names for value in (1, 2)}
    assert len(versions) == 6
