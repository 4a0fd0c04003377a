"""The merge of a revocation into an account that has changed since the proposer read it.

With compare-and-swap alone, a thief could prevent a revocation by changing the account continuously. An unconditional
write could instead undo another revocation. A merge changes only the named parts of the current spec.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Raw

CREDENTIALS_FIELD = "_credentials"

# Values are copied as bytes, so the result does not depend on how a member's library formats them.
_decode_spec = msgspec.json.Decoder(dict[str, Raw]).decode


class _CredentialName(msgspec.Struct):
    id: str
    type: str


class ResourceMerge(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """The conditions under which a write succeeds although its resource has another version, and the parts to write.

    The methods raise one of DECODE_ERRORS if a spec is malformed.

    Attributes:
        position: The position of the write in its command.
        expected_owner: The owner that the resource must still have.
        expected_fields: A JSON object of the fields that it must still have, with null for absent ones.
        expected_credential: The id of a credential that it must still have, or "".
        fields: The fields to take from the write.
        credentials: The ids and types of the credentials to take from the write. Those that it lacks are removed.
    """

    position: int
    expected_owner: str
    expected_fields: bytes
    expected_credential: str = ""
    fields: tuple[str, ...] = ()
    credentials: tuple[str, ...] = ()

    def accepts(self, current: bytes, owner: str) -> bool:
        """Return whether the current spec and owner meet the conditions."""
        spec = msgspec.json.decode(current, type=dict[str, Any])
        expected = msgspec.json.decode(self.expected_fields, type=dict[str, Any])
        has_fields = all(spec.get(name) == value for name, value in expected.items())
        credential_ids = [name.id for name, _ in _credentials(_decode_spec(current))]
        return owner == self.expected_owner and has_fields and self.expected_credential in ("", *credential_ids)

    def combine(self, current: bytes, written: bytes) -> bytes:
        """Return the current spec with the named parts of the written one."""
        current_spec = _decode_spec(current)
        written_spec = _decode_spec(written)
        merged: dict[str, Raw | list[Raw]] = {}
        for field in written_spec | current_spec:
            source = written_spec if field in self.fields else current_spec
            if field in source:
                merged[field] = source[field]

        if self.credentials:
            kept = [encoded for name, encoded in _credentials(current_spec) if not self._selects(name)]
            added = [encoded for name, encoded in _credentials(written_spec) if self._selects(name)]
            merged[CREDENTIALS_FIELD] = kept + added
        return msgspec.json.encode(merged)

    def _selects(self, credential: _CredentialName) -> bool:
        return credential.id in self.credentials or credential.type in self.credentials


def _credentials(spec: dict[str, Raw]) -> list[tuple[_CredentialName, Raw]]:
    credentials = msgspec.json.decode(spec.get(CREDENTIALS_FIELD, b"[]"), type=list[Raw])
    return [(msgspec.json.decode(encoded, type=_CredentialName), encoded) for encoded in credentials]
