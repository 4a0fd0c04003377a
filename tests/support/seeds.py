"""The random seed of this test run. tests/conftest.py describes MERIDIAN_SEED."""

from __future__ import annotations

import os

# 0 by default. With MERIDIAN_SEED=random, pytest draws a fresh value and prints it in the header of its report.
SEED = int(os.environ.get("MERIDIAN_SEED") or 0)


def examples(count: int) -> int:
    """Return Hypothesis's `max_examples` for an expensive property: `count` with a fresh seed, else a quarter of it."""
    return count if SEED else max(1, count // 4)
