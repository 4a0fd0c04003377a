"""Redirect URIs, and the defense against a mix-up of OIDC providers (RFC 9700, section 4.4).

A hostile provider can send the browser on to an honest one, and would then be given that one's code. With several
issuers, a redirect must therefore show its sender: with the parameter `iss` (RFC 9207), or by arriving at a URI that is
registered only at that provider. The console and the CLI check where it arrives.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from node.access import InvalidCredentials

OWN_PATH_SUFFIX = "/provider/{name}"
CLI_PORT = 7468  # Google, Okta and Dex compare the port of a redirect URI, so the CLI needs one that can be registered.


def cli_redirect_uri(port: int) -> str:
    """Return the redirect URI of a CLI that listens on a loopback port (RFC 8252, section 7.3)."""
    return f"http://127.0.0.1:{port}/callback"


def has_several_issuers(specs: Iterable[bytes]) -> bool:
    """Return whether the stored specs of identity providers name more than one OIDC issuer."""
    issuers = {msgspec.json.decode(spec).get("issuer") for spec in specs}
    return len(issuers - {None}) > 1


def own_redirect_uri(shared_uri: str, provider: str) -> str:
    """Return the redirect URI that only the provider with this name uses."""
    location, separator, query = shared_uri.partition("?")
    return location + OWN_PATH_SUFFIX.format(name=provider) + separator + query


def require_known_sender(provider: str, redirect_uri: str, iss: str) -> None:
    """Raise InvalidCredentials unless a redirect shows its sender. The caller must compare `iss` with the issuer.

    This ignores the discovery document, which a hostile provider could change during the login.
    """
    location, _, _ = redirect_uri.partition("?")
    if not iss and not location.endswith(OWN_PATH_SUFFIX.format(name=provider)):
        raise InvalidCredentials(
            f"the authorization code may be from another identity provider than {provider}, because the parameter iss "
            "is missing"
        )
