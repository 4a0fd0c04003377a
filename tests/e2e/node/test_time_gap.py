"""A real standalone node remembers when it last ran."""

from __future__ import annotations

import json
from pathlib import Path

from node.maintenance.time_gaps import MAX_GAP_MS, TRUSTED_TIME_FILE
from tests.support.nodes import running_node
from tests.support.waiting import eventually


def test_a_start_long_after_the_last_run_pauses_deletion(tmp_path: Path) -> None:
    with running_node(tmp_path) as node:
        file = node.data_dir / TRUSTED_TIME_FILE
        eventually(file.exists)
        node.stop()

        saved = json.loads(file.read_text())
        file.write_text(json.dumps({"time_ms": saved["time_ms"] - 2 * MAX_GAP_MS}))
        node.start()
        node.wait_for("clock_gap_found")
