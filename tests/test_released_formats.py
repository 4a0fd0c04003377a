"""This build keeps the formats and names that docs/reference/compatibility.md promises.

If a test of released data fails, fix the code. `tests/consensus/golden/generate.py` writes that data.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec
import pytest
from msgspec.inspect import type_info

from consensus.version import MAX_CLUSTER_VERSION
from tests.support.upgrade.formats import describe_formats, describe_type, incompatibilities
from tests.support.upgrade.golden import GoldenData

FIRST_STABLE_VERSION = 11  # The cluster version of release 1.0.
NAME = ("name", Literal["a", "b"])
SIZE = ("size", int, 1)


@pytest.fixture(scope="module")
def current() -> dict[str, str]:
    return describe_formats()


@pytest.mark.parametrize("version", range(FIRST_STABLE_VERSION, MAX_CLUSTER_VERSION + 1))
def test_released_formats_and_names_are_kept(current: dict[str, str], version: int) -> None:
    assert incompatibilities(GoldenData(version).formats(), current) == []


def test_additions_to_replicated_data_have_a_new_cluster_version(current: dict[str, str]) -> None:
    added = current.keys() - GoldenData(MAX_CLUSTER_VERSION).formats().keys()
    assert sorted(path for path in added if path.startswith(("log ", "kind ", "state "))) == []


@pytest.mark.parametrize(
    ("fields", "is_compatible"),
    [
        pytest.param([NAME, SIZE, ("new", str, "")], True, id="new optional field"),
        pytest.param([("name", Literal["a", "b", "c"]), SIZE], True, id="new value"),
        pytest.param([NAME, ("new", str), SIZE], False, id="new required field"),
        pytest.param([("name", Literal["a"]), SIZE], False, id="removed value"),
        pytest.param([NAME], False, id="removed field"),
        pytest.param([NAME, ("size", int, 2)], False, id="other default"),
        pytest.param([NAME, ("size", int | None, 1)], False, id="other type"),
    ],
)
def test_comparison_on_examples(fields: list[Any], is_compatible: bool) -> None:
    def describe(inner_fields: list[Any]) -> dict[str, str]:
        outer = msgspec.defstruct("Outer", [("inner", msgspec.defstruct("Inner", inner_fields))])
        return dict(describe_type("example", type_info(outer)))

    problems = incompatibilities(describe([NAME, SIZE]), describe(fields))
    assert (not problems) == is_compatible
