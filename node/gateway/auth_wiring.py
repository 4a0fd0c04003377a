"""Construction of a gateway's authentication. Only nodes with `auth.mode = "rbac"` import this module."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from node.api.oci.context import TokenEndpoint
from node.api.oci.token import TokenIssuer
from node.auth.authenticator import RbacAuthenticator
from node.auth.login import Logins
from node.auth.stale_access import refuses_people
from node.auth.throttle import Throttle
from node.management.services import Services
from node.metadata.consistency import Consistency


def with_authentication(
    services: Services,
    consistency: Consistency,
    stack: AsyncExitStack,
    throttle_file: Path,
    secret: bytes,
    *,
    signing_seed: bytes,
) -> tuple[Services, TokenEndpoint]:
    """Return the services with an authenticator, and the handler of /token. `Throttle` gets the file and `secret`."""
    throttle = Throttle(throttle_file, secret)
    logins = Logins(
        services.config,
        read=services.read,
        cache=services.access,
        proposer=services.proposer,
        keyring=services.keyring,
        throttle=throttle,
        audit=services.audit,
        signing_seed=signing_seed,
    )
    stack.push_async_callback(logins.external.close)

    authenticator = RbacAuthenticator(
        services.state,
        consistency,
        services.access,
        logins,
        throttle,
        refuses_people=partial(refuses_people, services.members, services.config.node.name),
    )
    token_endpoint = TokenIssuer(authenticator, services.registry)
    return replace(services, authenticator=authenticator, logins=logins), token_endpoint
