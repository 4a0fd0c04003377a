"""The timeline on the page of a drill."""

from __future__ import annotations

from functools import partial

from node.features.operations.drills import runs
from tests.support.access import SecuredNode
from tests.support.console.client import Browser
from tests.support.management import drill_progress, drill_summary


async def test_only_short_delays_without_errors_are_folded(secured: SecuredNode, admin: Browser) -> None:
    timeline = []
    for text, start, end, failures in (("Brief", 1, 2, 0), ("Refused", 4, 5, 1), ("Hung", 7, 15, 0)):
        event = {"text": text, "probe": "eu pushes"}
        timeline.append({**event, "type": "failing", "seconds": start})
        timeline.append({**event, "type": "recovered", "seconds": end, "failed_requests": failures})
    timeline.append({"text": "Ongoing", "probe": "eu pushes", "type": "failing", "seconds": 19})
    response = await secured.admin.client.put("/drill-runs/1", json={"progress": drill_progress(timeline=timeline)})
    response.raise_for_status()

    shown, _, folded = (await admin.get("/ui/operations/drills/1")).text.partition('id="delays"')
    assert [shown.count(text) for text in ("Brief", "Refused", "Hung", "Ongoing")] == [0, 1, 1, 1]
    assert shown.count('<rect class="bad"') == 3
    assert "Brief" in folded


async def test_history_has_the_chart_and_no_figure_that_was_not_measured(secured: SecuredNode, admin: Browser) -> None:
    api = secured.admin
    refused = drill_summary(passed=False, pull_rto_seconds=0, push_rto_seconds=0, objectives=[], faults=[])
    for run_id, report in (("a", drill_summary()), ("b", refused)):
        await api.client.put(f"/drill-runs/{run_id}", json={"progress": drill_progress(report=report)})
    skip = partial(runs.skip_change, "c", "weekly", drill="region-loss", region="us", reason="ap-1 is down")
    await runs.commit(api.services.read, api.services.proposer, skip)

    page = (await admin.get("/ui/operations/drills")).text
    assert [page.count(text) for text in ('class="met"', 'class="unmeasured"', 'class="objective"')] == [2, 2, 1]
    assert ("0.0 s" in page, "not measured" in page, "ap-1 is down" in page) == (False, True, True)
    assert "schedule:weekly skipped this run" in (await admin.get("/ui/operations/drills/c")).text
