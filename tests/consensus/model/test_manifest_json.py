"""The rewriting of deep values and unpaired surrogates, compared with decoders that do not need it."""

from __future__ import annotations

import json
import re
from unittest.mock import patch

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model import manifest_json
from consensus.model.manifest_json import decode_document
from tests.support.seeds import examples

TEXT = st.text('[]{},:"\\a', max_size=4)
VALUES = st.recursive(
    st.none() | st.integers(-9, 9) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=10,
)


@st.composite
def nearly_json(draw: st.DrawFn) -> bytes:
    """Return JSON in which up to two characters were inserted, replaced or removed."""
    text = json.dumps([[draw(VALUES)], {"k": draw(VALUES)}], separators=(",", ":"))
    for _ in range(draw(st.integers(0, 2))):
        position = draw(st.integers(0, len(text)))
        text = text[:position] + draw(st.text('[]{},:"\\1-', max_size=1)) + text[position + draw(st.integers(0, 1)) :]
    return text.encode()


def prune(value: object, levels: int) -> object:
    """Replace the arrays and objects below this many levels with None."""
    if isinstance(value, list):
        return [prune(item, levels - 1) for item in value] if levels else None
    if isinstance(value, dict):
        return {key: prune(item, levels - 1) for key, item in value.items()} if levels else None
    return value


@settings(max_examples=examples(300))
@given(nearly_json(), st.integers(2, 4))
def test_removing_deep_values_accepts_exactly_valid_json(content: bytes, step: int) -> None:
    try:
        expected = prune(json.loads(content), step - 1)
    except ValueError:
        expected = "invalid"
    with patch.object(manifest_json, "_DEPTH_STEP", step):
        try:
            actual = msgspec.json.decode(manifest_json._without_deep_values(content))
        except msgspec.DecodeError:
            actual = "invalid"
    assert actual == expected


@given(st.lists(st.sampled_from([r"\ud83d", r"\uDE00", r"\uDBFF", r"\ud7ff", r"\\", "ud83d", "a"]), max_size=6))
def test_only_unpaired_surrogates_are_replaced(pieces: list[str]) -> None:
    text = f'"{"".join(pieces)}"'
    expected = re.sub("[\ud800-\udfff]", "\ufffd", json.loads(text))
    assert decode_document(text.encode(), msgspec.json.decode) == expected
