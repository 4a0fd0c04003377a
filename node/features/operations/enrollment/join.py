"""Both sides of the two requests that a node without a certificate can send to the peer API port.

As in kubeadm, the node first downloads the CA over an unverified connection and compares it with the token's pin. It
sends the secret only on a second connection, on which that CA has authenticated the member.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from consensus.errors import DECODE_ERRORS, ConsensusError
from consensus.proposer import current_actor
from consensus.system.tls import verifying_context
from consensus.transport.handshake import dns_name
from node.errors import InvalidRequest, ManagementError, NotFound, RegistryError, TooLarge
from node.features.operations.enrollment.tokens import JoinReply, JoinRequest, Token, redeem
from node.http.errors import ClientClosedRequest
from node.http.request import Receive, Request, Scope, Send
from node.http.response import Response, json_response, send_response
from node.management.hooks import GatewayHooks, HookContext
from node.management.services import Services
from node.pki.certificates import cluster_id_of, fingerprint
from node.pki.credentials import credential_paths

CA_PATH = "/meridian/join/v1/ca"
JOIN_PATH = "/meridian/join/v2/certificate"
MAX_REQUEST_BYTES = 4096
MAX_RESPONSE_BYTES = 65536
CONNECT_SECONDS = 5.0
RESPONSE_SECONDS = 25.0

log = logging.getLogger(__name__)


class JoinFailed(Exception):
    """No member could be reached and authenticated, or the cluster refused the request."""


async def serve_join(services: Services, scope: Scope, receive: Receive, send: Send) -> None:
    """Serve an ASGI request from a client that has no certificate. The body of an error is its message."""
    request = Request(scope, receive, send)
    with suppress(ClientClosedRequest):
        try:
            response = await _respond(services, request)
        except ManagementError as error:
            response = Response(error.status, body=str(error).encode())
        except (ConsensusError, RegistryError, OSError) as error:
            log.warning("join_failed", extra={"reason": str(error)})
            response = Response(503, body=b"the member is not ready, or its cluster has no quorum")
        await send_response(request, response)


async def _respond(services: Services, request: Request) -> Response:
    if (request.method, request.path) == ("GET", CA_PATH.encode()):
        # Parse the file, because a pre-issued one may contain a key too.
        trusted = x509.load_pem_x509_certificates(credential_paths(services.config).ca.read_bytes())
        return Response(200, body=b"".join(ca.public_bytes(Encoding.PEM) for ca in trusted))
    if (request.method, request.path) != ("POST", JOIN_PATH.encode()):
        raise NotFound("the peer API requires a member's certificate")

    body = b""
    async for chunk in request.chunks():
        body += chunk
        if len(body) > MAX_REQUEST_BYTES:
            raise TooLarge(f"a join request may have at most {MAX_REQUEST_BYTES} bytes")

    try:
        join = msgspec.json.decode(body, type=JoinRequest)
    except DECODE_ERRORS as error:
        raise InvalidRequest(f"invalid join request: {error}") from error

    current_actor.set(request.actor)
    reply = await redeem(services, join)
    log.info("join_token_used", extra={"member": join.name, "client": request.client})
    return json_response(reply)


def fetch_ca(token: Token) -> x509.Certificate:
    """Return the CA that a token pins, or raise JoinFailed."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE

    reasons = list[str]()
    for name, address in token.contacts.items():
        with _collect_failure(reasons, name, address):
            _, pem = _send(tls, "GET", f"https://{address}{CA_PATH}")
            for ca in x509.load_pem_x509_certificates(pem):
                if fingerprint(ca) == token.pin.hex():
                    return ca
            raise ValueError("its CA is not the one in the token, which is outdated or belongs to another cluster")
    raise JoinFailed(f"cannot join: {'; '.join(reasons)}")


def request_certificate(token: Token, ca: x509.Certificate, request: JoinRequest) -> JoinReply:
    """Send a join request to the first of the token's members that is available, or raise JoinFailed."""
    tls = verifying_context(cadata=ca.public_bytes(Encoding.DER))
    reasons = list[str]()
    for name, address in token.contacts.items():
        with _collect_failure(reasons, name, address):
            url = f"https://{address}{JOIN_PATH}"
            host = dns_name(name, cluster_id_of(ca))
            status, body = _send(tls, "POST", url, msgspec.json.encode(request), host)
            if status == 200:
                return msgspec.json.decode(body, type=JoinReply)

            if status == 404:
                raise JoinFailed(f"cannot join: {name} runs a build of Meridian that is incompatible with this one")

            reason = body.decode(errors="replace")
            if status < 500:
                raise JoinFailed(reason)
            raise ValueError(reason)  # The next member is tried.
    raise JoinFailed(f"cannot join: {'; '.join(reasons)}. Run the same command again to retry")


def signing_request(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a PEM certificate signing request. The cluster uses only its public key."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


@contextmanager
def _collect_failure(reasons: list[str], name: str, address: str) -> Iterator[None]:
    import httpx

    try:
        yield
    except (httpx.HTTPError, httpx.InvalidURL, ValueError, msgspec.DecodeError) as error:
        reasons.append(f"{name} at {address}: {error}")


def _send(tls: ssl.SSLContext, method: str, url: str, content: bytes = b"", host: str = "") -> tuple[int, bytes]:
    import httpx

    timeout = httpx.Timeout(RESPONSE_SECONDS, connect=CONNECT_SECONDS)
    body = b""
    with (
        httpx.Client(verify=tls, timeout=timeout, trust_env=False) as client,
        client.stream(method, url, content=content, extensions={"sni_hostname": host}) as response,
    ):
        for chunk in response.iter_raw():
            body += chunk
            if len(body) > MAX_RESPONSE_BYTES:
                raise ValueError("the response is too large")
        return response.status_code, body


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Let nodes that have no certificate yet ask for one."""
    return GatewayHooks(serve_anonymous_peer=serve_join)
