"""The keys that sign tokens. They are stored in the log, with the private part encrypted by the cluster's secret key.

A write is acknowledged only when every region has it, so a new key is accepted everywhere before it signs anything. The
key that it replaces loses its private part, and verifies tokens until the last of them has expired.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.auth.credentials import WRITE_ATTEMPTS, new_id
from node.config.schema import MAX_SESSION_SECONDS
from node.errors import SecretUnavailable
from node.metadata.background_reads import LocalReader

if TYPE_CHECKING:  # The CLI imports this module, and would start more slowly.
    from node.resources.keys import Keyring

KIND = "SigningKey"  # An internal kind, which the API does not expose. The name of a resource is the key id.
PURPOSE = "the token signing key"


class SigningKey(msgspec.Struct, frozen=True, omit_defaults=True):
    """A P-256 key in PEM format. Only the active key has `private`, and only the others have `retired_ms`."""

    public: str
    created_ms: int
    private: str = ""
    retired_ms: int = 0


def read_keys(txn: ReadTxn) -> dict[str, SigningKey]:
    """Return all signing keys by their ids."""
    return {stored.name: msgspec.json.decode(stored.spec, type=SigningKey) for stored in list_resources(txn, KIND)}


async def rotate(
    read_local: LocalReader, proposer: Proposer, keyring: Keyring, *, revoke: bool = False, only_first: bool = False
) -> str:
    """Create a key, make it the active one, and return its id.

    With `revoke`, the other keys are deleted, which invalidates all tokens. With `only_first`, nothing changes and the
    result is "" if there is a key already.

    Raises:
        SecretUnavailable: the key cannot be stored now.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    key_id = new_id()
    now_ms = clock.cluster_ms()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    created = SigningKey(public, now_ms, await keyring.encrypt(private, PURPOSE))

    for _ in range(WRITE_ATTEMPTS):
        keys, mod_index = await read_local(lambda txn: (read_keys(txn), txn.kind_mod_index(KIND)))
        if keys and only_first:
            return ""

        writes = [ResourceWrite(KIND, key_id, msgspec.json.encode(created))]
        for name, old in keys.items():
            retired = SigningKey(old.public, old.created_ms, retired_ms=old.retired_ms or now_ms)
            is_needed = not revoke and retired.retired_ms + 1000 * MAX_SESSION_SECONDS > now_ms
            writes.append(ResourceWrite(KIND, name, msgspec.json.encode(retired) if is_needed else None))

        result = await proposer.propose(WriteResources(tuple(writes), {KIND: mod_index}))
        if result.status is ResultStatus.DONE:
            return key_id
    raise SecretUnavailable("other clients keep replacing the signing key; retry later")
