"""Saves a screenshot of every page in both themes, with 40 projects and 12 regions.

One real node has the projects. The regions are simulated: the console runs in this process, and the node's entry in
each of the API's lists of regions or members is repeated for eleven more. This shows the layout, not replication.

Run `python -m tests.e2e.console.screenshots DIRECTORY [PATTERN]`. The pattern is a regular expression for the paths.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import msgspec
from playwright.async_api import Route, async_playwright, expect
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from bench.harness.console_pages import every_page, project_documents
from chaos.harness.access import RBAC, apply, call, create_robot, create_user
from chaos.harness.cluster import REGION_NAMES, ProcessCluster
from node.config.schema import Config
from node.features.console import CONSOLE
from node.local.samples import sample_resources
from node.pki.ca import CertificateAuthority
from tests.e2e.console.conftest import CHROMIUM_FLAGS, WIDE, Site, image
from tests.support.identity.programs import find_program
from tests.support.management import drill_progress, drill_summary
from tests.support.nodes import running_node
from tests.support.waiting import TIMEOUT_SECONDS

REGIONS = (
    "eu",
    "us",
    "ap",
    "af-south-1",
    "ap-northeast-1",
    "ap-southeast-2",
    "ca-central-1",
    "eu-north-1",
    "eu-west-2",
    "me-south-1",
    "sa-east-1",
    "us-west-2",
)
TEAMS = (
    "ads",
    "billing",
    "checkout",
    "data",
    "edge",
    "fraud",
    "identity",
    "logistics",
    "mobile",
    "payments",
    "platform",
    "search",
    "support",
)
PROJECTS = [team + suffix for team in TEAMS for suffix in ("", "-research", "-tools")]
OTHER_FORMS = ("BandwidthLimit", "Quota", "ResidencyRule", "RetentionPolicy", "Webhook", "WorkloadIdentity")


def fill(site: Site) -> list[str]:
    """Create the projects and their images, and return the paths of all pages."""
    node = site.cluster["eu"]
    documents = [document for name in ("demo", *PROJECTS) for document in project_documents(name, REGION_NAMES)]
    apply(node, *documents)
    apply(node, *sample_resources(REGIONS[:5]))

    site.push_samples()
    for project in TEAMS:
        site.push(f"{project}/api", image("api"), "1.0")

    progress = drill_progress(report=drill_summary(unavailable_blobs=2, rpo_seconds=0.4))
    drill = call(node, "PUT", "/drill-runs/1", progress=progress)
    paths = every_page("demo/shop/web", ("latest", "1.8.0"), drill["id"])
    return [*paths, *(f"/settings/{kind}/new" for kind in OTHER_FORMS)]


def with_all_regions(value: Any) -> Any:
    """Return a response of the API in which each list of regions or members has an entry for every region."""
    match value:
        case {"regions": ["eu"], "subjects": _}:
            return value | {"regions": sorted(REGIONS)}
        case [{"region": "eu"} as entry] if "time" not in entry:
            text = json.dumps(entry)
            return [json.loads(re.sub(r'"eu(-a)?"', rf'"{region}\1"', text)) for region in REGIONS]
        case dict():
            return {name: with_all_regions(child) for name, child in value.items()}
        case list():
            return list(map(with_all_regions, value))
    return value


def console_for(node: httpx.AsyncClient) -> ASGIApp:
    """Return a console without a login form, which sends its API requests with the client."""

    async def forward(scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        target = f"{request.url.path}?{request.url.query}"
        headers = {"content-type": "application/json"}
        reply = await node.request(request.method, target, content=await request.body(), headers=headers)
        await JSONResponse(with_all_regions(reply.json()), reply.status_code)(scope, receive, send)

    config = msgspec.convert({"auth": {"mode": "none"}, "node": {"name": "eu-a", "region": "eu"}}, Config)
    return CONSOLE.mount(forward, config, Mock())


async def save_pages(site: Site, paths: Iterable[str], directory: Path) -> None:
    """Save each page as NAME-light.png and NAME-dark.png."""
    address = f"http://{site.cluster['eu'].address}"
    async with (
        httpx.AsyncClient(base_url=address, auth=site.admin, timeout=TIMEOUT_SECONDS, trust_env=False) as node,
        httpx.AsyncClient(transport=httpx.ASGITransport(console_for(node))) as console,
        async_playwright() as playwright,
    ):

        async def respond(route: Route) -> None:
            reply = await console.get(route.request.url, headers={"meridian-live": "1"})
            await route.fulfill(status=reply.status_code, headers=dict(reply.headers), body=reply.content)

        browser = await playwright.chromium.launch(executable_path=find_program("chromium"), args=CHROMIUM_FLAGS)
        page = await browser.new_page(viewport={"width": WIDE, "height": 800})
        await page.route("**", respond)
        for path in paths:
            await page.goto(f"https://registry.example.com/ui{path}")
            await expect(page.locator("[data-waiting]")).to_have_count(0, timeout=1000 * TIMEOUT_SECONDS)
            name = "-".join(re.findall(r"\w+", path.partition("?")[0])) or "start"
            for theme in ("light", "dark"):
                await page.emulate_media(color_scheme="dark" if theme == "dark" else "light")
                await page.screenshot(path=directory / f"{name}-{theme}.png", full_page=True, caret="initial")
        await page.unroute_all(behavior="ignoreErrors")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("pattern", nargs="?", default="")
    options = parser.parse_args()

    settings = {**RBAC, "node.name": "eu-a"}
    with tempfile.TemporaryDirectory() as data, running_node(Path(data), gateways=1, settings=settings) as node:
        site = Site(
            ProcessCluster(CertificateAuthority.create(), {"eu": node}),
            create_user(node, "ada", "admin"),
            create_robot(node, "ci", "writer"),
        )
        paths = [path for path in fill(site) if re.search(options.pattern, path)]
        asyncio.run(save_pages(site, paths, options.directory))


if __name__ == "__main__":
    main()
