"""The fuzz targets for what other hosts send: the headers of registries, and the requests of nodes that join."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from multidict import CIMultiDict
from yarl import URL

from consensus.errors import DECODE_ERRORS
from consensus.model.members import Member, Membership
from node.auth.join_tokens import StoredToken
from node.config.schema import Config
from node.errors import Conflict, InvalidRequest
from node.features.external.client.listing import next_link_in
from node.features.external.client.session import _challenges
from node.features.external.client.spec import RemoteRegistry
from node.features.operations.enrollment import join
from node.features.operations.enrollment.new_node import signing_request
from node.features.operations.enrollment.protocol import EnrollmentFailed, JoinRequest, Token

_REGISTRY = RemoteRegistry(url="https://own.test")
_KEY = ec.derive_private_key(1234, ec.SECP256R1())
_NODE: Any = SimpleNamespace(config=Config())
_MEMBERS = Membership("cluster", 1, (Member("eu", "id", "eu", "eu:1", "eu:2", voter=True),))


def fuzz_registry_header(data: bytes) -> None:
    """Check challenges and links, and that the HTTP client finds the trusted host in each URL that gets a password."""
    text = data.decode(errors="surrogateescape").replace("\n", "")
    quoted = text.replace("\\", "\\\\").replace('"', '\\"')
    values = (text, f'Bearer realm="a",service="{quoted}"')
    response: Any = SimpleNamespace(headers=CIMultiDict([("WWW-Authenticate", value) for value in values]))
    challenge = _challenges(response)["bearer"]
    assert (challenge["realm"], challenge["service"]) == ("a", text)

    link = next_link_in(text)
    assert link is None or f"<{link}>" in text

    for is_encoded in (False, True):  # As a realm, and as a redirect.
        with suppress(ValueError):
            url = URL(_REGISTRY.url).join(URL(text, encoded=is_encoded))
            if _REGISTRY.trusts_token_service(str(url)):
                assert (url.scheme, (url.raw_host or "own.test").lower()) == ("https", "own.test")


def registry_header_seeds() -> Iterator[bytes]:
    """Yield a challenge, links, and URLs in which parsers tend to find different hosts."""
    yield from (b'Basic realm=a, Bearer scope="a,\\"b"', b'<a>; rel=prev, <b?c=d>; rel="next"', b"/token", b"//evil/")
    for host in (rb"evil\@own.test", b"own.test:1@evil", b"evil#@own.test", b"[::1]", b"[own.test]", b"own.test%2f.a"):
        yield b"https://%b/token" % host
    yield b"http://own.test"


def fuzz_join(data: bytes) -> None:
    """Check that no changed signing request proves another key, and that no request reserves a member's name."""
    pem = b"-----BEGIN CERTIFICATE REQUEST-----\n%b-----END CERTIFICATE REQUEST-----\n" % base64.encodebytes(data)
    with suppress(InvalidRequest):
        assert join._public_key(pem) == _KEY.public_key()
    with suppress(EnrollmentFailed):
        token = Token.decode("meridian1_" + base64.urlsafe_b64encode(data).decode())
        assert Token.decode(token.encode()) == token

    try:
        request = msgspec.json.decode(data, type=JoinRequest)
    except DECODE_ERRORS:
        return
    with suppress(InvalidRequest, Conflict):
        join._check_settings(_NODE, request)
        join._reserve_name(join.JoinState({}, {}, {}, _MEMBERS, {}), StoredToken(), request, "key")
        assert request.name != "eu"


def join_seeds() -> Iterator[bytes]:
    """Yield a signing request in DER, a token, and join requests."""
    yield base64.b64decode(b"".join(signing_request(_KEY).splitlines()[1:-1]))
    yield msgspec.msgpack.encode(Token(bytes(16), ("eu:2",)))
    for name in ("us", "eu", "us-1.example"):
        for address in ("us:1", "[::1]:1/2", "eu:1"):
            yield msgspec.json.encode(JoinRequest(name=name, region="us", address=address, csr=b"", auth_mode="rbac"))
