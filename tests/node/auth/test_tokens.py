"""Nothing but a token that a known key has signed is accepted."""

from __future__ import annotations

import base64
import json

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey

from node.access import InvalidCredentials
from node.auth import tokens
from node.auth.principal import Login
from node.auth.rules import Policy
from node.auth.signing_keys import SigningKey
from node.auth.state import AccessState

KEY = ECKey.generate_key("P-256")
STATE = AccessState(Policy({}), {}, {}, {}, {}, {}, {}, {"key": SigningKey(KEY.as_pem(private=False).decode(), 0)})
LOGIN = Login("user:älice", "credential", "session", expires_ms=1000 << 32)
HEADER = {"alg": "ES256", "kid": "key"}


def new_token() -> str:
    return tokens.encode("key", KEY.as_pem(private=True).decode(), tokens.ACCESS, LOGIN, (tokens.API,))


def encode_part(value: object) -> str:
    return base64.urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=").decode()


def test_altered_and_forged_tokens_are_refused() -> None:
    token = new_token()
    header, payload, signature = token.split(".")
    claims = jwt.decode(token, KEY, algorithms=["ES256"]).claims
    assert tokens.decode(STATE, token.encode(), tokens.ACCESS) == (LOGIN, None)
    forgeries = [
        *(token[:length] for length in range(len(token))),
        *(f"{token}{suffix}" for suffix in ("A", "AAAA", ".", "\n", "é")),
        f"{header}.{encode_part(claims | {'sub': 'user:admin'})}.{signature}",
        f"{header}.{payload}.{'A' * len(signature)}",
        f"{encode_part({'typ': 'JWT', 'alg': 'none', 'kid': 'key'})}.{payload}.",
        f"{encode_part([[[]]])}.{payload}.{signature}",
        jwt.encode(HEADER, claims, ECKey.generate_key("P-256")),
        jwt.encode(HEADER | {"kid": "other"}, claims, KEY),
        jwt.encode(HEADER, claims | {"exp": "never"}, KEY),
    ]
    for forgery in forgeries:
        with pytest.raises(InvalidCredentials):
            tokens.decode(STATE, forgery.encode(), tokens.ACCESS)
