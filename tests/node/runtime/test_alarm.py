"""Tests the alarm file of a member that has halted."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.runtime.alarm import Alarm, raise_alarm, read_alarm


def test_concurrent_callers_agree_on_one_stored_alarm(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    barrier = threading.Barrier(8)

    def report(number: int) -> Alarm:
        barrier.wait()
        return raise_alarm(tmp_path, "removed", "reason" * number)

    with ThreadPoolExecutor(barrier.parties) as pool:
        assert set(pool.map(report, range(barrier.parties))) == {read_alarm(tmp_path)}
    assert not caplog.records
