"""Validated names: digests, repositories, tags, regions and media types.

Create these values by parsing, so that every instance is well formed. The grammars come from distribution-spec v1.1,
"Pulling manifests" (names and tags), and image-spec descriptor.md, "Digests".
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from functools import lru_cache, total_ordering
from typing import Final, NewType, Self

from consensus.errors import InvalidName

MAX_REPOSITORY_CHARACTERS = 255
StoreId = NewType("StoreId", str)  # 32 hex characters, chosen at random when a store is created and never reused.

_HEX_LENGTH = {"sha256": 64, "sha512": 128}
_ALGORITHM_CODE = {"sha256": b"\1", "sha512": b"\2"}
_ALGORITHM_BY_CODE = {code: name for name, code in _ALGORITHM_CODE.items()}
_HEX = re.compile(r"[0-9a-f]+")
_REPOSITORY = re.compile(r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*)*")
_TAG = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}")
_REGION = re.compile(r"[a-z][a-z0-9-]{0,31}")
MEDIA_TYPE = re.compile(r"[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}/[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}")


# Digests, repository names and tags are plain classes, because msgspec would encode a dataclass field by field and
# decode it without validation. `consensus.state.commands.codec` gives them a compact encoding and parses them.


@total_ordering
class Digest:
    """A content address: `sha256:<64 hex>` or `sha512:<128 hex>`, in lower case."""

    __slots__ = ("algorithm", "hex")

    def __init__(self, algorithm: str, hex: str) -> None:
        self.algorithm: Final = algorithm
        self.hex: Final = hex

    @classmethod
    def parse(cls, text: str) -> Digest:
        """Parse a digest.

        Raises:
            InvalidName: the text is not a SHA-256 or SHA-512 digest in its exact registered form.
        """
        return _parse_digest(text)

    @classmethod
    def from_bytes(cls, packed: bytes) -> Digest:
        """Parse the binary form that `packed` returns.

        Raises:
            InvalidName: the bytes are not a packed digest.
        """
        algorithm = _ALGORITHM_BY_CODE.get(packed[:1])
        if algorithm is None or len(packed) != 1 + _HEX_LENGTH[algorithm] // 2:
            raise InvalidName("digest", packed.hex(), "not a packed digest")
        return cls(algorithm, packed[1:].hex())

    @property
    def packed(self) -> bytes:
        """The binary form stored in the state: one algorithm byte and the raw hash, 33 or 65 bytes in total."""
        return _ALGORITHM_CODE[self.algorithm] + bytes.fromhex(self.hex)

    def matches(self, content: bytes) -> bool:
        """Return whether this is the digest of `content`."""
        return hashlib.new(self.algorithm, content).hexdigest() == self.hex

    def __str__(self) -> str:
        return f"{self.algorithm}:{self.hex}"

    def __repr__(self) -> str:
        return f"Digest({self.algorithm!r}, {self.hex!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Digest) and self.hex == other.hex and self.algorithm == other.algorithm

    def __lt__(self, other: Digest) -> bool:
        return (self.algorithm, self.hex) < (other.algorithm, other.hex)

    def __hash__(self) -> int:
        return hash(self.hex)


@lru_cache(maxsize=4096)
def _parse_digest(text: str) -> Digest:
    algorithm, separator, encoded = text.partition(":")
    if not separator:
        raise InvalidName("digest", text, "expected <algorithm>:<hex>")
    length = _HEX_LENGTH.get(algorithm)
    if length is None:
        raise InvalidName("digest", text, "unsupported algorithm; sha256 and sha512 are supported")
    if len(encoded) != length or not _HEX.fullmatch(encoded):
        raise InvalidName("digest", text, f"{algorithm} requires {length} lower-case hexadecimal characters")
    return Digest(algorithm, encoded)


@total_ordering
class _Name:
    """Text that compares equal only to text of the same class."""

    __slots__ = ("value",)

    def __init__(self, value: str) -> None:
        self.value: Final = value

    def __str__(self) -> str:
        return self.value

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, type(self)) and self.value == other.value

    def __lt__(self, other: Self) -> bool:
        return self.value < other.value

    def __hash__(self) -> int:
        return hash(self.value)


class RepositoryName(_Name):
    """A repository name (`<name>` in the specification): any number of path components, up to 255 characters."""

    __slots__ = ()

    @classmethod
    def parse(cls, text: str) -> RepositoryName:
        """Parse a repository name.

        Raises:
            InvalidName: the name is malformed or too long.
        """
        return _parse_repository(text)


@lru_cache(maxsize=4096)
def _parse_repository(text: str) -> RepositoryName:
    if len(text) > MAX_REPOSITORY_CHARACTERS:
        raise InvalidName("repository", text, f"longer than {MAX_REPOSITORY_CHARACTERS} characters")
    if not _REPOSITORY.fullmatch(text):
        raise InvalidName(
            "repository", text, "components must be lower-case letters and digits, separated by . _ __ - or /"
        )
    return RepositoryName(text)


class Tag(_Name):
    """A name for a manifest within a repository, up to 128 characters long."""

    __slots__ = ()

    @classmethod
    def parse(cls, text: str) -> Tag:
        """Parse a tag.

        Raises:
            InvalidName: the tag is malformed or too long.
        """
        return _parse_tag(text)


@lru_cache(maxsize=4096)
def _parse_tag(text: str) -> Tag:
    if not _TAG.fullmatch(text):
        raise InvalidName(
            "tag", text, "expected at most 128 letters, digits, '_', '.' or '-', not starting with '.' or '-'"
        )
    return Tag(text)


Reference = Tag | Digest


def parse_reference(text: str) -> Reference:
    """Parse a `<tag-or-digest>`. Text that contains a colon must be a digest.

    Raises:
        InvalidName: the text is neither a valid tag nor a valid digest.
    """
    return Digest.parse(text) if ":" in text else Tag.parse(text)


@dataclass(frozen=True, slots=True, order=True)
class Region:
    """The name of a region: `[a-z][a-z0-9-]{0,31}`."""

    value: str

    @classmethod
    def parse(cls, text: str) -> Region:
        """Parse a region name.

        Raises:
            InvalidName: the name is malformed or too long.
        """
        if not _REGION.fullmatch(text):
            raise InvalidName("region", text, "expected a lower-case letter, then up to 31 letters, digits or '-'")
        return cls(text)

    def __str__(self) -> str:
        return self.value


def parse_media_type(text: str) -> str:
    """Parse a `type/subtype` (RFC 6838, section 4.2), dropping any parameters after a semicolon.

    Raises:
        InvalidName: the text is not a media type.
    """
    bare = text.partition(";")[0].strip()
    if not MEDIA_TYPE.fullmatch(bare):
        raise InvalidName("media type", text, "expected type/subtype")
    return bare
