"""Verifies the JWTs of other issuers (RFC 7519, RFC 8725), and reads their claims. Nothing here does I/O."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated, Any

import msgspec
from joserfc import jwk, jws
from joserfc.errors import JoseError
from msgspec import Meta

from consensus.model.globs import matches
from consensus.system import clock
from node.access import InvalidCredentials

MAX_TOKEN_BYTES = 65_536
_MAX_KEYS = 100
_MAX_CLAIM_LENGTH = 1024
_CLOCK_SKEW_SECONDS = 30
_ALGORITHMS = (*(f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)), "EdDSA", "Ed25519")
_MALFORMED = (JoseError, ValueError, TypeError, LookupError, AttributeError, RecursionError)

_REGISTRY = jws.JWSRegistry(algorithms=_ALGORITHMS, strict_check_header=False)
_REGISTRY.max_header_length = 8192  # Some issuers include their certificate chain.

Claims = dict[str, Any]
PublicKeys = tuple[jwk.Key, ...]


class _RegisteredClaims(msgspec.Struct):
    iss: str
    sub: Annotated[str, Meta(min_length=1, max_length=_MAX_CLAIM_LENGTH)]
    aud: str | list[str]
    exp: Annotated[float, Meta(le=2**40)]
    nbf: float = 0


def import_keys(key_set: Claims) -> PublicKeys:
    """Return the asymmetric signature keys of a JSON Web Key Set. Other and malformed entries are skipped."""
    entries = key_set.get("keys")
    if not isinstance(entries, list):
        return ()

    keys = []
    for entry in entries[:_MAX_KEYS]:
        with suppress(*_MALFORMED):
            is_weak = entry["kty"] == "RSA" and len(entry["n"]) < 342  # The length of 2,048 bits in base64.
            is_public = entry["kty"] != "oct" and "d" not in entry
            if is_public and entry.get("use", "sig") == "sig" and not is_weak:
                keys.append(jwk.import_key(entry))
    return tuple(keys)


class ForeignToken:
    """A JWT whose signature has not been checked yet. Keys and key URLs in its header are ignored.

    Raises:
        InvalidCredentials: the text is not a JWT with an asymmetric signature.
    """

    def __init__(self, text: str) -> None:
        try:
            self._signed = jws.extract_compact(text[:MAX_TOKEN_BYTES].encode(), registry=_REGISTRY)
            header = self._signed.headers()
            is_supported = header["alg"] in _ALGORITHMS and not header.keys() & {"crit", "b64"}
        except _MALFORMED:
            is_supported = False
        if not is_supported or len(text) > MAX_TOKEN_BYTES:
            raise InvalidCredentials("the token is not a JWT with an asymmetric signature")
        self._key_id = header.get("kid")

    def candidates(self, keys: PublicKeys) -> PublicKeys:
        """Return the keys that may have signed the token."""
        return tuple(key for key in keys if self._key_id in (None, key.kid))

    def verify(self, keys: PublicKeys, *, issuer: str, audience: str) -> Claims:
        """Check the signature, `iss`, `aud`, `exp` and `nbf`, and return the claims, which include `sub`."""
        if not any(map(self._is_signed_by, self.candidates(keys))):
            raise InvalidCredentials("the token is not signed by a key of the expected issuer")
        try:
            claims = msgspec.json.decode(self._signed.payload, type=Claims)
            registered = msgspec.convert(claims, _RegisteredClaims)
        except msgspec.DecodeError, ValueError, RecursionError:
            raise InvalidCredentials("the token lacks a valid iss, sub, aud or exp claim") from None

        if registered.iss != issuer:
            raise InvalidCredentials("the token is from another issuer")
        audiences = [registered.aud] if isinstance(registered.aud, str) else registered.aud
        if audience not in audiences:
            raise InvalidCredentials("the token is for another audience")
        if not registered.nbf - _CLOCK_SKEW_SECONDS <= clock.cluster_ms() / 1000 < registered.exp:
            raise InvalidCredentials("the token has expired, or is not valid yet")
        return claims

    def _is_signed_by(self, key: jwk.Key) -> bool:
        try:
            return jws.validate_compact(self._signed, key, registry=_REGISTRY)
        except _MALFORMED:
            return False


def find_claim(claims: Claims, name: str) -> object:
    """Return a claim, or None if it is absent. A name that starts with a slash is a JSON Pointer (RFC 6901)."""
    if not name.startswith("/"):
        return claims.get(name)
    value: object = claims
    for part in name[1:].split("/"):
        key = part.replace("~1", "/").replace("~0", "~")
        value = value.get(key) if isinstance(value, dict) else None
    return value


def claim_matches(value: object, globs: tuple[str, ...]) -> bool:
    """Return whether a claim, or an item of a list, matches a glob. Integers and booleans match as their JSON text."""
    items = value if isinstance(value, list) else [value]
    texts = (str(item).lower() if isinstance(item, int) else item for item in items)
    return any(isinstance(text, str) and len(text) <= _MAX_CLAIM_LENGTH and matches(globs, text) for text in texts)
