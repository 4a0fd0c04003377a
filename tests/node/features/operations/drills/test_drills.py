"""The operations that record and list the summaries of drills."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from consensus.state.resources import list_resources
from node.features.operations.drills import api, runs, schemas
from tests.support.management import drill_summary, managed_node, problems


async def test_summaries_are_listed_newest_first_and_a_retry_changes_nothing(tmp_path: Path) -> None:
    summaries = [drill_summary(started=f"2026-01-01T00:00:{second}Z") for second in ("01.5", "01", "02")]
    async with managed_node(tmp_path) as node:
        records = [await node.post("/drill-reports", report=each) for each in summaries]
        events = await node.items("/events")
        assert await node.post("/drill-reports", report=summaries[0]) == records[0]
        assert await node.items("/events") == events
        assert [each["report"] for each in records] == summaries
        assert records[0]["recorded_by"] == node.services.caller.name
        assert await node.get("/drill-reports") == {"items": [records[2], records[0], records[1]], "next": None}
        assert await node.items("/resources") == []


async def test_only_the_newest_summaries_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "MAX_RECORDS", 2)
    async with managed_node(tmp_path) as node:
        for day in (2, 3, 4, 1):
            await node.post(
                "/drill-reports", report=drill_summary(drill=f"d{day}", started=f"2026-01-0{day}T00:00:00Z")
            )
        assert [each["report"]["drill"] for each in await node.items("/drill-reports")] == ["d4", "d3"]
        assert len(await node.services.read(lambda txn: list_resources(txn, runs.RECORD_KIND))) == 2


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
            assert problems(await node.client.post("/drill-reports", json={"report": drill_summary(**fields)}))
        assert await node.items("/drill-reports") == []
