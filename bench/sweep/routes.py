"""The steps for the registry's routes and for the pages of the console."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from bench.harness.console_pages import LIVE, every_page
from bench.sweep.dataset import APP, BUILDS, EXCEPTION
from bench.sweep.site import Scenario, Site, Step, checked
from chaos.harness import oci
from chaos.harness.images import digest_of
from node.api.oci import routes
from node.features.console import CONSOLE

_ROUTES = [route for route in vars(routes).values() if isinstance(route, routes.Route)]
DECLARED = [f"oci {method} {route.name}" for route in _ROUTES for method in route.endpoints]

# `every_page` has a path for each of the other pages.
SKIPPED = {
    f"page {page.method} {page.path}": "needs no login" if page.is_public else "is a form that calls the API"
    for page in CONSOLE.pages
    if page.is_public or page.method != "GET"
} | {"oci POST token": "shares its handler with GET"}


def pages(site: Site) -> Iterator[Scenario]:
    """Yield every page for the image with the referrers, and the lists of the repository with the tags."""

    def show(path: str) -> bytes:
        return checked(site.admin.get(f"/ui{path}", headers=LIVE)).content

    def change_exception() -> bytes:
        spec = {**EXCEPTION, "repositories": ["none"], "reason": f"change {next(site.serials)}"}
        return checked(site.admin.put("/api/v1/resources/VulnerabilityException/changing", json={"spec": spec})).content

    # The totals stop after some seconds, so an earlier step would leave only the smaller node's verdicts all cached.
    outdate_verdicts = Step("api put_resource", change_exception, "exception")
    variants = [f"/repositories/{BUILDS}", "/repositories?q=build", f"/images/{APP}:all"]
    for path in (*every_page(APP, ("v1", "v0"), site.drill), *variants):
        page = Step(f"page {path}", partial(show, path))
        yield [outdate_verdicts, page] if path == "/security/totals" else [page]


def registry(site: Site) -> Iterator[Scenario]:
    """Yield the routes of the distribution API."""

    def step(route: str, method: str, build: Callable[[], oci.Request]) -> Step:
        def run() -> bytes:
            response = checked(oci.send(site.admin, build()))
            site.last = response.headers.get("location", site.last)
            return response.content or bytes(int(response.headers.get("content-length", 0)))  # HEAD has the size.

        return Step(f"oci {method} {route}", run)

    manifest = site.manifest("v1")
    targets = {
        "root": "/",
        "health": "/healthz",
        "base": "/v2/",
        "catalog": "/v2/_catalog",
        "manifest": oci.manifest_path(APP, "v1"),
        "blob": f"/v2/{APP}/blobs/{manifest.json()['config']['digest']}",
        "tags": f"/v2/{BUILDS}/tags/list",
        "referrers": f"/v2/{APP}/referrers/{site.digest('v1')}",
    }
    for route, target in targets.items():
        yield [step(route, method, partial(oci.Request, method, target, 200)) for method in ("GET", "HEAD")]

    credentials = ("admin", "the password of admin")
    token_path = f"/token?scope=repository:{APP}:pull,push"
    yield [Step("oci GET token", lambda: checked(site.admin.get(token_path, auth=credentials)).content)]

    blob = b"a new blob"
    start = step("uploads", "POST", partial(oci.start_upload, BUILDS))
    yield [
        start,
        step("upload", "PATCH", lambda: oci.patch_upload(site.last, blob)),
        step("upload", "GET", lambda: oci.get_upload(site.last)),
        step("upload", "HEAD", lambda: oci.get_upload(site.last).as_head()),
        step("upload", "PUT", lambda: oci.finish_upload(site.last, digest_of(blob))),
        step("blob", "DELETE", partial(oci.delete_blob, BUILDS, digest_of(blob))),
    ]
    yield [start, step("upload", "DELETE", lambda: oci.cancel_upload(site.last))]
    yield [
        step("manifest", "PUT", partial(oci.put_manifest, APP, "new", site.manifest("v0").content)),
        step("manifest", "DELETE", partial(oci.delete_manifest, APP, "new")),
    ]
