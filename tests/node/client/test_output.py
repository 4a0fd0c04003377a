"""Tests for the tables of the CLI."""

import pytest

from consensus.system import clock
from node.client.output import format_age, format_table, show_table


def test_a_value_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    show_table(["description"], [{"description": "\x1b[1A\rcafé\nforged"}])
    assert capsys.readouterr().out.splitlines() == ["DESCRIPTION", r"\x1b[1A\rcafé\nforged"]


@pytest.mark.parametrize("name_length", [5, 40, 80, 100])
def test_wide_table_fits_without_losing_a_word(name_length: int) -> None:
    row = {"name": "n" * name_length, "reason": "a long-winded reason " * 9, "digest": f"sha256:{'0' * 64}"}
    lines = format_table(list(row), [row])
    assert max(map(len, lines)) <= 100

    words = [word for word in " ".join(lines[1:]).split() if word not in ("reason:", ";", "digest:")]
    assert words == " ".join(row.values()).split()


@pytest.mark.parametrize(
    ("time", "age"), [(None, ""), (200_500, "0 s ago"), (1000, "3 min ago"), ("1970-01-03T12:00:00Z", "in 2 d")]
)
def test_age(time: int | str | None, age: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: 200_000)
    assert format_age(time) == age
