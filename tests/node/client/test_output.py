"""Tests for the tables of the CLI."""

import pytest

from node.client.output import show_table


def test_a_value_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    show_table(["description"], [{"description": "\x1b[1A\rcafé\nforged"}])
    assert capsys.readouterr().out.splitlines() == ["DESCRIPTION", r"\x1b[1A\rcafé\nforged"]
