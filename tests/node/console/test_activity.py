"""The system events on the activity page."""

from __future__ import annotations

import pytest

from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.read.events import is_routine
from node.access import UNRESTRICTED
from node.schemas.resources import ApplyRequest, ResourceDocument
from tests.support.access import SecuredNode
from tests.support.console.client import LIVE, Browser


async def test_system_events_are_hidden_without_an_empty_page(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.robot("by-a-person")
    documents = tuple(ResourceDocument("Robot", f"routine-{number}", {}) for number in range(60))
    token = current_actor.set(Actor("system:test"))
    await secured.services.resources.apply(ApplyRequest(documents), caller=UNRESTRICTED)
    current_actor.reset(token)
    monkeypatch.setattr("consensus.state.read.events.MAX_SCANNED", 2)

    assert "data-waiting" in (await admin.get("/ui/activity")).text
    page = await admin.get("/ui/activity", headers=LIVE)
    assert "by-a-person" in page.text
    assert "routine-" not in page.text
    for query in ("system=on", "actor=system:test"):
        assert "routine-" in (await admin.get(f"/ui/activity?{query}")).text


def test_deletions_alerts_and_operators_are_never_hidden() -> None:
    assert not is_routine("tag.deleted", "system:retention")
    assert not is_routine("vulnerability.found", "system:scanning")
    assert not is_routine("resource.applied", "system:socket")


async def test_changes_show_their_old_and_new_values(secured: SecuredNode, admin: Browser) -> None:
    for description in ("old", "<new>"):
        await secured.robot("ci", description=description)
    for path in ("/ui/activity", "/ui/activity/audit"):
        page = await admin.get(path, headers=LIVE)
        assert "spec.description: &#34;old&#34; -&gt; &#34;&lt;new&gt;&#34;" in page.text


async def test_filters_take_a_login_name_and_a_part_of_a_type(secured: SecuredNode, admin: Browser) -> None:
    await secured.robot("by-the-system")
    await admin.send_form("/ui/projects/-/new", {"name": "by-root"})
    page = await admin.get("/ui/activity?actor=root&types=applied")
    assert ("by-root" in page.text, "by-the-system" in page.text) == (True, False)
