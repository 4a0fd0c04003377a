"""The rotation of the key that signs tokens, on a schedule and on request."""

from __future__ import annotations

import asyncio

from consensus.system import clock
from node.access import Action
from node.auth import signing_keys
from node.errors import SecretUnavailable
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

KEY_LIFETIME_MS = 30 * 86400 * 1000
INTERVAL_SECONDS = 600.0


class KeyRotationRequest(ApiRequest, frozen=True):
    """A request for a new signing key. With `revoke`, all tokens that earlier keys have signed become invalid."""

    revoke: bool = False


class ActiveSigningKey(Schema, frozen=True):
    """The id of the key that signs tokens from now on."""

    id: str


@operation("POST", "/auth/signing-keys", Action.MANAGE, SecretUnavailable)
async def rotate_signing_key(services: Services, request: KeyRotationRequest) -> ActiveSigningKey:
    """Replace the key that signs tokens. Existing tokens stay valid unless `revoke` is set."""
    key_id = await signing_keys.rotate(services.read, services.proposer, services.keyring, revoke=request.revoke)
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


CONTROLLER = Controller("signing-key", rotate_periodically)
