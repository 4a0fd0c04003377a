"""The rotation of the keys that sign tokens, on a schedule and on request, and the keys of the members."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from consensus.errors import LogError
from consensus.system import clock
from consensus.system.backoff import Backoff
from consensus.version import SAFE_DEFAULTS_VERSION
from node.access import Action
from node.auth import signing_keys
from node.errors import SecretUnavailable
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.metadata.watch import LEADERSHIP
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

KEY_LIFETIME_MS = 30 * 86400 * 1000
INTERVAL_SECONDS = 600.0
MIN_RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 10.0


class KeyRotationRequest(ApiRequest, frozen=True):
    """A request for a new signing key. With `revoke`, all tokens that earlier keys have signed become invalid."""

    revoke: bool = False


class ActiveSigningKey(Schema, frozen=True):
    """The id of the new shared key. The members of a cluster also replace their own keys."""

    id: str


@operation("POST", "/auth/signing-keys", Action.MANAGE, SecretUnavailable)
async def rotate_signing_key(services: Services, request: KeyRotationRequest) -> ActiveSigningKey:
    """Replace the key that signs tokens. Existing tokens stay valid unless `revoke` is set."""
    revoke = signing_keys.Revoke.ALL if request.revoke else signing_keys.Revoke.NONE
    key_id = await signing_keys.rotate(services.read, services.proposer, services.keyring, revoke=revoke)
    return ActiveSigningKey(id=key_id)


async def rotate_periodically(context: ControllerContext) -> None:
    """Create the first key before any region needs it, and replace a key that is old or cannot be decrypted."""
    while context.config.auth.mode != "none":
        keys = await context.read_local(signing_keys.read_keys)
        active = next((key for key in keys.values() if key.private), None)
        if active is None or not await _is_usable(context, active):
            await signing_keys.rotate(context.read_local, context.proposer, context.keyring, only_first=not active)
        await asyncio.sleep(INTERVAL_SECONDS)


async def _is_usable(context: ControllerContext, key: signing_keys.SigningKey) -> bool:
    try:
        await context.keyring.decrypt(key.private, signing_keys.PURPOSE)
    except SecretUnavailable:
        return False
    return clock.age_ms(key.created_ms) < KEY_LIFETIME_MS


async def publish_member_key(context: ControllerContext) -> None:
    """Publish a key for this member after its start, and after each rotation. Without a quorum, keep trying."""
    config = context.config
    if config.auth.mode == "none" or not (config.is_member and context.signing_seed):
        return

    changes = context.watch(signing_keys.SIGNING_KEYS.name, LEADERSHIP)
    backoff = Backoff(MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
    while True:
        if await _has_member_key(context):
            backoff.reset()
            await changes.wait()
            continue

        with suppress(LogError):
            await context.metadata.sync()
            if not await _has_member_key(context):
                keys = await context.read_local(signing_keys.read_keys)
                await context.proposer.propose(signing_keys.publication(keys, config.node.name, context.signing_seed))
        await changes.wait(backoff.next_delay())


async def _has_member_key(context: ControllerContext) -> bool:
    keys = await context.read_local(signing_keys.read_keys)
    key_id = signing_keys.own_key_id(keys, context.config.node.name, context.signing_seed)
    return key_id is not None and not keys[key_id].retired_ms


CONTROLLER = Controller("signing-key", rotate_periodically)
MEMBER_CONTROLLER = Controller(
    "member-signing-key", publish_member_key, since=SAFE_DEFAULTS_VERSION, on_every_member=True, needs_store=False
)
