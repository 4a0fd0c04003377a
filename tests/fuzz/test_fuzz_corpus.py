"""Runs each seed and each saved corpus input of `make fuzz` once, as a regression test."""

from __future__ import annotations

import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest
from tests.fuzz.http_requests import HttpFuzzer
from tests.fuzz.targets import CORPUS_DIR, TARGETS


@pytest.mark.e2e
@pytest.mark.parametrize("name", TARGETS)
def test_seeds_and_saved_corpus_pass(name: str) -> None:
    target = TARGETS[name]
    inputs = [*target.seeds(), *(file.read_bytes() for file in sorted((CORPUS_DIR / name).glob("*")))]
    assert len(inputs) > 10
    with target.open() as run:
        for data in inputs:
            run(data)


def test_http_fuzzer_detects_server_error() -> None:
    layer = digest_of(b"layer ")
    request = f"GET /v2/a/blobs/{layer} HTTP/1.1\r\nHost: here\r\n\r\n".encode()
    with HttpFuzzer() as fuzzer:
        fuzzer(request)
        fuzzer.delete_blob(Digest.parse(layer))
        with pytest.raises(AssertionError, match="503 Service Unavailable"):
            fuzzer(request)
