"""Tests for the results section of `bench.standalone.s3`."""

from bench.standalone.s3 import TransferTiming, format_section


def test_section_compares_the_node_with_the_aws_cli() -> None:
    timings = [
        TransferTiming("push", "node", 2.0, 3.0),
        TransferTiming("push", "command", 1.0),
        TransferTiming("pull", "node", 1.0, 0.5),
        TransferTiming("pull", "command", 4.0),
    ]
    section = format_section(10**9, timings)
    assert "medians of 1 rounds" in section
    assert "| push | 500 | 1,000 | **0.50** | >= 0.8 | 3.0 |" in section
    assert "| pull | 1,000 | 250 | **4.00** | >= 0.8 | 0.5 |" in section
