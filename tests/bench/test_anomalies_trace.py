"""The generated audit trace never changes, so that results of the detector stay comparable."""

from __future__ import annotations

import pytest

from bench.anomalies.trace import generate


@pytest.mark.parametrize(
    ("days", "sha256"),
    [
        (3, "2d43332881426d17cbec1b6a9155045477178ce4bb0bc11690a24d3cf1dc6924"),
        pytest.param(30, "f54a16f16f4ecd2ca021264d89800bac9d155b93cce2ceecd8aae5335c8d239e", marks=pytest.mark.slow),
    ],
)
def test_trace_is_unchanged(days: int, sha256: str) -> None:
    assert generate(1, days).sha256() == sha256
