"""Signed checkpoints of the events' hash chain. Anyone can recompute the hashes, but not the signatures.

Checkpoints and their keys are resources of internal kinds. Storing a checkpoint therefore creates one event, which is
not a reason for another checkpoint.
"""

from __future__ import annotations

import base64
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import pairwise

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from consensus.db.files import read_meta
from consensus.errors import DECODE_ERRORS
from consensus.model.resource_index import StoredResource
from consensus.proposer import Proposer
from consensus.state.commands.resources import WriteResources
from consensus.state.read.cluster import stored_membership
from consensus.state.read.events import event_times
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, entropy
from node.access import Action
from node.errors import ChainBroken, Conflict, SecretUnavailable
from node.features.content.history import trimming
from node.features.identity.audit.chain import to_milliseconds, verify_chain
from node.features.identity.audit.queries import cursor_range, read_changes
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import LocalReader
from node.metadata.outcomes import propose_or_raise
from node.resources.keys import SECRET_KEYS, Keyring
from node.schemas.api import ApiRequest, Time
from node.schemas.base import Schema
from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp

MAX_CHECKPOINTS = 256
INTERVAL_SECONDS = 60.0
BATCH_SIZE = 10_000


class AuditCheckpoint(Schema, frozen=True):
    """A signed statement that the event at `cursor` has this `hash`, and of how far the events may be trimmed.

    Attributes:
        trimmed: The cursor of the last event that had been trimmed.
        oldest: The earliest time among the events that are trimmed next.
        max_events: The history policy's limit on the number of events.
        retention_seconds: The history policy's limit on their age.
        key: The Ed25519 public key, in hexadecimal.
        signature: The signature of "meridian-audit-checkpoint" and the fields before `key`, joined by newlines, in
            base64.
    """

    cluster_id: str
    cursor: int
    hash: str
    time: Time
    trimmed: int
    oldest: Time
    max_events: int
    retention_seconds: int
    key: str
    signature: str = ""

    def signed_text(self) -> bytes:
        """Return the text that the signature covers."""
        *signed_fields, _key, _signature = msgspec.structs.astuple(self)
        lines = ["meridian-audit-checkpoint", *map(str, signed_fields)]
        return "\n".join(lines).encode()


# The names are numbers. A new checkpoint replaces the oldest once all are in use.
CHECKPOINTS = InternalKind("AuditCheckpoint", AuditCheckpoint, is_restored=True)


class _AuditKey(msgspec.Struct, frozen=True):
    private: str  # It is encrypted.


# The name is the public key. No key is ever deleted.
AUDIT_KEYS = InternalKind("AuditKey", _AuditKey, is_restored=True)


class AuditCheckpoints(Schema, frozen=True):
    """The recent checkpoints, oldest first, and what else is needed to verify the hash chain.

    Attributes:
        keys: The public keys that the cluster has ever used.
        latest: The cursor of the newest event.
        index: The log index at which this was read.
        members: The members, each of which has a copy of the chain. The first is the one that responded.
    """

    checkpoints: tuple[AuditCheckpoint, ...]
    keys: tuple[str, ...]
    latest: int
    index: int
    members: tuple[str, ...]


@operation("GET", "/audit/checkpoints", Action.AUDIT, Conflict)
async def list_checkpoints(services: Services, _: ApiRequest) -> AuditCheckpoints:
    """List the signed checkpoints of the events, and their public keys."""

    def read(txn: ReadTxn) -> AuditCheckpoints:
        checkpoints = tuple(stored_checkpoints(txn).values())
        # Each checkpoint is followed by the event that stored it.
        implied_cursors = [checkpoint.cursor + 1 for checkpoint in checkpoints]
        return AuditCheckpoints(
            checkpoints=checkpoints,
            keys=_public_keys(txn),
            latest=max([cursor_range(txn).latest, *implied_cursors]),
            index=txn.applied,
            members=(services.this_member.member, *services.cluster.others),
        )

    return await services.read(read)


@operation("POST", "/audit/checkpoints", Action.MANAGE, Conflict)
async def create_checkpoint(services: Services, _: ApiRequest) -> AuditCheckpoint:
    """Sign a checkpoint of the events, or return the newest one if nothing has changed since."""
    return await sign_checkpoint(services.read_local, services.proposer, services.keyring)


async def sign_checkpoint(read_local: LocalReader, proposer: Proposer, keyring: Keyring) -> AuditCheckpoint:
    """Verify the events since the newest checkpoint, and sign and store another one if there are any.

    Raises:
        ChainBroken: the chain has been tampered with, which a new signature would conceal.
        SecretUnavailable: a key is needed, and a member is unreachable.
    """
    stored, cursors = await read_local(lambda txn: (stored_checkpoints(txn), cursor_range(txn)))
    newest = next(reversed(stored.values()), None)
    if newest and cursors.latest == newest.cursor + 1:
        return newest

    checkpoint = await sign_head(read_local, await signing_key(read_local, proposer, keyring))
    name = str(len(stored)) if len(stored) < MAX_CHECKPOINTS else next(iter(stored))
    write = CHECKPOINTS.write(name, checkpoint)
    await propose_or_raise(proposer, WriteResources((write,)))
    return checkpoint


async def sign_head(read_local: LocalReader, private: Ed25519PrivateKey) -> AuditCheckpoint:
    """Verify the events since the newest stored checkpoint, and sign the last one. Raises ChainBroken."""
    stored = await read_local(stored_checkpoints)
    head = await _verify_since(read_local, next(reversed(stored.values()), None))
    if _public(private) in (await read_local(_public_keys))[:-1]:
        raise Conflict("the key that signs the audit trail has just been replaced; retry")
    checkpoint = await read_local(partial(_unsigned_checkpoint, head, _public(private)))
    signature = base64.b64encode(private.sign(checkpoint.signed_text())).decode()
    return msgspec.structs.replace(checkpoint, signature=signature)


def signed_hashes(checkpoints: Sequence[AuditCheckpoint], keys: Collection[str]) -> dict[int, str]:
    """Return the hashes that checkpoints state, keyed by cursor.

    Raises:
        ChainBroken: a checkpoint was not signed with one of the public keys, or contradicts another.
    """
    hashes: dict[int, str] = {}
    for checkpoint in checkpoints:
        if checkpoint.key not in keys:
            raise ChainBroken(f"checkpoint {checkpoint.cursor} names the key {checkpoint.key!r}, which is not trusted")
        try:
            key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(checkpoint.key))
            key.verify(base64.b64decode(checkpoint.signature), checkpoint.signed_text())
        except (InvalidSignature, ValueError) as error:
            raise ChainBroken(f"checkpoint {checkpoint.cursor} was altered: its signature is invalid") from error
        if hashes.setdefault(checkpoint.cursor, checkpoint.hash) != checkpoint.hash:
            raise ChainBroken(f"two checkpoints of event {checkpoint.cursor} state different hashes")
    return hashes


def verify_key_periods(
    checkpoints: Sequence[AuditCheckpoint], keys: Sequence[str], key_events: Mapping[str, int], anchor: int
) -> None:
    """Check that no key has signed an event after its replacement. The disk of a removed member has the old key.

    `keys` are oldest first. `key_events` has the cursor of the event that added each, unless that has been trimmed.

    Raises:
        ChainBroken: a replaced key has signed a later event.
    """
    replaced_at = {old: key_events.get(new, anchor) for old, new in pairwise(keys)}
    for checkpoint in checkpoints:
        if checkpoint.cursor > replaced_at.get(checkpoint.key, checkpoint.cursor):
            raise ChainBroken(
                f"checkpoint {checkpoint.cursor} was signed with the key {checkpoint.key}, which was replaced by "
                f"event {replaced_at[checkpoint.key]}"
            )


def new_key(txn: ReadTxn, since_ms: int) -> str:
    """Return the public key that has replaced another since a Unix time, or an empty text."""
    signers = _by_age(txn, AUDIT_KEYS.name)
    return signers[-1].name if len(signers) > 1 and signers[-1].time_ms >= since_ms else ""


def verify_trimming(checkpoints: Sequence[AuditCheckpoint], anchor: int, last: int, policy_change: int) -> None:
    """Check that the history policy which verified checkpoints state allows trimming up to the cursor `anchor`.

    `last` is the cursor of the newest event, and `policy_change` that of the newest change to the policy, or 0.

    Raises:
        ChainBroken: the policy would have kept the event at `anchor`.
    """
    earliest_ms = _earliest_anchor_ms(checkpoints, anchor)
    max_age_ms = clock.cluster_ms() - earliest_ms + clock.MAX_CLOCK_SKEW_MS
    for checkpoint in checkpoints:
        if checkpoint.trimmed >= anchor:
            continue

        is_policy_current = checkpoint.cursor >= max(anchor, policy_change)  # A trimmed event may have changed it too.
        is_within_count = last - anchor < checkpoint.max_events
        is_within_age = max_age_ms < 1000 * checkpoint.retention_seconds
        if is_policy_current and is_within_count and is_within_age:
            raise ChainBroken(
                f"the start of the chain is missing: the history policy in checkpoint {checkpoint.cursor} does not "
                f"allow trimming the events {checkpoint.trimmed + 1} to {anchor}"
            )


def _earliest_anchor_ms(checkpoints: Sequence[AuditCheckpoint], anchor: int) -> int:
    """Return the earliest time that the checkpoints allow for the anchor, whose own time cannot be verified."""
    earliest_ms = 0
    following_ms = clock.cluster_ms()
    for checkpoint in reversed(checkpoints):
        signed_ms = to_milliseconds(datetime.fromisoformat(checkpoint.time))
        oldest_ms = to_milliseconds(datetime.fromisoformat(checkpoint.oldest))
        bound_ms = signed_ms if checkpoint.cursor < anchor else oldest_ms
        # A time that is later than a following checkpoint, or than the present, comes from a fast clock.
        if checkpoint.trimmed < anchor and not clock.is_future(bound_ms, following_ms):
            earliest_ms = max(earliest_ms, bound_ms)
        following_ms = min(following_ms, signed_ms)
    return earliest_ms


def stored_checkpoints(txn: ReadTxn) -> dict[str, AuditCheckpoint]:
    """Return the checkpoints, oldest first, keyed by resource name. Raises ChainBroken if one is malformed."""
    try:
        return {row.name: CHECKPOINTS.decode(row.spec) for row in _by_age(txn, CHECKPOINTS.name)}
    except DECODE_ERRORS as error:
        raise ChainBroken(f"a checkpoint was altered: {error}") from error


def _unsigned_checkpoint(head: AuditRecord, key: str, txn: ReadTxn) -> AuditCheckpoint:
    policy, _ = trimming.history_policy(txn)
    anchor = cursor_range(txn).anchor
    now_ms = clock.cluster_ms()
    next_trimmed_ms = [event.time_ms for event in event_times(txn, anchor, trimming.BATCH_SIZE)]
    oldest_ms = min([now_ms, *next_trimmed_ms])
    return AuditCheckpoint(
        cluster_id=cluster_id_of(txn),
        cursor=head.cursor,
        hash=head.hash,
        time=timestamp(now_ms),
        trimmed=anchor,
        oldest=timestamp(max(oldest_ms, 0)),
        max_events=policy.max_events,
        retention_seconds=policy.event_retention_seconds,
        key=key,
    )


async def _verify_since(read_local: LocalReader, checkpoint: AuditCheckpoint | None) -> AuditRecord:
    """Verify a checkpoint and the events after it, or all events if there is none. Return the last event."""
    keys, cursors = await read_local(lambda txn: (_public_keys(txn), cursor_range(txn)))
    signed = signed_hashes([checkpoint], keys) if checkpoint else {}

    cursor = max([cursors.anchor, *signed])
    while True:
        head = await read_local(partial(_verify_batch, cursor, signed))
        if head.cursor <= cursor or head.cursor >= cursors.latest:
            return head
        cursor = head.cursor


def _verify_batch(cursor: int, signed: dict[int, str], txn: ReadTxn) -> AuditRecord:
    cursor = max(cursor, cursor_range(txn).anchor)  # Events may have been trimmed in the meantime.
    events = iter(read_changes(txn, cursor - 1, BATCH_SIZE).records)
    first = next(events, None)
    if first is None or first.cursor != cursor:
        raise ChainBroken(f"event {cursor} is missing")
    return verify_chain(first, events, signed)


async def signing_key(read_local: LocalReader, proposer: Proposer, keyring: Keyring) -> Ed25519PrivateKey:
    """Return the newest key, or a new one if the secret key has changed, as it does when a member is removed."""
    signers, secret_keys = await read_local(lambda txn: (_by_age(txn, AUDIT_KEYS.name), _by_age(txn, SECRET_KEYS.name)))
    sealed = AUDIT_KEYS.decode(signers[-1].spec).private if signers else ""
    if secret_keys and sealed.startswith(f"{secret_keys[-1].name}:"):
        with suppress(SecretUnavailable):  # If the secret key has been lost, so has this key.
            seed = await keyring.decrypt(sealed, f"{AUDIT_KEYS.name}/{signers[-1].name}")
            return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(seed))

    private = Ed25519PrivateKey.from_private_bytes(entropy.token_bytes(32))
    sealed = await keyring.encrypt(private.private_bytes_raw().hex(), f"{AUDIT_KEYS.name}/{_public(private)}")
    write = AUDIT_KEYS.write(_public(private), _AuditKey(sealed))
    await propose_or_raise(proposer, WriteResources((write,)))
    return private


def _public(private: Ed25519PrivateKey) -> str:
    return private.public_key().public_bytes_raw().hex()


def _public_keys(txn: ReadTxn) -> tuple[str, ...]:
    return tuple(signer.name for signer in _by_age(txn, AUDIT_KEYS.name))


def _by_age(txn: ReadTxn, kind: str) -> list[StoredResource]:
    return sorted(list_resources(txn, kind), key=lambda resource: resource.version)


def cluster_id_of(txn: ReadTxn) -> str:
    """Return the id of the cluster, as checkpoints and backups state it."""
    return (txn.inspect(stored_membership) or txn.inspect(read_meta)).cluster_id


async def sign_periodically(context: ControllerContext) -> None:
    """Sign a checkpoint after changes, if the cluster has authentication."""
    if context.config.auth.mode == "rbac":
        async for _ in context.every(INTERVAL_SECONDS):
            await sign_checkpoint(context.read_local, context.proposer, context.keyring)


CONTROLLER = Controller("audit-checkpoints", sign_periodically)
