"""Join tokens, and the requests that a node without a certificate sends to the peer API port of another node.

Neither side of a join can verify the other's certificate, and the token is never sent. Each side instead proves that
it knows the token, with an HMAC over the server's certificate and the node's request, which includes its signing
request. A server in the middle has another certificate, so it can pass on neither proof. Each direction has its own
label, so a proof cannot be reflected. The server's proof also covers its reply, which includes the CA.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import os
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated, Self

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS
from consensus.model.members import JoinRole, MemberName
from consensus.system.text import clean_secret, read_secret
from node.config.addresses import split_address
from node.schemas.base import Schema

STATE_PATH = "/meridian/join/v3/state"  # The status is 200 only on an empty node that is waiting for a cluster.
JOIN_PATH = "/meridian/join/v3/certificate"
REMOVAL_PATH = "/meridian/join/v3/removal"  # The query is a member id, and the response the proof of its removal.
SECRET_BYTES = 16
MAX_RESPONSE_BYTES = 65536
CONNECT_SECONDS = 5.0
RESPONSE_SECONDS = 25.0

_PREFIX = "meridian1_"
_SECRET = re.compile(r"[!-~]{22,1024}")  # 22 characters of Base64 hold 128 bits.
_SHORT_HEXADECIMAL = re.compile(r"[0-9a-fA-F]{,31}")
_MIN_DISTINCT_CHARACTERS = 6
_RESPONSE = re.compile(rb"HTTP/1\.1 ([0-9]{3}).*?\r\n\r\n(.*)", re.DOTALL)


class EnrollmentFailed(Exception):
    """The node cannot create or join a cluster at present. The message gives the reason."""


class Token(msgspec.Struct, frozen=True, array_like=True):
    """A join token: its secret and, if the cluster has created it, the peer API addresses of some members."""

    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES)]
    contacts: tuple[str, ...] = ()

    @property
    def id(self) -> str:
        """The name under which the token is stored. It does not reveal the secret."""
        return self._sign(b"meridian token id").hex()

    def encode(self) -> str:
        """Encode the token as one word that needs no quoting in a shell."""
        return _PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode the result of `encode`, or a secret that an operator has generated. Raises EnrollmentFailed."""
        text = clean_secret(text).strip()
        if text.startswith(_PREFIX):
            try:
                return msgspec.msgpack.decode(base64.urlsafe_b64decode(text.removeprefix(_PREFIX) + "=="), type=cls)
            except (*DECODE_ERRORS, ValueError) as error:
                raise EnrollmentFailed("this is not a complete join token: copy it again") from error

        is_long = _SECRET.fullmatch(text) and not _SHORT_HEXADECIMAL.fullmatch(text)
        if not is_long or len(set(text)) < _MIN_DISTINCT_CHARACTERS:
            raise EnrollmentFailed(
                "a join token must come from `meridian cluster token create`, or be one word with at least 128 random "
                "bits, such as the output of `openssl rand -hex 16`"
            )
        return cls(text.encode())

    @classmethod
    def read(cls, token_file: str) -> Self:
        """Read the token in `cluster.token_file`. Raises EnrollmentFailed."""
        try:
            return cls.decode(read_secret(token_file))
        except OSError as error:
            raise EnrollmentFailed(f"cannot read cluster.token_file {token_file}: {error.strerror}") from error
        except EnrollmentFailed as error:
            raise EnrollmentFailed(f"cluster.token_file {token_file}: {error}") from error

    def node_proof(self, server_certificate: bytes, request: bytes) -> bytes:
        """Return the proof of the node that sends `request` to a server with this DER certificate."""
        return self._sign(b"meridian join request", server_certificate, request)

    def server_proof(self, server_certificate: bytes, request: bytes, reply: bytes) -> bytes:
        """Return the proof of the server that sends `reply`."""
        return self._sign(b"meridian join reply", server_certificate, request, reply)

    def _sign(self, *parts: bytes) -> bytes:
        return hmac.digest(self.secret, b"".join(hashlib.sha256(part).digest() for part in parts), "sha256")


class Proven(Schema, frozen=True):
    """The JSON of a `JoinRequest` or a `JoinReply`, with the proof that its sender knows a token."""

    token_id: Annotated[str, Meta(max_length=64)]
    content: bytes
    proof: bytes


class JoinRequest(Schema, frozen=True):
    """A node's request to join.

    Attributes:
        address: Its `HOST:PORT/PORT`. It presents a certificate for the key in `csr` on both ports.
        csr: A PEM certificate signing request.
        cluster_id: The cluster whose data it has from an earlier membership, or "".
        drained: Whether its region must be drained before the node becomes a member.
    """

    name: MemberName
    region: Annotated[str, Meta(max_length=32)]
    address: str
    csr: bytes
    auth_mode: str
    cluster_id: str = ""
    drained: bool = False


class JoinReply(Schema, frozen=True):
    """A new member's PEM certificate, the CAs to trust, the voters' two addresses by name, and the token's role.

    `drained` confirms that field of the request, which a member of an earlier release ignores.
    """

    certificate: bytes
    trusted: bytes
    voters: dict[MemberName, tuple[str, str]]
    role: JoinRole
    drained: bool = False


@dataclass(frozen=True, slots=True)
class Connection:
    """A TLS connection to a server, whose DER `certificate` has not been verified."""

    certificate: bytes
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def send(self, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
        """Send the only request of this connection, and return the status and the body of the response."""
        head = f"{method} {path} HTTP/1.1\r\nhost: peer\r\nconnection: close\r\ncontent-length: {len(body)}\r\n\r\n"
        self.writer.write(head.encode() + body)

        received = b""
        async with asyncio.timeout(RESPONSE_SECONDS):
            while len(received) < MAX_RESPONSE_BYTES and (chunk := await self.reader.read(MAX_RESPONSE_BYTES)):
                received += chunk
        response = _RESPONSE.fullmatch(received)
        if response is None:
            raise EnrollmentFailed("it sent no HTTP response")
        return int(response[1]), response[2]


@asynccontextmanager
async def connect(address: str) -> AsyncIterator[Connection]:
    """Connect to a `host:port`. A network error, also in the block, is raised as EnrollmentFailed."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            reader, writer = await asyncio.open_connection(*split_address(address), ssl=tls)
        try:
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            yield Connection(certificate, reader, writer)
        finally:
            writer.transport.abort()
    except TimeoutError as error:
        raise EnrollmentFailed("it does not respond") from error
    except ConnectionError as error:
        raise EnrollmentFailed(os.strerror(error.errno).lower() if error.errno else "connection closed") from error
    except (OSError, ValueError) as error:
        raise EnrollmentFailed(str(error)) from error


def printable(body: bytes) -> str:
    """Return the message in an error response, which no proof covers, without control characters."""
    return re.sub(r"[^ -~]", " ", body[:500].decode(errors="replace"))
