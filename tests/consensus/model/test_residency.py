"""`DeniedRegions` must behave like a set over all region names, including those that no rule lists."""

from itertools import product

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
