"""Every valid manifest within the size limit is parsed completely, in bounded time and memory, whatever its shape."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress
from time import thread_time

import pytest

from consensus.errors import InvalidManifest
from consensus.model.manifest import (
    MAX_MANIFEST_BYTES,
    OCI_ARTIFACT,
    OCI_INDEX,
    OCI_MANIFEST,
    ParsedManifest,
    parse_manifest,
)
from tests.support.consensus.large_manifests import (
    CONFIG,
    IMAGE,
    INDEX,
    REFERRER,
    SHA256,
    SHA512,
    WITH_URL,
    numbered,
    numbered_digests,
    repeated,
)

pytestmark = pytest.mark.e2e

MAX_CPU_SECONDS = 15  # The slowest shape takes two seconds, and a quadratic algorithm would take minutes.


def parse(content: bytes, media_type: str = OCI_MANIFEST) -> ParsedManifest:
    assert MAX_MANIFEST_BYTES - 1000 < len(content) <= MAX_MANIFEST_BYTES
    started = thread_time()  # This is CPU time, so it does not grow when the machine is busy.
    try:
        return parse_manifest(content, media_type)
    finally:
        assert thread_time() - started < MAX_CPU_SECONDS


@pytest.mark.parametrize(("template", "algorithm"), [(SHA256, "sha256"), (SHA512, "sha512")], ids=["sha256", "sha512"])
def test_most_layers(template: bytes, algorithm: str) -> None:
    content, count = numbered(IMAGE + b'"layers":[', template, b"]}")
    assert parse(content).facts.blobs == (CONFIG, *numbered_digests(range(count), algorithm))


def test_most_artifact_blobs() -> None:
    content, count = numbered(b'{"blobs":[', SHA512, b"]}")
    assert parse(content, OCI_ARTIFACT).facts.blobs == numbered_digests(range(count), "sha512")


def test_most_children() -> None:
    content, count = numbered(INDEX + b'"manifests":[', SHA256, b"]}")
    assert parse(content, OCI_INDEX).facts.manifests == numbered_digests(range(count))


def test_most_layers_with_urls() -> None:
    content, count = numbered(IMAGE + b'"layers":[', WITH_URL, b"]}")
    assert parse(content).optional == numbered_digests(range(count))


def test_most_digests_in_opaque_content() -> None:
    content, count = numbered(b"", b"sha256:%064x", b"")
    assert parse(content, "text/plain").optional == numbered_digests(range(count))


@pytest.mark.parametrize("prefix", [IMAGE, REFERRER], ids=["without subject", "with subject"])
def test_most_annotations_and_longest_annotation(prefix: bytes) -> None:
    many, count = numbered(prefix + b'"annotations":{', b'"%05x":""', b"}}")
    assert len(parse(many).facts.annotations) == (count if prefix == REFERRER else 0)
    huge = repeated(prefix + b'"annotations":{"k":"', b"[{,:", b'"}}')
    assert parse(huge).facts.annotations == ((("k", "[{,:" * huge.count(b"[{,:")),) if prefix == REFERRER else ())


@pytest.mark.parametrize(
    ("prefix", "item", "suffix"),
    [
        (b'"layers":[{"digest":"%s","size":1,"urls":[' % str(CONFIG).encode(), b'"",', b'""]}]}'),
        (b'"layers":[{"digest":"%s","size":1,"data":"' % str(CONFIG).encode(), b"AAAA", b'"}]}'),
        (b'"layers":[{"digest":"%s","size":1,"mediaType":"a/' % str(CONFIG).encode(), b"b", b'"}]}'),
        (b"", b'"unknown":0,', b'"last":0}'),
        (b'"', b"k", b'":0}'),
        (b'"x":[', b"[],{},", b"0]}"),
        (b'"x":', b"9", b"}"),
        (b'"x":-0.1e', b"9", b"}"),
        (b'"x":' + b"[" * 5000 + b'"', b'],[{\\"}\\\\', b'"' + b"]" * 5000 + b"}"),
        (b"", b" \n", b'"x":0}'),
    ],
    ids=["urls", "data", "type", "fields", "key", "values", "integer", "exponent", "brackets in string", "spaces"],
)
def test_other_large_content_is_accepted(prefix: bytes, item: bytes, suffix: bytes) -> None:
    assert parse(repeated(IMAGE + prefix, item, suffix)).facts.blobs == (CONFIG,)


def test_fields_after_the_deepest_nesting_are_found() -> None:
    depth = (MAX_MANIFEST_BYTES - 500) // 8
    content = IMAGE + b'"x":' + b'{"k":[' * depth + b"]}" * depth + b',"layers":[' + SHA256 % 7 + b"]}"
    assert parse(content).facts.blobs == (CONFIG, *numbered_digests([7]))


@pytest.mark.parametrize(
    ("prefix", "item", "suffix"),
    [
        (b"", b"[", b""),
        (b"", b"[],", b""),
        (IMAGE + b'"layers":[', b"{},", b"{}]}"),
        (IMAGE + b'"x":[', b"{},", b"0]}"),
        (IMAGE + b'"x":"\\ud800', b"\\\\", b'"}'),
    ],
    ids=["nested arrays", "many arrays", "empty layers", "many objects", "backslashes"],
)
def test_malicious_json_uses_little_memory(prefix: bytes, item: bytes, suffix: bytes) -> None:
    content = repeated(prefix, item, suffix)
    tracemalloc.start()
    try:
        with suppress(InvalidManifest):
            parse(content)
        assert tracemalloc.get_traced_memory()[1] < 4 * MAX_MANIFEST_BYTES
    finally:
        tracemalloc.stop()
