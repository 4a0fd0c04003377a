"""The keys that the disk of a removed member has, and their replacement.

That disk has every secret key from before the removal, and therefore every value that those keys have encrypted: the
shared signing key, the CA's key and the secrets in resources. The key id in a value thus shows whether it is exposed.
`node.features.operations.enrollment.key_replacement` runs the replacement in the background.
"""

from __future__ import annotations

import msgspec

from consensus.model.members import Membership
from consensus.proposer import Proposer
from consensus.state.commands.resources import WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from node.auth import signing_keys
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import propose_or_raise
from node.resources.keys import SECRET_KEYS, Keyring, id_of
from node.schemas.base import Schema

NAME = "default"
PATH = "cluster/exposed-keys"  # That of the operation which returns `ExposedKeys`.


class KeyReplacement(msgspec.Struct, frozen=True):
    """The last completed replacement.

    Attributes:
        revocation_mark: That of the membership whose removals it covers.
        key_id: The first secret key that none of those members has, or "" if no key was replaced.
    """

    revocation_mark: int = 0
    key_id: str = ""


KEY_REPLACEMENTS = InternalKind("KeyReplacement", KeyReplacement)


class ExposedKeys(Schema, frozen=True):
    """The keys and secrets that the disk of a removed member has, and that are still in use.

    Attributes:
        cluster_keys: Whether the secret key and the shared signing key have yet to be replaced.
        ca: Whether the CA has yet to be replaced.
        ca_is_supplied: Whether the CA came from `cluster create --ca-dir`, so that only an operator replaces it.
        unreachable: The members that the replacement of the CA waits for, because they do not respond.
        join_tokens: The ids of the tokens with which a node can still join.
        secrets: The resources with a secret that has not been changed since, each as `KIND NAME`.
        audit_key: The public key that signs the audit trail, if it has replaced another within the last week.
    """

    cluster_keys: bool = False
    ca: bool = False
    ca_is_supplied: bool = False
    unreachable: tuple[str, ...] = ()
    join_tokens: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    audit_key: str = ""


def membership_to_cover(txn: ReadTxn) -> Membership | None:
    """Return the membership if it has a removal after which the keys have not been replaced."""
    membership = get_membership(txn)
    is_pending = membership and membership.revocation_mark != _last_replacement(txn).revocation_mark
    return membership if is_pending else None


def is_exposed(txn: ReadTxn, encrypted: str) -> bool:
    """Return whether a removed member can decrypt a result of `Keyring.encrypt`."""
    if membership_to_cover(txn):
        return True
    first_safe = get_resource(txn, SECRET_KEYS.name, _last_replacement(txn).key_id)
    used = get_resource(txn, SECRET_KEYS.name, encrypted.partition(":")[0])
    return bool(first_safe and used and used.version < first_safe.version)


async def replace_keys(
    read_local: LocalReader, proposer: Proposer, keyring: Keyring, membership: Membership
) -> KeyReplacement:
    """Replace the secret key, and delete the shared signing keys. This can be repeated after any failure.

    The tokens that members have signed with their own keys stay valid.

    Raises:
        SecretUnavailable: too few voters are reachable.
    """
    key_id = ""
    if await read_local(lambda txn: list_resources(txn, SECRET_KEYS.name, limit=1)):
        key_id = id_of(await keyring.rotate_with_quorum(membership))
    if signing_keys.shared_key_id(await read_local(signing_keys.read_keys)):
        await signing_keys.rotate(read_local, proposer, keyring, revoke=signing_keys.Revoke.SHARED)
    return KeyReplacement(membership.revocation_mark, key_id)


async def store_replacement(proposer: Proposer, replacement: KeyReplacement) -> None:
    """Record a completed replacement."""
    write = KEY_REPLACEMENTS.write(NAME, replacement)
    await propose_or_raise(proposer, WriteResources((write,)))


def _last_replacement(txn: ReadTxn) -> KeyReplacement:
    return KEY_REPLACEMENTS.get(txn, NAME) or KeyReplacement()
