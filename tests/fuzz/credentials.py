"""The fuzz target for what clients send before they have logged in: Authorization headers and token scopes."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import suppress

from joserfc.jwk import ECKey

from node.access import InvalidCredentials
from node.auth import tokens
from node.auth.authenticator import parse_basic
from node.auth.principal import Login, Principal
from node.auth.rules import Policy
from node.auth.signing_keys import SigningKey
from node.auth.state import AccessState
from node.http.errors import MalformedRequest

_KEY = ECKey.generate_key("P-256")
_STATE = AccessState(Policy({}), {}, {}, {}, {}, {}, {}, {"key": SigningKey(_KEY.as_pem(private=False).decode(), 0)})
_LOGIN = Login("user:alice", "credential", expires_ms=1 << 50)


def fuzz_credentials(data: bytes) -> None:
    """Check that the parsers raise only their own errors, accept no forged token, and grant no repository."""
    with suppress(InvalidCredentials):
        assert ":" not in parse_basic(data)[0]
    with suppress(InvalidCredentials):
        assert tokens.decode(_STATE, data, tokens.ACCESS)[0].principal == _LOGIN.principal
    with suppress(MalformedRequest):
        granted = tokens.grant(Principal(_STATE, Login()), tokens.parse_scopes([data.decode(errors="replace")]))
        assert {*granted} <= {tokens.CATALOG, tokens.API}


def credential_seeds() -> Iterator[bytes]:
    """Yield Basic headers, both kinds of token, and each form of a scope."""
    for pair in (b":", b"alice:a:b", b"robot+ci:mrd_", b"no colon", b"\xff:\xff"):
        yield b"Basic " + base64.b64encode(pair)
    for audience in (tokens.ACCESS, tokens.REFRESH):
        yield tokens.encode("key", _KEY.as_pem(private=True).decode(), audience, _LOGIN, (tokens.API,)).encode()
    yield from (b"repository:a/b:pull,push", b"repository(plugin):a:*", b"registry:catalog:* registry:api:*", b"a:b:1:")
