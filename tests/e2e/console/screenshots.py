"""Saves a screenshot of every page in both themes, on a real cluster with 12 regions and 40 projects.

Run `python -m tests.e2e.console.screenshots DIRECTORY [PATTERN]`. The pattern is a regular expression for the paths.
"""

from __future__ import annotations

import argparse
import re
import tempfile
from collections.abc import Iterable
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

from bench.harness.console_pages import every_page, project_documents, record_drill
from chaos.harness.access import RBAC, apply, create_robot, create_user
from chaos.harness.cluster import REGION_NAMES
from node.local.samples import sample_resources
from tests.e2e.console.conftest import CHROMIUM_FLAGS, WIDE, Site, image
from tests.support.identity.programs import find_program
from tests.support.nodes import running_cluster
from tests.support.waiting import TIMEOUT_SECONDS

LEARNERS = (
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
REGIONS = (*REGION_NAMES, *LEARNERS)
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

    paths = every_page("demo/shop/web", ("latest", "2.0.0"), record_drill(node))
    return [*paths, *(f"/settings/{kind}/new" for kind in OTHER_FORMS)]


def save_pages(page: Page, site: Site, paths: Iterable[str], directory: Path) -> None:
    """Save each page as NAME-light.png and NAME-dark.png."""
    for path in paths:
        page.goto(site.url(path))
        expect(page.locator("[data-waiting]")).to_have_count(0, timeout=1000 * TIMEOUT_SECONDS)
        name = "-".join(re.findall(r"\w+", path.partition("?")[0])) or "start"
        for theme in ("light", "dark"):
            page.emulate_media(color_scheme="dark" if theme == "dark" else "light")
            page.screenshot(path=directory / f"{name}-{theme}.png", full_page=True, caret="initial")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("pattern", nargs="?", default="")
    options = parser.parse_args()

    settings = {name: {**RBAC, "node.region": name} for name in REGIONS}
    with (
        tempfile.TemporaryDirectory() as data,
        running_cluster(
            Path(data), *REGION_NAMES, learners=LEARNERS, gateways=1, settings=settings, relayed=()
        ) as cluster,
    ):
        site = Site(cluster, create_user(cluster["eu"], "ada", "admin"), create_robot(cluster["eu"], "ci", "writer"))
        paths = [path for path in fill(site) if re.search(options.pattern, path)]
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=find_program("chromium"), args=CHROMIUM_FLAGS)
            page = browser.new_page(viewport={"width": WIDE, "height": 800})
            site.open(page, "/")
            save_pages(page, site, paths, options.directory)


if __name__ == "__main__":
    main()
