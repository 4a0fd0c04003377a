"""A legitimate client that must still be served during an attack."""

from __future__ import annotations

import threading
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from time import monotonic

from chaos.harness import oci
from chaos.harness.images import ManifestBytes

REPOSITORY = "bystander/app"
REQUEST_TIMEOUT_SECONDS = 30.0
PAUSE_SECONDS = 0.05
MANIFEST = ManifestBytes("text/plain", b"bystander test content")


class Bystander:
    """A context manager that pushes and pulls in a background thread, with a new connection for each request."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._node = host, int(port)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.served = 0
        self.slowest_seconds = 0.0
        self.errors: list[str] = []

    def __enter__(self) -> Bystander:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(PAUSE_SECONDS):
            self._send(oci.post_blob(REPOSITORY, b"%d" % self.served))
            self._send(oci.put_manifest(REPOSITORY, "v1", MANIFEST.content, MANIFEST.media_type))
            self._send(oci.get_manifest(REPOSITORY, "v1"))

    def _send(self, request: oci.Request) -> None:
        started = monotonic()
        connection = HTTPConnection(*self._node, timeout=REQUEST_TIMEOUT_SECONDS)
        try:
            oci.call(connection, request)
            self.served += 1
        except (OSError, HTTPException) as error:
            self.errors.append(f"{request}: {error!r}")
        finally:
            with suppress(OSError):
                connection.close()
        self.slowest_seconds = max(self.slowest_seconds, monotonic() - started)
