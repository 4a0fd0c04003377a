"""The figures of the overload benchmark."""

from bench.cluster.write_load import summarize_overload


def test_rate_at_four_times_the_first_saturating_load_is_compared_with_the_peak() -> None:
    figures = summarize_overload({32: 50.0, 128: 95.0, 512: 70.0, 2048: 100.0})
    assert (figures["saturating_writers"], figures["percent_of_peak_at_four_times_that_load"]) == (128, 70.0)


def test_no_percentage_is_reported_if_the_load_was_too_low() -> None:
    assert summarize_overload({32: 50.0, 128: 100.0})["percent_of_peak_at_four_times_that_load"] == "not reached"
