"""Passwords, robot keys and personal access tokens, of which the log stores only hashes.

They are kept in a hidden field of their owner's resource, so deleting the owner deletes them. Every token names the
random id of the credential that it came from, so a new owner with an old name does not revive any token.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from consensus.model.merges import ResourceMerge
from consensus.model.resource_index import StoredResource
from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.system import clock, entropy
from node.auth.kinds import ActionName
from node.errors import Conflict
from node.metadata.consistency import LinearizableReader
from node.resources.kinds import HIDDEN_FIELD
from node.resources.plan import Approval
from node.runtime import threads

if TYPE_CHECKING:
    from argon2 import PasswordHasher

KEY_FORMAT = re.compile(r"mrd_(?P<id>[0-9a-f]{24})_[0-9a-f]{64}")
HASH_THREADS = 2
WRITE_ATTEMPTS = 20

Spec = dict[str, Any]


class Credential(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One way in which a principal can log in. Times are Unix milliseconds.

    Attributes:
        type: "password", "key" (a robot key or a personal access token), or "external" for a login at a provider.
        hash: The Argon2id hash of a password, or the SHA-256 of a key.
        expires_ms: The end of its validity, or 0 if there is none.
        actions, repositories, allowed_networks: The limits of a key or a CI identity. Empty means no limit.
        creators: The principal that created it, after the creators of that principal's key if it is a program. A CI
            identity also has those of its earlier versions.
        creator_ids: The `Account.id` of each creator that is a user. A later user of that name has another.
        parent_keys: The ids of the key that created this key, and of those from which that one descends. This key
            ends with each of them.
        inherited_ms: The creation time of the first key in that chain, from which the longest lifetime counts, or 0.
        provider_key_ms: The time at which the user of an identity provider created this robot key, or the first one
            in its chain, or 0.
        first_id: The id of the user's first password or login, if this credential has replaced that one.
        ended_sessions: The ids of the sessions that have logged out, with the times at which they would have expired.
    """

    id: str
    type: Literal["password", "key", "external"]
    hash: str = ""
    name: str = ""
    created_ms: int = 0
    expires_ms: int = 0
    actions: tuple[ActionName, ...] = ()
    repositories: tuple[str, ...] = ()
    allowed_networks: tuple[str, ...] = ()
    creators: tuple[str, ...] = ()
    creator_ids: dict[str, str] = {}
    parent_keys: tuple[str, ...] = ()
    inherited_ms: int = 0
    provider_key_ms: int = 0
    first_id: str = ""
    ended_sessions: dict[str, int] = {}

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the credential has expired."""
        return 0 < self.expires_ms <= now_ms

    def replacing(self, old: Credential) -> Credential:
        """Return this password or login as the successor of `old`. Its new id ends the sessions of `old`."""
        return msgspec.structs.replace(self, id=new_id(), first_id=old.first_id or old.id, ended_sessions={})


def new_id() -> str:
    """Return a random id for a credential or a session."""
    return entropy.token_bytes(12).hex()


def new_key(**fields: Any) -> tuple[Credential, str]:
    """Return a new key's credential and its secret, which has 256 random bits and so needs no slow hash."""
    key_id = new_id()
    secret = f"mrd_{key_id}_{entropy.token_bytes(32).hex()}"
    return Credential(id=key_id, type="key", hash=hash_key(secret), created_ms=clock.cluster_ms(), **fields), secret


def hash_key(secret: str) -> str:
    """Return the hash under which a key is stored."""
    return hashlib.sha256(secret.encode()).hexdigest()


async def new_password(password: str, creator: str) -> Credential:
    """Return the credential for a password that the principal `creator` sets."""
    hashed = await threads.run(_pool(), partial(_hasher().hash, password))
    return Credential(id=new_id(), type="password", hash=hashed, created_ms=clock.cluster_ms(), creators=(creator,))


async def verify_password(credential: Credential | None, password: str) -> bool:
    """Return whether the password is correct. Without a credential this takes equally long, and returns False."""
    from argon2.exceptions import VerificationError

    if credential is None or not credential.hash:  # A backup without secrets restores passwords without hashes.
        await new_password(password, creator="")
        return False
    with suppress(VerificationError):
        return await threads.run(_pool(), partial(_hasher().verify, credential.hash, password))
    return False


def credentials_of(spec: Spec) -> list[Credential]:
    """Return the credentials in a stored spec."""
    return msgspec.convert(spec.get(HIDDEN_FIELD, []), list[Credential])


def with_credentials(spec: Spec, credentials: list[Credential]) -> Spec:
    """Return a stored spec with its credentials replaced."""
    visible = {name: value for name, value in spec.items() if name != HIDDEN_FIELD}
    return {**visible, HIDDEN_FIELD: msgspec.to_builtins(credentials)}


async def update_resource(
    read: LinearizableReader,
    proposer: Proposer,
    kind: str,
    name: str,
    change: Callable[[Spec | None], Spec | None],
    *,
    merge: Callable[[StoredResource, Spec], ResourceMerge] | None = None,
    approve: Callable[[Collection[ResourceWrite]], Awaitable[Approval]] | None = None,
) -> None:
    """Replace a stored spec with the result of `change`, atomically. None stands for a resource that does not exist.

    `change` is called again if the resource changes in the meantime. Its exceptions propagate. `merge` takes the
    stored resource and the new spec, and describes how to make the write despite such a change. `approve` returns
    further conditions of the write, or raises an error.

    Raises:
        Conflict: the resource keeps changing.
    """
    for _ in range(WRITE_ATTEMPTS):
        stored = await read(lambda txn: get_resource(txn, kind, name))
        spec = change(msgspec.json.decode(stored.spec) if stored else None)
        encoded = None if spec is None else msgspec.json.encode(spec)
        version = stored.version if stored else 0
        owner = stored.owner if stored else ""

        write = ResourceWrite(kind, name, encoded, version, owner)
        merges = (merge(stored, spec),) if merge and stored and spec else ()
        approval = await approve([write]) if approve else Approval()
        command = WriteResources((write, *approval.pinned), approval.unchanged, merges, changes_access=True)
        result = await proposer.propose(command)
        if result.status is ResultStatus.DONE:
            return
        await asyncio.sleep(0.05 * entropy.fraction())
    raise Conflict(f"other clients keep changing {kind} {name}; nothing was changed, so retry later")


@cache
def _hasher() -> PasswordHasher:
    from argon2 import PasswordHasher

    return PasswordHasher(time_cost=2, memory_cost=19 * 1024, parallelism=1)  # As OWASP recommends; about 25 ms.


@cache
def _pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="password")
