"""The old and new values that the event of a resource records (docs/reference/events.md, "Changes").

The values are part of the replicated state and of the hash chain, so the results of this module must never change
within a cluster version. They contain no secrets. A secret is recognized by the form of its ciphertext, so the code
that writes a resource declares nothing.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import zip_longest
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.merges import CREDENTIALS_FIELD

MAX_EVENT_BYTES = 64 * 1024  # A larger change is divided between several events.
MAX_VALUE_BYTES = 24 * 1024  # This exceeds the size of any subject, repository glob or credential.
SHORT_LIST_BYTES = 1024  # A change to a longer list is recorded as the added and the removed items.
HIDDEN = "(hidden)"

# The public kinds, and the users of providers. The other internal kinds hold the cluster's keys and the progress of its
# controllers, which no caller may read and which must not reach a backup. Their events have no values.
AUDITED_KINDS = frozenset(
    {
        "AdmissionPolicy",
        "AdvisorySource",
        "BackupSchedule",
        "BandwidthLimit",
        "ClusterSettings",
        "DrillSchedule",
        "DurabilityRule",
        "ExternalScanner",
        "ExternalUser",
        "Group",
        "LdapProvider",
        "Mirror",
        "OidcProvider",
        "Pin",
        "Project",
        "Quota",
        "RateLimit",
        "ReplicationRule",
        "ResidencyRule",
        "RetentionPolicy",
        "Robot",
        "Role",
        "RoleBinding",
        "TagRule",
        "Upstream",
        "User",
        "VexSource",
        "VulnerabilityException",
        "Webhook",
        "WorkloadIdentity",
    }
)
_ROUTINE_FIELDS = {"ExternalUser": ("checked_ms", "provider_token")}
_OMITTED_CREDENTIAL_FIELDS = ("hash", "ended_sessions")
_CREDENTIALS = "credentials"

_CIPHERTEXT = re.compile(r"[0-9a-f]{32}:[A-Za-z0-9+/]{38,}={0,2}")  # See `node.resources.keys.Keyring`.
_URL = re.compile(r"(?P<scheme>\w+://)(?:[^/?#]*@)?(?P<location>[^?#]*)(?P<query>.*)", re.DOTALL)

# Unlike that of msgspec, this format of numbers does not depend on the version of a library.
_encode = json.JSONEncoder(sort_keys=True, separators=(",", ":"), default=msgspec.to_builtins).encode


class FieldChange(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The change to one field of a resource. It has either `old` and `new`, or `added` and `removed`.

    Attributes:
        field: `owner`, `credentials`, or a path such as `spec.role`.
        old: The former value. It is omitted if the field was not set.
        new: The new value. It is omitted if the field is no longer set.
        added: The items that a long list, or the list of credentials, has gained.
        removed: The items that such a list has lost.
    """

    field: str
    old: Any = None
    new: Any = None
    added: tuple[Any, ...] = ()
    removed: tuple[Any, ...] = ()

    def describe(self) -> str:
        """Return the change as one line for people."""
        if self.added or self.removed:
            show = _describe_credential if self.field == _CREDENTIALS else _encode
            items = [f"-{show(item)}" for item in self.removed] + [f"+{show(item)}" for item in self.added]
            return f"{self.field}: {' '.join(items)}"

        old, new = ("(unset)" if value is None else _encode(value) for value in (self.old, self.new))
        return f"{self.field}: {old} -> {new}"


def _describe_credential(credential: Any) -> str:
    """Return the fields that identify a credential, and its expiry. The record has the other fields."""
    if not isinstance(credential, dict):
        return _encode(credential)
    words = [str(credential[name]) for name in ("type", "id", "name") if credential.get(name)]
    with suppress(KeyError, TypeError, ValueError, OverflowError, OSError):
        words.append(f"until {datetime.fromtimestamp(credential['expires_ms'] / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}")
    return f"({' '.join(words)})"


def encode_changes(changes: Sequence[FieldChange]) -> str:
    """Return the canonical ASCII text that the state stores and the hash chain covers. It is "" without changes."""
    return _encode(changes) if changes else ""


def decode_changes(encoded: bytes) -> tuple[FieldChange, ...]:
    """Decode stored changes. A damaged text is returned as a change too, so that its event fails verification."""
    try:
        return msgspec.json.decode(encoded, type=tuple[FieldChange, ...]) if encoded else ()
    except DECODE_ERRORS:
        return (FieldChange("(damaged)"),)


def audited_fields(kind: str, spec: bytes | None, owner: str) -> dict[str, Any]:
    """Return the fields of a resource for `compare`. A resource that does not exist has none."""
    if spec is None or kind not in AUDITED_KINDS:
        return {}
    try:
        fields = msgspec.json.decode(spec, type=dict[str, Any])
        credentials = msgspec.convert(fields.pop(CREDENTIALS_FIELD, []), list[dict[str, Any]])
    except DECODE_ERRORS:
        return {}

    return {
        "owner": owner or None,
        "spec": _without(fields, _ROUTINE_FIELDS.get(kind, ())) or None,
        _CREDENTIALS: [_without(credential, _OMITTED_CREDENTIAL_FIELDS) for credential in credentials] or None,
    }


def compare(old: dict[str, Any], new: dict[str, Any]) -> list[list[FieldChange]]:
    """Return the changes between two results of `audited_fields`, with one list for each event, and at least one."""
    return list(_batches(_compare_objects("", old, new), MAX_EVENT_BYTES)) or [[]]


def _without(fields: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name not in names}


def _compare_objects(prefix: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[FieldChange]:
    for name in sorted(old.keys() | new.keys()):
        if old.get(name) != new.get(name):
            yield from _compare_values(prefix + name, old.get(name), new.get(name))


def _compare_values(field: str, old: Any, new: Any) -> Iterator[FieldChange]:
    values = [value for value in (old, new) if value is not None]
    if any(values) and all(isinstance(value, dict) for value in values):  # An empty object is a value of its own.
        yield from _compare_objects(f"{field}.", old or {}, new or {})
    elif all(isinstance(value, list) for value in values) and _is_compared_by_item(field, values):
        removed = _batches(_items_missing_from(new or [], old or []), MAX_VALUE_BYTES)
        added = _batches(_items_missing_from(old or [], new or []), MAX_VALUE_BYTES)
        for removed_items, added_items in zip_longest(removed, added, fillvalue=()):
            yield FieldChange(field, added=tuple(added_items), removed=tuple(removed_items))
    else:
        name = field.rpartition(".")[2]
        yield FieldChange(field, _bounded(_masked(name, old)), _bounded(_masked(name, new)))


def _is_compared_by_item(field: str, lists: list[Any]) -> bool:
    """A list that is set or unset as a whole is recorded as a whole if it fits."""
    max_bytes = SHORT_LIST_BYTES if len(lists) == 2 else MAX_VALUE_BYTES
    return field == _CREDENTIALS or any(len(_encode(items)) > max_bytes for items in lists)


def _items_missing_from(others: list[Any], items: list[Any]) -> list[Any]:
    known = set(map(_encode, others))
    return [_bounded(_masked("", item)) for item in items if _encode(item) not in known]


def _masked(name: str, value: Any) -> Any:
    """Hide ciphertext, and the credentials and the query of a URL. `name` is that of the field, or "" in a list."""
    if isinstance(value, dict):
        return {key: _masked(key, field) for key, field in value.items()}
    if isinstance(value, list):
        return [_masked("", item) for item in value]
    if not (name and isinstance(value, str)):
        return value

    is_url_field = name == "url" or name.endswith("_url")
    if is_url_field and (url := _URL.fullmatch(value)):
        return url["scheme"] + url["location"] + (f"?{HIDDEN}" if url["query"] else "")
    return HIDDEN if _CIPHERTEXT.fullmatch(value) else value


def _bounded(value: Any) -> Any:
    encoded = _encode(value).encode()
    if len(encoded) <= MAX_VALUE_BYTES:
        return value
    return f"({len(encoded)} bytes, sha256:{hashlib.sha256(encoded).hexdigest()})"


def _batches[T](items: Iterable[T], max_bytes: int) -> Iterator[list[T]]:
    """Yield lists whose JSON has at most `max_bytes`, unless a single item is larger."""
    batch: list[T] = []
    size_bytes = 1
    for item in items:
        item_bytes = len(_encode(item)) + 1
        if batch and size_bytes + item_bytes > max_bytes:
            yield batch
            batch = []
            size_bytes = 1
        batch.append(item)
        size_bytes += item_bytes
    if batch:
        yield batch
