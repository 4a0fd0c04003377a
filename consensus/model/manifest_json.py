"""JSON decoding for manifests, in time and memory that are proportional to their size, whatever their shape.

msgspec skips unknown fields without allocating memory. This module closes the gaps between msgspec and Go's
`encoding/json`, which nearly all clients use: Go accepts deeper nesting and unpaired surrogates, and it matches field
names in any case.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

import msgspec

from consensus.errors import InvalidManifest

_DEPTH_STEP = 100  # The number of levels that are validated at a time. This is far below Python's recursion limit.
_TOKEN = re.compile(rb'"[^"]*"?|[\[\]{}]')
# A surrogate pair, or else an unpaired surrogate in the group.
_SURROGATE = re.compile(rb"\\u[dD][89abAB]..\\u[dD][c-fC-F]..|(\\u[dD][89a-fA-F][0-9a-fA-F]{2})")


class _Key(str):
    """The key of a JSON object. msgspec passes each key of this type to a hook, even a repeated one."""

    __slots__ = ()


_Fields = dict[_Key, msgspec.Raw]
_UNKNOWN_KEY = _Key()


def decode_document[T](content: bytes, decode: Callable[[bytes], T]) -> T:
    """Return the result of `decode`, a function that decodes the first few levels of a JSON document with msgspec.

    Raises:
        InvalidManifest: the content is not JSON, or `decode` rejects it.
    """
    try:
        content.decode()
        if b"\\ud" in content or b"\\uD" in content:
            content = _without_unpaired_surrogates(content)
        try:
            return decode(content)
        except RecursionError:
            return decode(_without_deep_values(content))
    except UnicodeDecodeError as error:
        raise InvalidManifest("the manifest is not UTF-8") from error
    except msgspec.ValidationError as error:
        raise InvalidManifest(f"the manifest is invalid: {error}") from error
    except msgspec.DecodeError as error:
        raise InvalidManifest(f"the manifest is not JSON: {error}") from error


def unique_fields(content: bytes | msgspec.Raw, names: Mapping[str, str]) -> Mapping[str, msgspec.Raw]:
    """Return the encoded values of some fields of a JSON object. `names` has their names, keyed in lower case.

    Raises:
        InvalidManifest: one of the fields is repeated or is spelled in another case. Parsers disagree about the value
            of such a field, so a client could need content that the registry does not keep for the manifest.
        msgspec.DecodeError: the content is not a JSON object.
    """
    seen: set[str] = set()

    def check_key(_: type, key: str) -> _Key:
        name = names.get(key.casefold())
        if name is None:
            return _UNKNOWN_KEY
        if key != name:
            raise InvalidManifest(f"the field {key} must be spelled {name}")
        if key in seen:
            raise InvalidManifest(f"a JSON object contains the key {key} twice")
        seen.add(key)
        return _Key(key)

    fields: Mapping[str, msgspec.Raw] = msgspec.json.decode(content, type=_Fields, dec_hook=check_key)
    return fields


def _without_unpaired_surrogates(content: bytes) -> bytes:
    """Replace escapes of unpaired surrogates with U+FFFD, as Go does. `re.sub` would need 100 bytes for each match."""
    result = bytearray(content)
    for match in _SURROGATE.finditer(content.replace(b"\\\\", b"__")):
        if match[1]:
            result[match.start() : match.end()] = rb"\ufffd"
    return bytes(result)


def _without_deep_values(content: bytes) -> bytes:
    """Validate the values that are nested at least _DEPTH_STEP levels deep, and replace them with null."""
    unescaped = content.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    pieces = [bytearray()]  # One unfinished piece for every _DEPTH_STEP open levels.
    depth = 0
    position = 0
    for token in _TOKEN.finditer(unescaped):
        start = token.start()
        if content[start] in b"[{":
            depth += 1
            if depth % _DEPTH_STEP == 0:
                pieces[-1] += content[position:start] + b" null "
                pieces.append(bytearray())
                position = start
        elif content[start] in b"]}":
            if depth % _DEPTH_STEP == 0 and len(pieces) > 1:
                msgspec.json.decode(pieces.pop() + content[position : start + 1], type=msgspec.Raw)
                position = start + 1
            depth -= 1
    if len(pieces) > 1:
        raise msgspec.DecodeError("an array or object is not closed")
    return bytes(pieces[0] + content[position:])
