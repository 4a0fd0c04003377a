"""The cluster's secret keys, which encrypt the secret fields of resources before they enter the log.

The keys are files in `<data>/keys`, so neither the log nor a snapshot contains them. The first secret creates the first
key. A new key is sent to every member over mutual TLS, and only then is its id recorded in the log, which makes it the
active key. Old keys stay for old values. A member that lacks a key, for example on a new disk, fetches it from a peer.
The key that follows the removal of a member needs to reach only a quorum.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Meta

from consensus.model.members import Membership
from consensus.model.spec import ResourceSpec
from consensus.proposer import Proposer
from consensus.state.commands.resources import WriteResources
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.system import atomic_file, entropy
from consensus.system.directories import make_directory
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.roles import edge_names
from node.config.schema import Config
from node.errors import SecretUnavailable
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import propose_or_raise
from node.resources.kinds import ResourceKind
from node.schemas.base import Schema

KEY_BYTES = 32
NONCE_BYTES = 12

SECRET_KEYS = InternalKind("SecretKey", dict[str, str], is_restored=True)  # An empty spec for the id of each key.


class KeyRequest(Schema, frozen=True):
    """A request for the key with an id."""

    key_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class KeyDelivery(Schema, frozen=True):
    """A key for a member to store."""

    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class KeyReply(Schema, frozen=True):
    """A member's reply. `key` is the requested key, and is empty if the member lacks it or none was requested."""

    member: str
    region: str
    key: bytes = b""


@dataclass(frozen=True, slots=True)
class KeyFiles:
    """The key files of this node."""

    config: Config

    def load(self, key_id: str) -> bytes | None:
        """Return a key, or None if its file is missing or damaged."""
        with suppress(FileNotFoundError):
            key = (self._directory / key_id).read_bytes()
            return key if id_of(key) == key_id else None
        return None

    def store(self, key: bytes) -> None:
        """Store a key durably, readable only by the node's user.

        Raises:
            OSError: the file cannot be written.
        """
        make_directory(self._directory)
        atomic_file.put(self._directory / id_of(key), key)

    def reply(self, key: bytes = b"") -> KeyReply:
        """Return this member's reply to a call."""
        return KeyReply(member=self.config.node.name, region=self.config.node.region, key=key)

    @property
    def _directory(self) -> Path:
        return self.config.data / "keys"


@peer_call("keys/store")
async def store_key(files: KeyFiles, request: KeyDelivery) -> KeyReply:
    """Store a new key."""
    await asyncio.to_thread(files.store, request.key)
    return files.reply()


@peer_call("keys/fetch")
async def fetch_key(files: KeyFiles, request: KeyRequest) -> KeyReply:
    """Return a key if the member has it."""
    return files.reply(files.load(request.key_id) or b"")


KEY_CALLS = (store_key, fetch_key)


def id_of(key: bytes) -> str:
    """Return the id of a key, which is also its checksum."""
    return hashlib.sha256(key).hexdigest()[:32]


def encrypt_with(key: bytes, secret: str, purpose: str) -> str:
    """Return an encrypted value in the form that `Keyring` describes."""
    nonce = entropy.token_bytes(NONCE_BYTES)
    sealed = nonce + AESGCM(key).encrypt(nonce, secret.encode(), purpose.encode())
    return f"{id_of(key)}:{base64.b64encode(sealed).decode()}"


def decrypt_with(key: bytes | None, value: str, purpose: str) -> str:
    """Decrypt a value. Raises SecretUnavailable if it is damaged, or if its key is None."""
    key_id, _, encoded = value.partition(":")
    if key is None:
        raise SecretUnavailable(f"cannot decrypt {purpose}: no reachable member has the key {key_id}")
    try:
        sealed = base64.b64decode(encoded)
        return AESGCM(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], purpose.encode()).decode()
    except (InvalidTag, ValueError) as error:
        raise SecretUnavailable(f"cannot decrypt {purpose}: the value is damaged; apply it again") from error


class Keyring:
    """Encryption with the cluster's keys (AES-256-GCM).

    An encrypted value has the form `<key id>:<base64 of nonce and ciphertext>`. It is bound to a `purpose`, such as the
    resource and field that hold it, and cannot be decrypted for another. `consensus.model.changes` relies on this form
    to keep secrets out of the audit trail.
    """

    def __init__(self, files: KeyFiles, read_local: LocalReader, proposer: Proposer, cluster: ClusterClient) -> None:
        self._files = files
        self._read_local = read_local
        self._proposer = proposer
        self._cluster = cluster

    async def encrypt(self, secret: str, purpose: str) -> str:
        """Encrypt a secret with the active key. A new key is created if there is none, or if it has been lost.

        Raises:
            SecretUnavailable: a new key is needed, and a member is unreachable.
        """
        recorded = await self._read_local(lambda txn: list_resources(txn, SECRET_KEYS.name))
        active = max(recorded, key=lambda record: record.version, default=None)
        key = await self._find(active.name) if active else None
        if key is None:
            key = await self.rotate()
        return encrypt_with(key, secret, purpose)

    async def decrypt(self, value: str, purpose: str) -> str:
        """Decrypt a value that `encrypt` returned.

        Raises:
            SecretUnavailable: no reachable member has the key, or the value is damaged.
        """
        return decrypt_with(await self._find(value.partition(":")[0]), value, purpose)

    async def decrypt_spec[S: ResourceSpec](self, kind: ResourceKind[S], name: str, stored: bytes) -> S:
        """Decode the stored spec of a resource together with its secrets. Raises SecretUnavailable like `decrypt`."""
        spec = msgspec.json.decode(stored)
        for field in spec.keys() & kind.secret_fields:
            spec[field] = await self.decrypt(spec[field], kind.secret_purpose(name, field))
        return msgspec.convert(spec, kind.spec_type)

    async def rotate(self) -> bytes:
        """Create a key, send it to every member, make it the active key, and return it.

        Raises:
            SecretUnavailable: a member other than an edge is unreachable. The active key is unchanged.
        """
        key = entropy.token_bytes(KEY_BYTES)
        edges = await self._read_local(edge_names)
        replies = await self._cluster.call_others(store_key, KeyDelivery(key=key))
        for reply in replies:
            if isinstance(reply, UnreachableMember) and reply.member not in edges:
                raise SecretUnavailable(
                    f"cannot store a secret yet: a new secret key must reach every member, but {reply.member} is "
                    f"unreachable ({reply.reason})"
                )

        await self._activate(key)
        return key

    async def rotate_with_quorum(self, membership: Membership) -> bytes:
        """Like `rotate`, but send the key only to the members of `membership`. Those that are down fetch it later.

        Raises:
            SecretUnavailable: too few voters are reachable. The active key is unchanged.
        """
        key = entropy.token_bytes(KEY_BYTES)
        others = [name for name in self._cluster.others if membership.get(name)]  # That list may have a removed member.
        replies = await asyncio.gather(*(self._cluster.call(name, store_key, KeyDelivery(key=key)) for name in others))

        holders = {self._files.config.node.name} | {reply.member for reply in replies if isinstance(reply, KeyReply)}
        missing = [voter.name for voter in membership.voters if voter.name not in holders]
        voters = len(membership.voters)
        if voters - len(missing) < membership.needed_voters(voters):
            raise SecretUnavailable(f"a new secret key must reach a quorum, but it did not reach {', '.join(missing)}")

        await self._activate(key)
        return key

    async def _activate(self, key: bytes) -> None:
        await asyncio.to_thread(self._files.store, key)
        await propose_or_raise(self._proposer, WriteResources((SECRET_KEYS.write(id_of(key), {}),)))

    async def fetch_missing(self) -> bool:
        """Fetch the recorded keys that this member lacks, and return whether it now has all of them."""
        recorded = await self._read_local(lambda txn: list_resources(txn, SECRET_KEYS.name))
        for record in recorded:
            await self._find(record.name)
        return all(self._files.load(record.name) for record in recorded)

    async def _find(self, key_id: str) -> bytes | None:
        if key := self._files.load(key_id):
            return key

        for reply in await self._cluster.call_others(fetch_key, KeyRequest(key_id=key_id)):
            if isinstance(reply, KeyReply) and id_of(reply.key) == key_id:
                with suppress(OSError):  # Another process may be storing it. Otherwise it is fetched again next time.
                    await asyncio.to_thread(self._files.store, reply.key)
                return reply.key
        return None
