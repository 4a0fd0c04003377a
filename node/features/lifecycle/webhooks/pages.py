"""The state and the delivery log of each webhook."""

from __future__ import annotations

from urllib.parse import urlencode

from starlette.responses import Response

from consensus.model.projects import qualified_name
from node.console.client import Refusal, showing_at
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.history.events import LATEST
from node.features.identity.projects.pages import find_project
from node.features.lifecycle.webhooks import api

WEBHOOKS_PER_PAGE = 25
_PATH = "/policies/webhooks"

PAGES = PageGroup(__file__, Tab("Webhooks", "/policies/webhooks", position=40, actions=("inspect", "grant")))


@PAGES.get(_PATH)
async def show_webhooks(view: View) -> Response:
    """List the webhooks."""
    query = api.WebhooksQuery(view["after"], WEBHOOKS_PER_PAGE, project=view["project"])
    listing = await view.api.call(api.list_webhooks, query)
    return view.render("webhooks", webhooks=listing.items, next=listing.next, attempts=None)


@PAGES.get("/projects/{project}/webhooks")
async def show_project_webhooks(view: View) -> Response:
    """List a project's webhooks on a tab of the project's page."""
    project = await find_project(view)
    listing = await view.api.call(api.list_webhooks, api.WebhooksQuery(project=project.name))
    return view.render("webhooks", project=project, webhooks=listing.items, attempts=None)


@PAGES.get(_PATH + "/{webhook}")
async def show_webhook(view: View) -> Response:
    """Show one webhook with its delivery log."""
    attempts = (await view.api.call(api.list_webhook_deliveries, _request(view))).items
    statuses = (await view.api.call(api.list_webhooks, api.WebhooksQuery(project=view["project"]))).items
    webhooks = [status for status in statuses if (status.project, status.name) == (view["project"], view["webhook"])]
    return view.render("webhooks", webhooks=webhooks, attempts=attempts)


@PAGES.post(_PATH + "/{webhook}/test")
async def send_test(view: View) -> Response:
    """Send a test event."""
    result = await view.api.call(api.send_webhook_test, _request(view))
    if result.error:
        raise Refusal(409, f"the test event failed: {result.error}")
    return view.redirect(_page_of(view), f"The test event was delivered with status {result.status}.")


@PAGES.post(_PATH + "/{webhook}/replay")
async def replay(view: View) -> Response:
    """Move the cursor of a webhook."""
    name = qualified_name(view["project"], view["webhook"])
    first = view["cursor"].strip()
    after = str(max(int(first) - 1, 0)) if first.isdecimal() else first
    position = "the next new event" if first == LATEST else f"event {first}"
    effects = [
        "Matching events from this one on are sent, even if they were sent before.",
        "Pending events before it are skipped.",
    ]
    if question := view.confirm(f"Continue {name} with {position}?", "Continue", _page_of(view), effects):
        return question

    with showing_at("cursor", "after"):
        await view.api.call(api.replay_webhook, api.ReplayRequest(view["webhook"], after, project=view["project"]))
    return view.redirect(_page_of(view), f"The webhook {name} continues with {position}.")


def _request(view: View) -> api.WebhookRequest:
    return api.WebhookRequest(view["webhook"], project=view["project"])


def _page_of(view: View) -> str:
    query = "?" + urlencode({"project": view["project"]}) if view["project"] else ""
    return f"{_PATH}/{view['webhook']}{query}"
