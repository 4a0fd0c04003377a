"""Signed upload IDs as clients see them: `<uuid>.<node>.<mac>`, valid for one repository.

The MAC (HMAC-SHA-256, truncated to 128 bits) covers the UUID, the node and the repository. An ID therefore cannot be
guessed, used with another repository or pointed at another node. The ID includes the node because only that node has
the upload's data.

The UUID starts with a hash of the client, against whose limit the upload counts, and a hash of the Authorization header
that opened the upload.

In a URL, the ID is followed by `-<offset>` once the upload has data (see `node.registry.upload_retries`). The offset is
not a query parameter, because some clients append `?digest=` to the URL without parsing it.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from functools import lru_cache

from consensus.model.names import RepositoryName
from node.errors import UploadUnknown
from replication.stores import NO_OWNER

_MAX_CHARACTERS = 256
_MAC_CHARACTERS = 32
_WITH_OFFSET = re.compile(r"(.{1,256}\.[0-9a-f]+)-([0-9]{1,18})")


def with_offset(signed_id: str, offset: int) -> str:
    """Return the last segment of the URL for a request that continues an upload at `offset`."""
    return f"{signed_id}-{offset}" if offset else signed_id


def split_offset(segment: str) -> tuple[str, int]:
    """Return the signed ID and the offset in the last segment of an upload's URL."""
    match = _WITH_OFFSET.fullmatch(segment)
    return (match[1], int(match[2])) if match else (segment, 0)


def owner_node(signed_id: str) -> str:
    """Return the node ID in a signed upload ID, or "" if it is malformed. Only that node can verify the ID."""
    parts = signed_id.split(".")
    return parts[1] if len(parts) == 3 and len(signed_id) <= _MAX_CHARACTERS and signed_id.isascii() else ""


def opener_of(header: bytes | None) -> str:
    """Return the four hexadecimal digits for an Authorization header, which are the second group of the UUID."""
    claims = (header or b"").split(b".")[1:2]  # The holder of a token can vary its other parts, but not this one.
    return hashlib.sha256(b"".join(claims)).hexdigest()[:4]


def was_opened_with(signed_id: str, header: bytes | None) -> bool:
    """Return whether an upload ID names an Authorization header as its opener. The upload's node verifies the ID."""
    _, _, after_owner = signed_id.partition("-")
    return after_owner.startswith(opener_of(header))


@lru_cache(maxsize=1024)
def _owner_prefix(secret: bytes, client: str) -> str:
    return hmac.digest(secret, b"\0" + client.encode(), "sha256").hex()[: len(NO_OWNER)]


class UploadIds:
    """The signer and verifier of one node's upload IDs."""

    def __init__(self, node_id: str, secret: bytes) -> None:
        if len(secret) < 16:
            raise ValueError("the secret for signing upload IDs must be at least 16 bytes long")
        self._node_id = node_id
        self._secret = secret

    def sign(self, upload_id: str, repository: RepositoryName) -> str:
        """Return the signed, URL-safe ID of an upload on this node."""
        return f"{upload_id}.{self._node_id}.{self._mac(upload_id, self._node_id, repository)}"

    def verify(self, signed_id: str, repository: RepositoryName) -> str:
        """Verify a signed ID, which may be followed by an offset, and return the store's ID for the upload.

        Raises:
            UploadUnknown: this node did not issue the ID for this repository.
        """
        without_offset, _ = split_offset(signed_id)
        payload, _, mac = without_offset.rpartition(".")
        upload_id, _, node_id = payload.partition(".")
        if len(signed_id) > _MAX_CHARACTERS or not signed_id.isascii() or node_id != self._node_id:
            raise UploadUnknown
        if not hmac.compare_digest(mac, self._mac(upload_id, node_id, repository)):
            raise UploadUnknown
        return upload_id

    def owner(self, client: str) -> str:
        """Return the prefix of a client's upload IDs: eight hexadecimal digits that do not reveal the client."""
        return _owner_prefix(self._secret, client)

    def _mac(self, upload_id: str, node_id: str, repository: RepositoryName) -> str:
        message = "\0".join((upload_id, node_id, repository.value)).encode()
        return hmac.digest(self._secret, message, "sha256").hex()[:_MAC_CHARACTERS]
