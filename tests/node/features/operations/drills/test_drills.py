"""The operations that record and list the summaries of drills."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from node.features.operations.drills import schemas
from tests.support.management import drill_progress, drill_summary, managed_node, problems


async def test_summary_of_a_finished_run_is_listed(tmp_path: Path) -> None:
    summary = drill_summary()
    async with managed_node(tmp_path) as node:
        (await node.client.put("/drill-runs/a", json={"progress": drill_progress(report=summary)})).raise_for_status()

        record = {"id": "a", "recorded_by": node.services.caller.name, "report": summary}
        assert await node.items("/drill-reports") == [record]
        assert await node.items("/resources") == []


async def test_malformed_or_oversized_summary_is_refused(tmp_path: Path) -> None:
    cases: list[dict[str, Any]] = [
        {"started": "yesterday"},
        {"started": "2026-02-30T00:00:00Z"},
        {"seconds": -1},
        {"errors": ["x" * (schemas.MAX_ERROR_LENGTH + 1)]},
        {"faults": [{"title": "kill eu", "phases": {}}] * (schemas.MAX_FAULTS + 1)},
    ]
    async with managed_node(tmp_path) as node:
        for fields in cases:
            progress = drill_progress(report=drill_summary(**fields))
            assert problems(await node.client.put("/drill-runs/a", json={"progress": progress}))
        assert await node.items("/drill-reports") == []
