"""The token requests of a Docker daemon that has this registry in `registry-mirrors`.

Docker sends its Docker Hub credentials to a mirror, and pulls from Docker Hub if the mirror refuses them. They cannot
be told from a wrong password. Where an anonymous client may pull, they are therefore not checked at all: they count as
no failure, reach no identity provider, and the response does not show whether a guessed password is correct.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from consensus.errors import InvalidName
from consensus.model.names import RepositoryName
from node.access import Action
from node.auth.login import is_docker_hub_token, is_own_secret
from node.auth.principal import Principal
from node.auth.tokens import AccessEntry
from node.errors import StateUnconfirmed
from node.registry.service import Registry

MAX_MIRROR_SCOPES = 2  # Docker asks for the name that it pulls, and perhaps for the name in the challenge.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class MirrorRequest:
    """The scopes of a token request.

    Attributes:
        cached: The repository of a cache for each name that stands for one.
        may_be_mirrored: Whether the default upstream serves one of the names. The short name of an official image, such
            as `hub/alpine`, does not count, because a client that sends it has named this registry.
    """

    scopes: list[AccessEntry]
    cached: dict[str, str]
    may_be_mirrored: bool
    address: str

    @classmethod
    async def resolve(cls, registry: Registry, scopes: list[AccessEntry], address: str) -> MirrorRequest:
        """Look up which of the scopes are pulls from the default upstream."""
        cached = {}
        may_be_mirrored = False
        for scope in scopes:
            with suppress(InvalidName, StateUnconfirmed):
                if scope.type == "repository" and "pull" in scope.actions:
                    name = RepositoryName.parse(scope.name)
                    repository = await registry.default_repository(name)
                    if repository != name:
                        cached[scope.name] = repository.value
                        may_be_mirrored |= repository != registry.upstreams.official_image(name)
        return cls(scopes, cached, may_be_mirrored, address)

    @property
    def cache_scopes(self) -> list[AccessEntry]:
        """The scopes that pulls from the default upstream need. Docker asks only for the name that it pulls."""
        return [AccessEntry("repository", name, ("pull",)) for name in self.cached.values()]

    def has_foreign_secret(self, anonymous: Principal, username: str, secret: str) -> bool:
        """Return whether the request must be served anonymously, because its secret may be meant for Docker Hub."""
        may_be_mirrored = self.may_be_mirrored or is_docker_hub_token(secret)
        if not (may_be_mirrored and self._is_pull() and self._may_pull(anonymous)):
            return False
        return not is_own_secret(anonymous.state, username, secret)

    def warn_if_refused(self, anonymous: Principal) -> None:
        """Log that a client without a valid login may not use the cache. Docker reports that only in its own log."""
        if self.may_be_mirrored and self._is_pull() and not self._may_pull(anonymous):
            _warn_once(self.address)

    def _is_pull(self) -> bool:
        if not 0 < len(self.scopes) <= MAX_MIRROR_SCOPES:
            return False
        return all((scope.type, scope.actions) == ("repository", ("pull",)) for scope in self.scopes)

    def _may_pull(self, anonymous: Principal) -> bool:
        try:
            names = [RepositoryName.parse(self.cached.get(scope.name, scope.name)) for scope in self.scopes]
        except InvalidName:
            return False
        return all(anonymous.allows(Action.PULL, name.value) for name in names)


@lru_cache(maxsize=256)
def _warn_once(address: str) -> None:
    reason = (
        "if this is Docker with registry-mirrors, it now bypasses the cache. Give anonymous clients the permission "
        "pull on the prefix of the default upstream."
    )
    log.warning("mirror_client_refused", extra={"client": address, "reason": reason})
