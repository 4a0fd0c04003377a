"""The keys that sign tokens. The log has their public parts.

A member signs with a key of its own, whose private part is derived from a seed that exists only in the memory of the
running node. No disk can therefore forge its tokens, and they stay valid when any member is removed.

The shared key signs on a standalone node, and on a member that has not published a key yet, for example because it has
started without a quorum. Its private part is in the log, encrypted by the cluster's secret key, so every disk has it.

A write is acknowledged only when every region has it, so a new key is accepted everywhere before it signs anything. A
key that has been replaced verifies tokens until the last of them has expired.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from msgspec.structs import replace

from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import WriteResources
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.auth.credentials import WRITE_ATTEMPTS, new_id
from node.config.schema import MAX_SESSION_SECONDS
from node.errors import SecretUnavailable
from node.metadata.background_reads import LocalReader

if TYPE_CHECKING:  # The CLI imports this module, and would start more slowly.
    from node.resources.keys import Keyring

PURPOSE = "the token signing key"
MAX_KEYS_PER_MEMBER = 32  # Each start of a node adds one. Beyond this number, the tokens of the oldest become invalid.


class SigningKey(msgspec.Struct, frozen=True, omit_defaults=True):
    """A P-256 key in PEM format.

    Attributes:
        private: The encrypted private part, which only the active shared key has.
        retired_ms: The Unix time at which it was replaced, or 0.
        member: The member that signs with it, or "" for a shared key.
    """

    public: str
    created_ms: int
    private: str = ""
    retired_ms: int = 0
    member: str = ""


SIGNING_KEYS = InternalKind("SigningKey", SigningKey)  # By the id of the key.


class Revoke(Enum):
    """The earlier keys that a rotation deletes, which invalidates their tokens."""

    NONE = auto()
    SHARED = auto()
    ALL = auto()


def read_keys(txn: ReadTxn) -> dict[str, SigningKey]:
    """Return all signing keys by their ids."""
    return SIGNING_KEYS.list(txn)


def shared_key_id(keys: Mapping[str, SigningKey]) -> str | None:
    """Return the id of the active shared key, if there is one."""
    return next((key_id for key_id, key in keys.items() if key.private), None)


def own_key_id(keys: Mapping[str, SigningKey], member: str, seed: bytes) -> str | None:
    """Return the id of the newest key that a member has published with this seed, if there is one."""
    for key_id in _newest_first(keys, member):
        if _public_pem(_derive(seed, key_id)) == keys[key_id].public:
            return key_id
    return None


def own_private_pem(seed: bytes, key_id: str) -> str:
    """Return the private part of the key that `own_key_id` has returned."""
    return _private_pem(_derive(seed, key_id))


def publication(keys: Mapping[str, SigningKey], member: str, seed: bytes) -> WriteResources:
    """Return the command that publishes a new key for a member. Its id is random, so no revoked key can return."""
    key_id = new_id()
    created = SigningKey(_public_pem(_derive(seed, key_id)), clock.cluster_ms(), member=member)
    surplus = _newest_first(keys, member)[MAX_KEYS_PER_MEMBER - 1 :]
    deletions = [SIGNING_KEYS.write(old_id, None) for old_id in surplus]
    return WriteResources((SIGNING_KEYS.write(key_id, created), *deletions))


async def rotate(
    read_local: LocalReader,
    proposer: Proposer,
    keyring: Keyring,
    *,
    revoke: Revoke = Revoke.NONE,
    only_first: bool = False,
) -> str:
    """Create a shared key, retire all other keys, and return its id. Each member then publishes a new key.

    With `only_first`, nothing changes and the result is "" if there is a shared key already.

    Raises:
        SecretUnavailable: the key cannot be stored now.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    key_id = new_id()
    now_ms = clock.cluster_ms()
    created = SigningKey(_public_pem(key), now_ms, await keyring.encrypt(_private_pem(key), PURPOSE))

    for _ in range(WRITE_ATTEMPTS):
        keys, mod_index = await read_local(lambda txn: (read_keys(txn), txn.kind_mod_index(SIGNING_KEYS.name)))
        if only_first and shared_key_id(keys):
            return ""

        writes = [SIGNING_KEYS.write(key_id, created)]
        for name, old in keys.items():
            is_revoked = revoke is Revoke.ALL or (revoke is Revoke.SHARED and not old.member)
            has_expired = 0 < old.retired_ms <= now_ms - 1000 * MAX_SESSION_SECONDS
            if is_revoked or has_expired:
                writes.append(SIGNING_KEYS.write(name, None))
            elif not old.retired_ms:
                retired = replace(old, private="", retired_ms=now_ms)
                writes.append(SIGNING_KEYS.write(name, retired))

        result = await proposer.propose(WriteResources(tuple(writes), {SIGNING_KEYS.name: mod_index}))
        if result.status is ResultStatus.DONE:
            return key_id
    raise SecretUnavailable("other clients keep replacing the signing key; retry later")


def _newest_first(keys: Mapping[str, SigningKey], member: str) -> list[str]:
    """Return the ids of a member's keys. Retired keys come last, whatever the clock has done."""
    key_ids = [key_id for key_id, key in keys.items() if key.member == member]
    return sorted(key_ids, key=lambda key_id: (not keys[key_id].retired_ms, keys[key_id].created_ms), reverse=True)


def _derive(seed: bytes, key_id: str) -> ec.EllipticCurvePrivateKey:
    digest = hmac.digest(seed, key_id.encode(), "sha256")
    scalar = int.from_bytes(digest[:31]) + 1  # 248 bits are always below the order of the curve.
    return ec.derive_private_key(scalar, ec.SECP256R1())


def _private_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _public_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
