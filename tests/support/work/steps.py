"""Counts the calls of a function, and the instructions that SQLite runs, within the test process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from consensus.state.read.view import ReadTxn


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[tuple[Any, ...]]:
    """Return a list that gets the positional arguments of each later call of a function or method."""
    calls = []
    function = getattr(owner, name)

    def recording(*arguments: Any, **keywords: Any) -> Any:
        calls.append(arguments)
        return function(*arguments, **keywords)

    monkeypatch.setattr(owner, name, recording)
    return calls


def sql_steps(query: Callable[[ReadTxn], object], txn: ReadTxn) -> int:
    """Return the number of instructions that SQLite runs for a query."""
    steps: list[None] = []
    txn.inspect(lambda connection: connection.set_progress_handler(lambda: bool(steps.append(None)), 1))
    try:
        query(txn)
    finally:
        txn.inspect(lambda connection: connection.set_progress_handler(None, 1))
    return len(steps)
