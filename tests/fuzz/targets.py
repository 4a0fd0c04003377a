"""The list of fuzz targets. Each starts from seeds that are generated on every run and from a saved corpus."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from tests.fuzz import content, remote, resources, texts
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
from tests.fuzz.json_edits import edit_seeds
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


def _stateless(function: FuzzFunction, seeds: Callable[[], Iterator[bytes]], dictionary: str = "") -> FuzzTarget:
    return FuzzTarget(lambda: nullcontext(function), seeds, dictionary)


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
    "manifest": _stateless(fuzz_manifest, manifest_seeds, MANIFEST_DICTIONARY),
    "log": _stateless(fuzz_log_entry, log_entry_seeds),
    "peers": _stateless(fuzz_peer_message, peer_message_seeds),
    "forwarded": _stateless(fuzz_forwarded, forwarded_seeds, "for= proto= host= :: ::ffff: 10."),
    "proxy-protocol": _stateless(fuzz_proxy_header, proxy_header_seeds, "TCP4 TCP6 UNKNOWN"),
    "credentials": _stateless(fuzz_credentials, credential_seeds, "Basic eyJ repository: :pull"),
    "specs": _stateless(resources.fuzz_spec, lambda: edit_seeds(resources.example_specs())),
    "forms": _stateless(resources.fuzz_form, lambda: edit_seeds(resources.example_forms())),
    "yaml": _stateless(resources.fuzz_documents, resources.document_seeds, "!!float !!bool !!null <<: %YAML"),
    "readme": _stateless(texts.fuzz_readme, texts.readme_seeds, "javascript: https:// ]( &#"),
    "patterns": _stateless(texts.fuzz_pattern, texts.pattern_seeds, "** /**/ {a,b}"),
    "parameters": _stateless(texts.fuzz_parameter, texts.parameter_seeds),
    "packages": _stateless(texts.fuzz_package, texts.package_seeds, "pkg: %00 ://"),
    "registry-headers": _stateless(remote.fuzz_registry_header, remote.registry_header_seeds, "own.test"),
    "join": _stateless(remote.fuzz_join, remote.join_seeds),
    "signatures": _stateless(content.fuzz_signature, content.signature_seeds),
    "signers": _stateless(content.fuzz_signer, content.signer_seeds),
    "documents": _stateless(content.fuzz_document, lambda: edit_seeds(content.DOCUMENTS)),
    "advisories": _stateless(content.fuzz_advisory, lambda: edit_seeds(content.ADVISORIES)),
}
