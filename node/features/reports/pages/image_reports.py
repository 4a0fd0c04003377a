"""The console pages that list an image's packages, compare two images and check a pull."""

from __future__ import annotations

from starlette.responses import Response

from node.access import ANONYMOUS
from node.auth.kinds import AUTHENTICATED
from node.console.mistakes import keeping_form
from node.console.references import find_image
from node.console.routing import PageGroup
from node.console.view import View
from node.features.reports.check.api import PullCheckQuery, check_pull
from node.features.reports.diff import ComparisonQuery, compare_images
from node.features.reports.packages import ImagePackagesQuery, list_packages

PAGES = PageGroup(__file__)  # No repository name starts with "-", so these paths hide no image page.


@PAGES.get("/images/-/packages")
async def show_packages(view: View) -> Response:
    """List the packages of an image."""
    query = ImagePackagesQuery(*await find_image(view, "image"), view["platform"], view["q"].strip(), view["after"])

    packages = None
    with keeping_form(view):
        packages = await view.api.call(list_packages, query)
    return view.render("image_packages", query=query, packages=packages)


@PAGES.get("/images/-/diff")
async def show_comparison(view: View) -> Response:
    """Compare two images. A tag without a repository is one of the new image's repository."""
    repository, reference = await _optional_image(view, "image", view["repository"])
    old_repository, old_reference = await _optional_image(view, "old", repository) if repository else ("", "")
    query = ComparisonQuery(repository, reference, old_reference, old_repository, view["platform"].strip())

    comparison = None
    if old_repository:
        with keeping_form(view):
            comparison = await view.api.call(compare_images, query)
    return view.render("image_diff", query=query, comparison=comparison)


@PAGES.get("/images/-/check")
async def show_pull_check(view: View) -> Response:
    """Explain whether an account can pull an image in a region. The user needs no access to the image."""
    subject = view["subject"].strip()
    is_user_name = ":" not in subject and subject not in ("", ANONYMOUS, AUTHENTICATED)
    query = PullCheckQuery(
        *await _optional_image(view, "image", view["repository"]),
        subject=f"user:{subject}" if is_user_name else subject,
        region=view["region"].strip(),
        platform=view["platform"].strip(),
        address=view["address"].strip(),
    )

    result = None
    if query.repository:
        with keeping_form(view):
            result = await view.api.call(check_pull, query)
    return view.render("image_check", query=query, result=result)


async def _optional_image(view: View, field: str, within: str) -> tuple[str, str]:
    """Call `find_image`. The repository is "" if the field is empty or has a mistake, which the page shows."""
    if view[field].strip():
        with keeping_form(view):
            return await find_image(view, field, within)
    return "", ""
