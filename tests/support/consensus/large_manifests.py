"""Builds manifests that fill the size limit with one kind of item."""

from __future__ import annotations

from collections.abc import Iterable

from consensus.model.manifest import MAX_MANIFEST_BYTES
from consensus.model.names import Digest

# The shortest possible descriptors, as templates for a number. Each blob has one byte.
SHA256 = b'{"digest":"sha256:%064x","size":1}'
SHA512 = b'{"digest":"sha512:%0128x","size":1}'
WITH_URL = b'{"digest":"sha256:%064x","size":1,"urls":["u"]}'
CONFIG = Digest("sha256", "c" * 64)
SUBJECT = Digest("sha256", "d" * 64)

# The first fields of a manifest.
INDEX = b'{"schemaVersion":2,'
IMAGE = INDEX + b'"config":{"digest":"%s","size":1},' % str(CONFIG).encode()
REFERRER = IMAGE + b'"subject":{"digest":"%s","size":1},' % str(SUBJECT).encode()


def numbered(prefix: bytes, template: bytes, suffix: bytes) -> tuple[bytes, int]:
    """Return the largest manifest that has a list of numbered items between `prefix` and `suffix`, and their count."""
    count = (MAX_MANIFEST_BYTES - len(prefix + suffix) + 1) // (len(template % 0) + 1)
    return prefix + b",".join(template % number for number in range(count)) + suffix, count


def repeated(prefix: bytes, item: bytes, suffix: bytes) -> bytes:
    """Return the largest manifest that repeats `item` between `prefix` and `suffix`."""
    return prefix + item * ((MAX_MANIFEST_BYTES - len(prefix + suffix)) // len(item)) + suffix


def numbered_digests(numbers: Iterable[int], algorithm: str = "sha256") -> tuple[Digest, ...]:
    """Return the digests in the descriptors with these numbers."""
    return tuple(Digest(algorithm, f"{number:0{64 if algorithm == 'sha256' else 128}x}") for number in numbers)
