import pytest

from node.telemetry import waits


@pytest.fixture(autouse=True)
def no_earlier_waits(monkeypatch):
    """Virtual time starts again in each test."""
    monkeypatch.setattr(waits, "_longest_ended", {})
