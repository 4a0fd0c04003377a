"""`DeniedRegions` must behave like a set over all region names, including those that no rule lists."""

from itertools import product

import msgspec

from consensus.model.policy import ResidencyRule
from consensus.model.residency import DeniedRegions

REGIONS = {"eu", "us", "added-later"}
LISTS: list[set[str]] = [set(), {"eu"}, {"us"}, {"eu", "us"}]
CASES = [
    *((DeniedRegions.only(names), names) for names in LISTS),
    *((DeniedRegions.all_except(names), REGIONS - names) for names in LISTS),
]


def test_operations_agree_with_those_of_sets() -> None:
    for (left, left_set), (right, right_set) in product(CASES, repeat=2):
        assert (left | right).among(REGIONS) == left_set | right_set
        assert (left - right).among(REGIONS) == left_set - right_set
        assert (left <= right) == (left_set <= right_set)


def test_every_restriction_denies_an_unknown_region() -> None:
    for denied, expected in CASES:
        assert ("" in denied) == bool(denied) == bool(expected)


def test_older_rule_keeps_its_meaning_and_its_encoding() -> None:
    stored = b'{"repositories":["hr/**"],"regions":["us"]}'
    rule = msgspec.json.decode(stored, type=ResidencyRule)
    assert rule.denied.among(REGIONS) == {"us"}
    assert msgspec.json.encode(rule) == stored
