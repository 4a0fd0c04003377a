"""The console pages that list an image's packages, compare two images and check a pull."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from starlette.responses import Response

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName, Tag
from node.access import ANONYMOUS
from node.auth.kinds import AUTHENTICATED
from node.console.client import Refusal
from node.console.references import split_host
from node.console.routing import PageGroup
from node.console.view import View
from node.features.reports.check.api import PullCheckQuery, check_pull
from node.features.reports.diff import ComparisonQuery, compare_images
from node.features.reports.packages import ImagePackagesQuery, list_packages

PAGES = PageGroup(__file__)  # No repository name starts with "-", so these paths hide no image page.


@PAGES.get("/images/-/packages")
async def show_packages(view: View) -> Response:
    """List the packages of an image."""
    query = ImagePackagesQuery(*_split(view, view["image"]), view["platform"], view["q"].strip(), view["after"])
    return view.render("image_packages", query=query, packages=await view.api.call(list_packages, query))


@PAGES.get("/images/-/diff")
async def show_comparison(view: View) -> Response:
    """Compare two images. A tag without a repository is one of the new image's repository."""
    repository, reference = _split_field(view, view["image"])
    old = view["old"].strip()
    is_bare = old.startswith(("sha256:", "sha512:")) or not set("/:@").intersection(old)
    old_repository, old_reference = (repository, old) if is_bare else _split_field(view, old)
    query = ComparisonQuery(repository, reference, old_reference, old_repository, view["platform"].strip())

    comparison = None
    if repository and old_repository and old:
        with _keeping_form(view):
            comparison = await view.api.call(compare_images, query)
    return view.render("image_diff", query=query, comparison=comparison)


@PAGES.get("/images/-/check")
async def show_pull_check(view: View) -> Response:
    """Explain whether an account can pull an image in a region. The user needs no access to the image."""
    subject = view["subject"].strip()
    is_user_name = ":" not in subject and subject not in ("", ANONYMOUS, AUTHENTICATED)
    query = PullCheckQuery(
        *_split_field(view, view["image"]),
        subject=f"user:{subject}" if is_user_name else subject,
        region=view["region"].strip(),
        platform=view["platform"].strip(),
        address=view["address"].strip(),
    )

    result = None
    if query.repository:
        with _keeping_form(view):
            result = await view.api.call(check_pull, query)
    return view.render("image_check", query=query, result=result)


def _split(view: View, image: str) -> tuple[str, str]:
    """Return the repository, and the digest or else the tag. Raise InvalidName, or Refusal for another host."""
    other_host, image = split_host(view, image)
    if other_host:
        raise Refusal(
            400,
            f"the host {other_host} is not the address of this console. If it belongs to this cluster, enter {image} "
            "instead. To check a pull from that host, also give its region.",
        )

    name, _, digest = image.partition("@")
    repository, _, tag = name.partition(":")
    reference = Digest.parse(digest) if digest else Tag.parse(tag or "latest")
    return RepositoryName.parse(repository).value, str(reference)


def _split_field(view: View, image: str) -> tuple[str, str]:
    """Split a field of a form. The repository is "" if the field is empty or has a mistake, which the page shows."""
    if image.strip():
        with _keeping_form(view):
            return _split(view, image)
    return "", ""


@contextmanager
def _keeping_form(view: View) -> Iterator[None]:
    """Show a mistake in the form above that form, instead of on an error page."""
    try:
        yield
    except InvalidName as error:
        view.refusal = Refusal(400, str(error))
    except Refusal as refusal:
        if refusal.status == 401:
            raise
        view.refusal = refusal
