"""A small OpenID Connect provider on loopback, whose responses a test can replace."""

from __future__ import annotations

import base64
import json
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from joserfc import jwk, jws

CLIENT_ID = "meridian"
DISCOVERY = "/.well-known/openid-configuration"


class Received(NamedTuple):
    path: str
    authorization: str | None
    form: dict[str, str]


def encode_segment(value: object) -> str:
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def new_key(key_id: str) -> jwk.ECKey:
    return jwk.ECKey.generate_key("P-256", {"kid": key_id})


class FakeIssuer(ThreadingHTTPServer):
    """A provider that logs in alice for any code. It ignores PKCE, so only the client's own checks apply.

    Attributes:
        claims: Changes to the claims of ID tokens. None removes a claim.
        responses: The status and body to send instead, by path.
        responding: Requests hang while this is cleared.
    """

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.key = new_key("first")
        self.claims: dict[str, Any] = {"preferred_username": "alice", "groups": ["devs"]}
        self.responses: dict[str, tuple[int, object]] = {}
        self.requests: list[Received] = []
        self.responding = threading.Event()
        self.responding.set()
        endpoints = {f"{name}_endpoint": f"{self.url}/{name}" for name in ("authorization", "token", "userinfo")}
        endpoints["device_authorization_endpoint"] = f"{self.url}/device"
        self.discovery: dict[str, Any] = {"issuer": self.url, "jwks_uri": f"{self.url}/keys", **endpoints}

    def payload(self, **changes: Any) -> dict[str, Any]:
        claims = {"iss": self.url, "sub": "id-1", "aud": CLIENT_ID, "exp": int(time.time()) + 3600} | changes
        return {name: value for name, value in claims.items() if value is not None}

    def token(self, key: Any = None, header: dict[str, Any] | None = None, **changes: Any) -> str:
        key = key or self.key
        header = {"alg": "ES256", "kid": key.kid} | (header or {})
        signed = f"{encode_segment(header)}.{encode_segment(self.payload(**changes))}"
        return f"{signed}.{encode_segment(jws.JWSRegistry.algorithms[header['alg']].sign(signed.encode(), key))}"

    def sign_in(self, authorization_url: str) -> str:
        """Do what a browser would do at the URL, and return the code."""
        self.claims["nonce"] = dict(parse_qsl(urlsplit(authorization_url).query))["nonce"]
        return "the-code"

    def count(self, path: str) -> int:
        return sum(request.path == path for request in self.requests)

    def respond_to(self, request: Received) -> tuple[int, object]:
        return self.respond(request.path)

    def respond(self, path: str) -> tuple[int, object]:
        device = {"device_code": "device", "user_code": "ABCD", "verification_uri": self.url, "expires_in": 600}
        documents = {
            DISCOVERY: self.discovery,
            "/keys": {"keys": [self.key.as_dict(private=False)]},
            "/device": device,
            "/token": {"access_token": "access", "refresh_token": "refresh", "id_token": self.token(**self.claims)},
            "/userinfo": {"sub": "id-1"},
        }
        return self.responses.get(path) or (200, documents.get(path))


class _Handler(BaseHTTPRequestHandler):
    server: FakeIssuer

    def do_GET(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
        request = Received(self.path, self.headers["Authorization"], form)
        self.server.requests.append(request)
        self.server.responding.wait()
        status, document = self.server.respond_to(request)
        body = document if isinstance(document, bytes) else json.dumps(document).encode()
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Location", "/redirected")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_: Any) -> None:
        pass


def running_issuer() -> AbstractContextManager[FakeIssuer]:
    return serving(FakeIssuer())


@contextmanager
def serving[IssuerT: "FakeIssuer"](issuer: IssuerT) -> Iterator[IssuerT]:
    with issuer:
        threading.Thread(target=issuer.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield issuer
        finally:
            issuer.responding.set()
            issuer.shutdown()
