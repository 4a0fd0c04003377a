"""Short checksums, which show whether a file is still the one that its OS package installed.

They detect a replaced file, but not a forged one. An image's author can also edit its package database.
"""

import base64
import hashlib
import re
from pathlib import Path

from node.features.security.inspection.packages.archive import CHUNK_BYTES

CHECKSUM_BYTES = 4
_ALGORITHMS = ("md5", "sha1", "sha256")  # Of dpkg, apk and RPM. A layer's result must suit the database of any image.
_APK_DIGEST = re.compile(r"Q[12]([A-Za-z0-9+/]{8})")


def of_file(file: Path) -> bytes:
    """Return the checksums of a file for all algorithms, concatenated."""
    hashers = [hashlib.new(algorithm, usedforsecurity=False) for algorithm in _ALGORITHMS]
    with file.open("rb") as content:
        while chunk := content.read(CHUNK_BYTES):
            for hasher in hashers:
                hasher.update(chunk)
    return b"".join(hasher.digest()[:CHECKSUM_BYTES] for hasher in hashers)


def from_digest(digest: str) -> str:
    """Return the checksum for a digest in a package database, which is in hexadecimal or in apk's base64 form."""
    if encoded := _APK_DIGEST.match(digest):
        digest = base64.b64decode(encoded[1]).hex()
    return digest[: 2 * CHECKSUM_BYTES].lower()


def matches(recorded: str, actual: bytes) -> bool:
    """Return whether a result of `from_digest` describes the same content as a result of `of_file`."""
    return recorded in actual.hex(" ", CHECKSUM_BYTES).split()
