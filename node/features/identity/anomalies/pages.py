"""The console page that lists unusual activity."""

from __future__ import annotations

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.identity.anomalies.api import AnomalyQuery, list_anomalies

PAGES = PageGroup(__file__, Tab("Unusual activity", "/security/activity", position=40, actions=("inspect",)))


@PAGES.get("/security/activity")
async def show_anomalies(view: View) -> Response:
    """List the unusual activity, newest first."""
    return view.render("anomalies", events=await view.api.call(list_anomalies, AnomalyQuery(view["after"])))
