"""The list and search of repositories, and the tags and manifests of one repository."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.references import split_image
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.catalog import images, search
from node.features.content.catalog.digests import DigestSearch, search_digests
from node.features.content.history.renames import NewNameQuery, get_new_name
from node.features.identity.projects.pages import find_project
from node.features.lifecycle.repositories.pages import repository_heading
from node.features.lifecycle.rules.pages import find_quota
from node.features.placement.replication.api import locate_images
from node.features.placement.replication.policy_checks import completeness
from node.features.placement.replication.schemas import ImageStatus, MemberImageStatus
from node.features.reports.pulls import PullCounts, count_pulls
from node.features.reports.verdicts import ImageVerdict, list_verdicts
from node.schemas.api import DigestsQuery

PAGES = PageGroup(__file__, Tab("Repositories", "/repositories", position=10))


class RegionCopy(NamedTuple):
    """The copy of an image at the member of a region that has most of it."""

    region: str
    member: MemberImageStatus
    percent: int
    uncached_platforms: tuple[str, ...]

    @property
    def label(self) -> str:
        """The state in a few words."""
        if self.member.denied and self.member.present_blobs:
            return f"Forbidden by a residency rule, but {max(self.percent, 1)}% is still stored"
        if self.member.denied:
            return "Forbidden by a residency rule"
        if self.member.state == "complete" and self.uncached_platforms:
            selected = f" for {' and '.join(self.member.platforms)}" if self.lacks_other_platforms else ""
            return f"Stored{selected}, except for {', '.join(self.uncached_platforms)} (not cached)"
        if self.lacks_other_platforms:
            return f"Stored for {' and '.join(self.member.platforms)}"
        if self.member.state != "incomplete":
            return "Stored" if self.member.state == "complete" else "Unreachable"
        if self.lacks_only_attachments:
            return "Stored, except for attachments"
        return f"{self.percent}% stored" if self.percent or self.member.in_flight_bytes else "Not stored"

    @property
    def tone(self) -> str:
        """The CSS class of the state."""
        tones = {"Stored": "good", "Unreachable": "bad", "Not stored": "absent"}
        if self.lacks_other_platforms or self.lacks_only_attachments:
            return "good"
        return "absent forbidden" if self.member.denied else tones.get(self.label, "warn")

    @property
    def lacks_other_platforms(self) -> bool:
        """Whether the region has the platforms that its replication rules select, but not the whole image."""
        return self.member.state == "complete" and self.member.skipped_blobs > 0

    @property
    def lacks_only_attachments(self) -> bool:
        """Whether the region has everything that a pull of the image needs, but not all of its SBOMs or signatures."""
        is_whole = not (self.member.skipped_blobs or self.uncached_platforms)
        return self.member.state == "incomplete" and self.member.lacks_only_attachments and is_whole

    @property
    def can_replicate(self) -> bool:
        """Whether the region lacks blobs that it may fetch, and is not fetching them already."""
        return self.member.state == "incomplete" and not self.member.denied and not self.member.in_flight_bytes


class ImageColumns(NamedTuple):
    """The slower columns of a list, by digest. A live update adds those that were not ready for the first render."""

    copies: dict[str, list[RegionCopy]] | None
    verdicts: dict[str, ImageVerdict]
    pulls: PullCounts | None
    is_region_denied: bool = False


def copies_by_region(image: ImageStatus) -> list[RegionCopy]:
    """Return the state of an image in each region, sorted by region."""
    worst_first = sorted(image.members, key=completeness)
    best_by_region = {member.region or member.member: member for member in worst_first}

    copies = []
    for region, member in sorted(best_by_region.items()):
        needed_bytes = image.size_bytes - member.skipped_bytes
        percent = 100 * (member.present_bytes + member.in_flight_bytes) // max(needed_bytes, 1)
        copies.append(RegionCopy(region, member, percent, image.uncached_platforms))
    return copies


@PAGES.get("/repositories")
async def show_repositories(view: View) -> Response:
    """List the repositories. A search also lists the matching tags, or the repositories that have a digest."""
    if found_by_digest := await _search_digest(view):
        return found_by_digest

    text = _search_text(view)
    found = None
    tags = None
    if view.can("pull") and ":" not in text:
        query = search.RepositorySearch(text, view["after"], **_order(view, "name"))
        found = await view.api.call(search.search_repositories, query)
    if view.can("pull") and text:
        tags = await view.api.call(search.search_tags, search.SearchQuery(text, view["tags_after"]))
    return view.render("repositories", repositories=found, tags=tags, order=_order(view, "name"))


@PAGES.get("/projects/{project}")
async def show_project(view: View) -> Response:
    """List the repositories of a project."""
    project = await find_project(view)
    if found_by_digest := await _search_digest(view):
        return found_by_digest

    order = _order(view, "name")
    name = split_image(view, view["q"]).name
    query = search.RepositorySearch(name, view["after"], project=project.name, **order)
    found = await view.api.call(search.search_repositories, query) if view.can("pull") else None
    quota = await find_quota(view, project.name)
    return view.render("repositories", project=project, quota=quota, repositories=found, tags=None, order=order)


@PAGES.get("/repositories/{repository:path}")
async def show_repository(view: View) -> Response:
    """List the tags, the untagged manifests or all manifests of a repository, with the regions that store them."""
    repository = view["repository"]
    if found_by_digest := await _search_digest(view, repository):
        return found_by_digest

    order = _order(view, "updated")
    listed: Any = view["view"] or "tags"
    text = _search_text(view).removeprefix(f"{repository}:").removeprefix(":")
    query = images.ImagesQuery(text, view["after"], repository=repository, view=listed, **order)
    found = await view.api.call(images.list_images, query)

    columns = await _image_columns(view, repository, [image.digest for image in found.items])
    heading = await repository_heading(view)
    new_name = None if heading["about"] else await view.api.call(get_new_name, NewNameQuery(repository))
    return view.render(
        "repository", **heading, listed=listed, images=found, columns=columns, order=order, new_name=new_name
    )


async def _image_columns(view: View, repository: str, digests: list[str]) -> ImageColumns:
    if not digests:
        return ImageColumns(None, {}, None)

    query = DigestsQuery(repository, ",".join(digests))
    verdicts, located, pulls = await asyncio.gather(
        view.soon(view.api.call(list_verdicts, query)),
        view.soon(view.api.call(locate_images, query)),
        view.soon(view.api.call(count_pulls, query)),
    )
    return ImageColumns(
        copies={image.digest: copies_by_region(image) for image in located.items} if located else None,
        verdicts={verdict.digest: verdict for verdict in verdicts.items} if verdicts else {},
        pulls=pulls,
        is_region_denied=bool(verdicts and verdicts.region_refusal),
    )


async def _search_digest(view: View, within: str = "") -> Response | None:
    """Return the page of the digest in the search field, or None if the field has none or no image matches."""
    digest = split_image(view, view["q"]).digest_prefix
    if not (digest and view.can("pull")):
        return None
    locations = await view.api.call(search_digests, DigestSearch(digest, within))
    return view.render("digest_search", locations=locations, within=within) if locations.digests else None


def _search_text(view: View) -> str:
    """Return the search field without the host and the digest of a pasted reference."""
    image = split_image(view, view["q"])
    return f"{image.name}:{image.tag}" if image.tag else image.name or image.digest


def _order(view: View, default: str) -> dict[str, Any]:
    """Return the order that the query string asks for. Names ascend by default, and times and sizes descend."""
    sort = view["sort"] or default
    return {"sort": sort, "descending": view["order"] == "desc" if view["order"] else sort != "name"}
