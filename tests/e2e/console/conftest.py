"""Chromium, a cluster that requires a login, and the steps that the console's browser tests share.

Each module starts its own browser and cluster, because pytest-xdist distributes the tests by file.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from axe_playwright_python.sync_playwright import Axe  # type: ignore[import-untyped]
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from chaos.harness.access import RBAC, create_robot, create_user
from chaos.harness.cluster import REGION_NAMES, ProcessCluster
from node.local.artifacts import BuiltManifest, build_config, build_layer, build_manifest
from node.local.samples import sample_repositories
from tests.support.identity.programs import find_program
from tests.support.nodes import running_cluster
from tests.support.oci_client import retry_on_503
from tests.support.waiting import TIMEOUT_SECONDS

Credentials = tuple[str, str]

HOST = "registry.test"  # The browser resolves this name to 127.0.0.1, and resolves no other name.
WIDE, NARROW = 1280, 390
CHROMIUM_FLAGS = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-sync",
    "--no-pings",
    "--no-proxy-server",
    f"--host-resolver-rules=MAP {HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


@dataclass(frozen=True)
class Site:
    """The regions eu, us and ap. `admin` is a user, and `pusher` is a robot that can write to every repository."""

    cluster: ProcessCluster
    admin: Credentials
    pusher: Credentials

    def url(self, path: str, region: str = "eu") -> str:
        return f"http://{self.cluster[region].address}/ui{path}"

    def open(self, page: Page, path: str, user: Credentials | None = None) -> None:
        """Go to a page in eu by way of the login form."""
        page.goto(self.url(path))
        log_in(page, user or self.admin)

    def push(self, repository: str, manifest: BuiltManifest, *tags: str) -> BuiltManifest:
        """Push a manifest with its children and blobs to eu."""
        for child in manifest.children:
            self.push(repository, child)
        with self.cluster["eu"].client() as client:

            def send(method: str, path: str, content: bytes, media_type: str = "application/octet-stream") -> None:
                url, headers = f"/v2/{repository}/{path}", {"content-type": media_type}
                request = client.build_request(method, url, content=content, headers=headers)
                retry_on_503(lambda: client.send(request, auth=self.pusher)).raise_for_status()

            for blob in manifest.blobs:
                send("POST", f"blobs/uploads/?digest={blob.digest}", blob.content)
            for reference in tags or [manifest.digest]:
                send("PUT", f"manifests/{reference}", manifest.content, manifest.media_type)
        return manifest

    def push_samples(self, *repositories: str) -> None:
        samples = sample_repositories()
        for repository in repositories or samples:
            for manifest, tags in samples[repository]:
                self.push(repository, manifest, *tags)

    def digest(self, region: str, repository: str, tag: str) -> str | None:
        """Return the digest of a tag according to a region's OCI API, or None if there is no such tag."""
        with self.cluster[region].client() as client:
            response = retry_on_503(lambda: client.get(f"/v2/{repository}/manifests/{tag}", auth=self.pusher))
        if response.status_code == httpx.codes.NOT_FOUND:
            return None
        return response.raise_for_status().headers["docker-content-digest"]

    def pull(self, region: str, name: str, user: Credentials, directory: Path) -> subprocess.CompletedProcess[str]:
        """Pull an image with skopeo."""
        command = [find_program("skopeo"), "--insecure-policy", "copy", "--src-tls-verify=false"]
        command += ["--src-creds", ":".join(user), f"docker://{self.cluster[region].address}/{name}"]
        return subprocess.run([*command, f"dir:{directory}"], capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("console")
    allowed = {"outbound.allowed_networks": ["127.0.0.1"], "storage.backup_destinations": [str(directory / "backups")]}
    settings = {name: {**RBAC, **allowed} for name in REGION_NAMES}
    with running_cluster(directory, *REGION_NAMES, gateways=1, settings=settings, relayed=()) as cluster:
        yield Site(cluster, create_user(cluster["eu"], "ada", "admin"), create_robot(cluster["eu"], "pusher", "writer"))


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium. The scope must not be wider: until Playwright stops, its event loop blocks every other one."""
    program = find_program("chromium")
    expect.set_options(timeout=1000 * TIMEOUT_SECONDS)
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=program, args=CHROMIUM_FLAGS) as it,
    ):
        yield it
    with pytest.raises(RuntimeError, match="no running event loop"):
        asyncio.get_running_loop()


@pytest.fixture
def incidents() -> list[str]:
    """The CSP violations, JavaScript errors and requests to other hosts. A test removes those that it expects."""
    return []


@pytest.fixture
def page(browser: Browser, incidents: list[str]) -> Iterator[Page]:
    """A tab without cookies. The test fails if any `incidents` remain at its end."""

    def check_request(url: str, document_url: str) -> None:
        if httpx.URL(url).netloc != httpx.URL(document_url).netloc:
            incidents.append(f"request to {url}")

    with browser.new_context(viewport={"width": WIDE, "height": 800}, ignore_https_errors=True) as context:
        context.set_default_timeout(1000 * TIMEOUT_SECONDS)
        context.expose_function("reportIncident", lambda text: incidents.append(text))  # noqa: PLW0108
        context.add_init_script(
            "addEventListener('securitypolicyviolation', (event) => reportIncident(`blocked ${event.blockedURI}`))"
        )
        context.on("weberror", lambda event: incidents.append(f"error: {event.error}"))
        tab = context.new_page()
        tab.on("request", lambda each: None if each.is_navigation_request() else check_request(each.url, tab.url))
        yield tab
    assert not incidents


def image(text: str) -> BuiltManifest:
    """Build an image whose blobs no image with another text shares."""
    layers = [build_layer({"file.txt": text.encode()})]
    return build_manifest(build_config(layers), layers)


def button(parent: Page | Locator, name: str) -> Locator:
    return parent.get_by_role("button", name=name, exact=True)


def heading(page: Page) -> Locator:
    return page.get_by_role("heading", level=1)


def submit(parent: Page | Locator, name: str) -> None:
    """Press a button, and wait until the next page has run its script."""
    with (parent if isinstance(parent, Page) else parent.page).expect_event("load"):
        button(parent, name).click()


def log_in(page: Page, user: Credentials) -> None:
    page.get_by_label("User name").fill(user[0])
    page.get_by_label("Password").fill(user[1])
    submit(page, "Log in")
    expect(button(page, "Log out")).to_be_visible()


def roll_back_to(page: Page, manifest: BuiltManifest) -> None:
    """Open the confirmation of a rollback from an image's page."""
    with page.expect_event("load"):
        page.get_by_role("button", name=re.compile(f"Roll back to .*{manifest.digest[7:14]}")).click()


@contextmanager
def without_navigation(page: Page) -> Iterator[None]:
    """Fail if the block replaces the document, which would lose a variable of its window."""
    page.evaluate("window.isSameDocument = true")
    yield
    assert page.evaluate("window.isSameDocument"), "the page was loaded again"


def accessibility_problems(page: Page, widths: Sequence[int] = (WIDE, NARROW)) -> list[str]:
    """Return the serious and critical violations that axe-core finds at these widths, and any sideways scrolling."""
    expect(page.locator("[data-waiting]")).to_have_count(0)
    problems = []
    for width in widths:
        page.set_viewport_size({"width": width, "height": 800})
        problems += [
            f"{page.url} at {width} px: {each['id']}: {each['nodes'][0]['html']}"
            for each in Axe().run(page).response["violations"]
            if each["impact"] in ("serious", "critical")
        ]
        if page.evaluate("document.documentElement.scrollWidth > document.documentElement.clientWidth"):
            problems.append(f"{page.url} scrolls sideways at {width} px")
    return problems


def problems_in_all_views(page: Page, name: str) -> list[str]:
    """Return the `accessibility_problems` at both widths and in both themes, and save any requested screenshots."""
    problems = []
    for theme, width in itertools.product(("light", "dark"), (WIDE, NARROW)):
        page.emulate_media(color_scheme=theme)
        variant = f"{name}-{'wide' if width == WIDE else 'narrow'}-{theme}"
        problems += [f"{variant}: {problem}" for problem in accessibility_problems(page, [width])]
        if directory := os.environ.get("MERIDIAN_SCREENSHOTS"):
            page.screenshot(path=Path(directory, f"{variant}.png"), full_page=True, caret="initial")
    return problems
