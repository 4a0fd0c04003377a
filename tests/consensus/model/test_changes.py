"""The old and new values that events record."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from consensus.model import changes
from consensus.model.changes import HIDDEN, FieldChange, audited_fields, compare, decode_changes, encode_changes

Spec = dict[str, Any] | None
SEALED, RESEALED = (f"{'a' * 32}:{letter * 40}" for letter in "AB")
KEY = {"id": "1", "type": "key", "name": "ci", "creators": ["user:alice"], "expires_ms": 5}
MEMBERS = [f"user:{number}" for number in range(200)]


def events(old: Spec, new: Spec, kind: str = "Group") -> list[list[FieldChange]]:
    before, after = (
        audited_fields(kind, None if spec is None else msgspec.json.encode(spec), "") for spec in (old, new)
    )
    return compare(before, after)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (None, {"role": "reader"}, ['spec.role: (unset) -> "reader"']),
        ({"subjects": MEMBERS[:1]}, None, ['spec.subjects: ["user:0"] -> (unset)']),
        ({"same": 1, "public": True}, {"same": 1, "public": False}, ["spec.public: true -> false"]),
        ({"history": {"max": 1, "same": 1}}, {"history": {"max": 2, "same": 1}}, ["spec.history.max: 1 -> 2"]),
        ({}, {"require_provenance": {}}, ["spec.require_provenance: (unset) -> {}"]),
        ({"members": MEMBERS[:-1]}, {"members": MEMBERS[1:]}, ['spec.members: -"user:0" +"user:199"']),
        ({"password": SEALED}, {"password": RESEALED}, [f'spec.password: "{HIDDEN}" -> "{HIDDEN}"']),
        ({}, {"cas": [{"key": SEALED}]}, [f'spec.cas: (unset) -> [{{"key":"{HIDDEN}"}}]']),
        ({}, {"groups": [SEALED]}, [f'spec.groups: (unset) -> ["{SEALED}"]']),
        ({"url": "https://a/"}, {"url": "https://b/c?token"}, [f'spec.url: "https://a/" -> "https://b/c?{HIDDEN}"']),
        ({}, {"jwks_url": "https://me:token@a?token"}, [f'spec.jwks_url: (unset) -> "https://a?{HIDDEN}"']),
    ],
)
def test_changed_fields(old: Spec, new: Spec, expected: list[str]) -> None:
    (found,) = events(old, new)
    assert [change.describe() for change in found] == expected
    assert decode_changes(encode_changes(found).encode()) == tuple(found)


def test_credentials_are_recorded_without_their_hashes_and_sessions() -> None:
    other = KEY | {"id": "2"}
    old = {"_credentials": [KEY | {"hash": "a"}]}
    assert events(old, {"_credentials": [other | {"hash": "b"}]}) == [
        [FieldChange("credentials", added=(other,), removed=(KEY,))]
    ]
    assert events(old, {"_credentials": [KEY | {"hash": "a", "ended_sessions": {"x": 1}}]}) == [[]]


def test_routine_updates_and_internal_kinds_have_no_values() -> None:
    old = {"groups": ["a"], "checked_ms": 1, "provider_token": SEALED}
    assert events(old, old | {"checked_ms": 2, "provider_token": RESEALED}, "ExternalUser") == [[]]
    assert events(None, {"public": "a"}, "SigningKey") == [[]]


def test_large_change_is_divided_and_loses_no_member() -> None:
    old, new = ([f"user:corp/{letter * 180}{number}" for number in range(500)] for letter in "aé")
    divided = events({"members": old}, {"members": new, "jwks": "x" * 100_000})
    assert all(len(encode_changes(event)) <= changes.MAX_EVENT_BYTES for event in divided)

    jwks, *parts = [change for event in divided for change in event]
    assert jwks.new.startswith("(100002 bytes, sha256:")
    assert [member for part in parts for member in part.removed] == old
    assert [member for part in parts for member in part.added] == new
