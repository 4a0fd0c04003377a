"""Tests for the performance goals and the ratios that are compared with them."""

import pytest

from bench.comparison import goals
from bench.comparison.cases import all_cases
from bench.comparison.goals import GOALS, Goal
from bench.harness.servers import PRODUCTS, TLS_PRODUCTS
from tests.support.bench_results import round_results


def test_every_goal_names_a_known_case_and_server() -> None:
    assert {goal.case for goal in GOALS} <= {case.name for case in all_cases()}
    assert {goal.against for goal in GOALS} <= {product.name for product in PRODUCTS}


def test_every_goal_can_be_measured_on_both_servers() -> None:
    cases = {case.name: case for case in all_cases()}
    for goal in GOALS:
        eligible = [product.name for product in PRODUCTS + TLS_PRODUCTS if cases[goal.case].supports(product)]
        assert eligible.count("meridian") == eligible.count(goal.against) == 1


def test_case_names_are_unique() -> None:
    names = [case.name for case in all_cases()]
    assert sorted(names) == sorted(set(names))


def test_ratio_compares_medians() -> None:
    results = round_results("pulls", {"meridian": [900.0, 300.0, 310.0], "olareg": [100.0, 1.0, 101.0], "zot": [155.0]})
    assert goals.ratio(results, Goal("pulls", "olareg", 3)) == 3.1
    assert goals.ratio_to_fastest(results, "pulls", ["olareg", "zot"]) == 2.0


def test_ratio_is_none_without_measurements() -> None:
    results = round_results("pulls", {"meridian": [1.0]})
    assert goals.ratio(results, Goal("pulls", "olareg", 3)) is None
    assert goals.ratio_to_fastest(results, "pulls", ["olareg"]) is None


def test_cost_goal_is_an_upper_bound() -> None:
    assert Goal("pulls", "olareg", 0.7, cost=True).is_met(0.7)
    assert not Goal("pulls", "olareg", 0.7, cost=True).is_met(0.71)
    assert Goal("pulls", "olareg", 0.7).is_met(0.71)


@pytest.mark.parametrize("unit", ["MB/s", "req/s"])
def test_cost_is_per_gigabyte_or_per_ten_thousand_requests(unit: str) -> None:
    assert goals.cost(round_results("pulls", {"meridian": [1.0, 1.0]}).measurements, unit) == 0.5
