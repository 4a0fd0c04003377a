"""The list of fuzz targets. Each starts from seeds that are generated on every run and from a saved corpus."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from tests.fuzz.codecs import (
    fuzz_log_entry,
    fuzz_manifest,
    fuzz_peer_message,
    log_entry_seeds,
    manifest_seeds,
    peer_message_seeds,
)
from tests.fuzz.credentials import credential_seeds, fuzz_credentials
from tests.fuzz.http_requests import HttpFuzzer, http_seeds
from tests.fuzz.proxies import forwarded_seeds, fuzz_forwarded, fuzz_proxy_header, proxy_header_seeds

CORPUS_DIR = Path(__file__).parent / "corpus"
FuzzFunction = Callable[[bytes], None]


@dataclass(frozen=True, slots=True)
class FuzzTarget:
    """One fuzz target.

    `open` yields a function that accepts any bytes and raises an exception if the code under test misbehaves.
    `dictionary` lists tokens, separated by whitespace, that random mutation would be unlikely to produce.
    """

    open: Callable[[], AbstractContextManager[FuzzFunction]]
    seeds: Callable[[], Iterator[bytes]]
    dictionary: str = ""


HTTP_DICTIONARY = """
Accept: Authorization: Connection: Content-Length: Content-Range: Content-Type: Expect: Host: If-Match: If-None-Match:
If-Range: Meridian-Consistency: Meridian-Explain: Range: Transfer-Encoding: Upgrade: X-Request-Id: chunked 100-continue
artifactType= digest= digest-algorithm= from= last= mount= n= tag= sha512: %00 %2f %ff /../ _catalog linearizable
"""
MANIFEST_DICTIONARY = """
annotations artifactType blobs config data digest fsLayers layers manifests mediaType platform schemaVersion size
subject urls NaN 1e999 null true false sha512: \\\\ud800
"""
TARGETS = {
    "http": FuzzTarget(HttpFuzzer, http_seeds, HTTP_DICTIONARY),
    "manifest": FuzzTarget(lambda: nullcontext(fuzz_manifest), manifest_seeds, MANIFEST_DICTIONARY),
    "log": FuzzTarget(lambda: nullcontext(fuzz_log_entry), log_entry_seeds),
    "peers": FuzzTarget(lambda: nullcontext(fuzz_peer_message), peer_message_seeds),
    "forwarded": FuzzTarget(lambda: nullcontext(fuzz_forwarded), forwarded_seeds, "for= proto= host= :: ::ffff: 10."),
    "proxy-protocol": FuzzTarget(lambda: nullcontext(fuzz_proxy_header), proxy_header_seeds, "TCP4 TCP6 UNKNOWN"),
    "credentials": FuzzTarget(lambda: nullcontext(fuzz_credentials), credential_seeds, "Basic eyJ repository: :pull"),
}
