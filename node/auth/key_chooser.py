"""The choice of the key with which a gateway signs tokens (see `node.auth.signing_keys`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from consensus.proposer import acting_as
from consensus.state.commands.base import Actor
from node.auth import signing_keys
from node.auth.state import AccessState
from node.resources.keys import Keyring


class PrivateKey(NamedTuple):
    """A signing key with its private part."""

    id: str
    pem: str


class KeyChooser:
    """Returns the member's own key if the log has it, and otherwise the shared key."""

    def __init__(
        self,
        member: str,
        seed: bytes,
        keyring: Keyring,
        load_state: Callable[[], Awaitable[AccessState]],
        create_shared_key: Callable[[], Awaitable[str]],
    ) -> None:
        self._member = member
        self._seed = seed
        self._keyring = keyring
        self._load_state = load_state
        self._create_shared_key = create_shared_key
        self._lock = asyncio.Lock()
        self._shared: PrivateKey | None = None  # The last shared key that was decrypted.
        self._own: PrivateKey | None = None
        self._searched: Mapping[str, signing_keys.SigningKey] | None = None  # The keys in which `_own` was looked up.

    def try_get(self, state: AccessState) -> PrivateKey | None:
        """Return the key, or None if the shared key must be created or decrypted first."""
        if state.keys is not self._searched:
            key_id = signing_keys.own_key_id(state.keys, self._member, self._seed) if self._seed else None
            self._own = PrivateKey(key_id, signing_keys.own_private_pem(self._seed, key_id)) if key_id else None
            self._searched = state.keys
        if self._own:
            return self._own

        stored = state.keys.get(self._shared.id) if self._shared else None
        return self._shared if stored and stored.private else None

    async def get(self, state: AccessState) -> PrivateKey:
        """Return the key. Raises SecretUnavailable if the shared key is needed, and cannot be created or decrypted."""
        if key := self.try_get(state):
            return key

        if signing_keys.shared_key_id(state.keys) is None:
            async with self._lock:
                state = await self._load_state()
                if signing_keys.shared_key_id(state.keys) is None:
                    with acting_as(Actor("system:login")):
                        await self._create_shared_key()
            state = await self._load_state()

        key_id = signing_keys.shared_key_id(state.keys)
        assert key_id
        pem = await self._keyring.decrypt(state.keys[key_id].private, signing_keys.PURPOSE)
        self._shared = PrivateKey(key_id, pem)
        return self._shared
