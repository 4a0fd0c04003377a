"""The most expensive manifests that fit in 4 MiB. Each `number` gives a different manifest."""

from __future__ import annotations

from functools import cache
from itertools import islice, product
from string import ascii_letters

from chaos.harness.images import IMAGE_INDEX, build_index, descriptor, digest_of

SUBJECT = digest_of(b"subject")

_DEPTH = 2_000_000
_ANNOTATIONS = 400_000
_LAYERS = 44_500


def deep_nesting(number: int) -> bytes:
    """Return an index in which an unknown field has millions of nested arrays."""
    return _with_fields(build_index([], number=number), b'"nested":' + b"[" * _DEPTH + b"]" * _DEPTH)


def many_annotations(number: int) -> bytes:
    """Return an index whose annotations the referrers API must list."""
    return _with_fields(_referrer(number), _annotations())


def long_annotation() -> bytes:
    """Return an index that is cheap to push, and that fills a page of the referrers API."""
    return _with_fields(_referrer(0), b'"annotations":{"text":"%b"}' % (b"x" * 4_000_000))


def many_layers(number: int) -> bytes:
    """Return an image manifest whose layers do not exist."""
    return _with_fields(b'{"schemaVersion":2,"config":%b}' % _missing_blob(number), _layers())


def _referrer(number: int) -> bytes:
    return build_index([], number=number, subject=descriptor(SUBJECT, 1, IMAGE_INDEX))


def _with_fields(document: bytes, fields: bytes) -> bytes:
    return b"%b,%b}" % (document.removesuffix(b"}"), fields)


def _missing_blob(number: int) -> bytes:
    return b'{"digest":"sha256:%064x","size":1}' % number


@cache
def _annotations() -> bytes:
    keys = islice(map(bytes, product(ascii_letters.encode(), repeat=4)), _ANNOTATIONS)
    return b'"annotations":{%b}' % b",".join(b'"%b":""' % key for key in keys)


@cache
def _layers() -> bytes:
    return b'"layers":[%b]' % b",".join(map(_missing_blob, range(_LAYERS)))
