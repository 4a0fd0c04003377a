"""Turns any bytes into edits of a JSON document. Mutating its text would rarely give valid JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS

ODD_VALUES = (
    *("null", "true", "0", "-1", "0.5", "1e308", str(2**63), "9" * 400, '""', "[]", "{}", "[[]]", "[{}]", '[""]'),
    *('"\\u0000"', '"é"', '"0001-01-01T00:00:00+23:00"', '"9999-12-31T23:59:59-23:00"', '"99999999999999999999w"'),
    *('"https://["', '"https://a:99999"', '"{}"', '"[]"', '"**"'),
)


def edited(documents: Sequence[Any], data: bytes) -> Any:
    """Return a copy of the document that the first byte selects, with one edit for each following line.

    A line has a byte that selects a value, a byte that selects the kind of edit, and a text.
    """
    document = json.loads(json.dumps(documents[sum(data[:1]) % len(documents)]))
    places = list(_places(document))
    for line in data[1:].split(b"\n")[:4]:
        if len(line) >= 2:
            parent, key = places[line[0] % len(places)]
            parent[key] = _new_value(parent[key], line[1], line[2:].decode(errors="replace"))
    return document


def edit_seeds(documents: Sequence[Any]) -> Iterator[bytes]:
    """Yield each document unchanged, and with each kind of edit."""
    for number in range(len(documents)):
        yield bytes([number])
        yield from (bytes([number, 3, kind]) + b"1" for kind in (0, 64, 128))


def _new_value(old: Any, kind: int, text: str) -> Any:
    if kind < 64:
        return json.loads(ODD_VALUES[kind % len(ODD_VALUES)])
    if kind >= 128 and isinstance(old, str):
        position = len(old) * (kind - 128) // 127
        return old[:position] + text + old[position + len(text) :]
    with suppress(*DECODE_ERRORS):
        return msgspec.json.decode(text[:200])
    return text


def _places(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from _places(value[key])
