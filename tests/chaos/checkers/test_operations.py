"""Tests how histories are stored in files and how findings are formatted."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from chaos.checkers import operations
from chaos.checkers.finding import Finding
from chaos.checkers.operations import InvalidHistory
from tests.support.histories import digest, get, page, put, valid_history

pytestmark = pytest.mark.e2e


def test_history_round_trips_through_file(tmp_path: Path) -> None:
    history = valid_history(Random(1), count=50)
    operations.write(tmp_path / "history.jsonl", history)
    assert operations.read(tmp_path / "history.jsonl") == history


def test_invalid_history_file_reports_line_number(tmp_path: Path) -> None:
    (tmp_path / "history.jsonl").write_text('{"number": 1}\n')
    with pytest.raises(InvalidHistory, match="line 1"):
        operations.read(tmp_path / "history.jsonl")


def test_finding_prints_sorted_and_truncated_operations() -> None:
    history = (
        put(2, 1.5, None, 2, if_match=digest(1)),
        get(1, 0.25, 1, None),
        page(3, 2, 3, "ab", limit=2, has_more=True),
    )
    lines = str(Finding("non-linearizable", "tag app:a", "no order explains these", history * 5)).splitlines()
    assert lines[0] == "non-linearizable: tag app:a: no order explains these"
    assert [line.split()[0] for line in lines[1:4]] == ["0.2500", "0.2500", "0.2500"]
    assert lines[-1] == "    and 3 more"
    assert "get tag app:a -> 404" in lines[1]
    assert "put tag app:a = 00000000 if 00000000 -> no response" in "\n".join(lines)
    assert 'list tags app after "" n=2 -> 200 [a b] ...' in "\n".join(lines)
