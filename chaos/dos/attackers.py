"""The attackers' HTTP clients, which connect from several loopback addresses, and the blobs that they push."""

from __future__ import annotations

import hashlib
import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection

from chaos.harness import oci

REPOSITORY = "dos/app"
CONNECTIONS_PER_ADDRESS = 2000  # Connections per source address. This is below any gateway's per-client limit.
BLOCK_BYTES = 1024 * 1024
TIMEOUT_SECONDS = 60.0
_FILLER = hashlib.shake_256(b"dos").digest(BLOCK_BYTES)


class Attackers:
    """Opens connections to the node at HOST:PORT. A connection's number determines its source address."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._node = host, int(port)

    def connect(self, number: int) -> socket.socket:
        """Open a raw TCP connection from the source address for `number`."""
        return socket.create_connection(self._node, TIMEOUT_SECONDS, source_address=self._source_address(number))

    def client(self, number: int) -> HTTPConnection:
        """Return an HTTP client that connects from the source address for `number`."""
        return HTTPConnection(*self._node, timeout=TIMEOUT_SECONDS, source_address=self._source_address(number))

    def push(self, number: int, size_bytes: int) -> str:
        """Push a blob whose content is unique to `number`, and return its digest.

        Raises:
            UnexpectedStatus: the node did not accept the blob.
        """
        digest = hashlib.sha256()
        for block in blob_blocks(number, size_bytes):
            digest.update(block)
        name = f"sha256:{digest.hexdigest()}"
        with closing(self.client(number)) as client:
            oci.upload_blob(client, REPOSITORY, name, blob_blocks(number, size_bytes), size_bytes, streamed=False)
        return name

    def start_upload(self, client: HTTPConnection) -> str:
        """Start an upload and return the path of its URL.

        Raises:
            UnexpectedStatus: the node did not return 202.
        """
        response = oci.call(client, oci.start_upload(REPOSITORY))
        return oci.target_of(response.headers["location"])

    def pull(self, number: int, digest: str, size_bytes: int) -> None:
        """Pull a blob and discard its content.

        Raises:
            UnexpectedStatus: the status or the size was wrong.
        """
        with closing(self.client(number)) as client:
            oci.download_blob(client, REPOSITORY, digest, size_bytes)

    def _source_address(self, number: int) -> tuple[str, int]:
        return f"127.0.1.{1 + number // CONNECTIONS_PER_ADDRESS % 250}", 0


def blob_blocks(number: int, size_bytes: int) -> Iterator[bytes]:
    """Yield the content of the blob for `number`, one block at a time."""
    for start in range(0, size_bytes, BLOCK_BYTES):
        yield (b"%d %d " % (number, start) + _FILLER)[: min(BLOCK_BYTES, size_bytes - start)]
