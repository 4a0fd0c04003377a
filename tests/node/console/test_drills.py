"""The timeline on the page of a drill."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser
from tests.support.management import drill_progress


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
