"""The search across repositories and tags."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Annotated, Literal, TypeVar

from msgspec import Meta

from consensus.model.projects import OptionalProject, can_match_project
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.features.content.catalog import queries
from node.features.content.catalog.api import RepositorySummary, TagSummary, repository_summary, tag_summary
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest, NumberCursor, Page
from node.schemas.base import Schema

T = TypeVar("T")


class SearchQuery(ApiRequest, frozen=True):
    """A request for a page of the items whose names contain a text."""

    text: Annotated[str, Meta(max_length=400, description="The text to find. Case is ignored.")] = ""
    after: NumberCursor = ""
    limit: Annotated[int, Meta(ge=1, le=100, description="The maximum number of items in the page.")] = 25

    @property
    def offset(self) -> int:
        """The number of items on the earlier pages."""
        return int(self.after or 0)

    def page(self, items: list[T]) -> Page[T]:
        """Build the page from up to `limit` + 1 items."""
        has_more = len(items) > self.limit
        return Page(items=tuple(items[: self.limit]), next=str(self.offset + self.limit) if has_more else None)


class SortedQuery(SearchQuery, frozen=True):
    """A search whose results are sorted."""

    sort: Literal["name", "updated", "size"] = "name"
    descending: bool = False


class RepositorySearch(SortedQuery, frozen=True):
    """A search for repositories."""

    project: Annotated[OptionalProject, Meta(description="Search only this project.")] = ""


class TagMatch(Schema, frozen=True):
    """A tag that a search has found."""

    repository: str
    tag: TagSummary


@operation("GET", "/search/repositories", Action.PULL, delegated=Action.PULL)
async def search_repositories(services: Services, query: RepositorySearch) -> Page[RepositorySummary]:
    """Find the repositories that the caller may pull and whose names contain a text."""

    def read(txn: ReadTxn) -> list[RepositorySummary]:
        visible = matching_repositories(txn, services.caller, query)
        page = islice(visible, query.offset, query.offset + query.limit + 1)
        return [repository_summary(queries.get_repository(txn, repository.id)) for repository in page]

    return query.page(await read_in_background(services, read))


@operation("GET", "/search/tags", Action.PULL, delegated=Action.PULL)
async def search_tags(services: Services, query: SearchQuery) -> Page[TagMatch]:
    """Find tags in the repositories that the caller may pull, sorted by repository and name.

    A text such as `web:1.2` finds the tags that contain `1.2` in the repositories whose names contain `web`.
    """
    return query.page(await read_in_background(services, partial(_find_tags, services.caller, query)))


def visible_repositories(
    txn: ReadTxn, caller: Caller, text: str = "", sort: queries.SortKey = "name", *, descending: bool = False
) -> list[queries.FoundRepository]:
    """Return the repositories that the caller may pull and whose names contain a text.

    The text is never compared with a hidden name, because the time taken would reveal whether it matches.
    """
    if caller.allows(Action.PULL):
        return queries.find_repositories(txn, text, sort, descending=descending)
    may_pull = caller.repository_filter(Action.PULL)
    rows = queries.find_repositories(txn, "", sort, descending=descending)
    return [repository for repository in rows if may_pull(repository.name) and text in repository.name]


def matching_repositories(txn: ReadTxn, caller: Caller, query: RepositorySearch) -> list[queries.FoundRepository]:
    """Return all repositories that the caller may pull and that match a search, in its order."""
    text = query.text.lower()
    if not query.project:
        return visible_repositories(txn, caller, text, query.sort, descending=query.descending)
    if not any(can_match_project(glob, query.project) for glob in caller.granted_globs(Action.PULL)):
        return []  # The time of a query would reveal the size of the project.

    rows = queries.find_project_repositories(txn, query.project, query.sort, descending=query.descending)
    return [row for row in rows if caller.allows(Action.PULL, row.name) and text in row.name]


def _find_tags(caller: Caller, query: SearchQuery, txn: ReadTxn) -> list[TagMatch]:
    repository_text, _, tag_text = query.text.lower().rpartition(":")

    matches: list[TagMatch] = []
    to_skip = query.offset
    visible = [repository.id for repository in visible_repositories(txn, caller, repository_text)]
    for repository in queries.count_matching_tags(txn, visible, tag_text):
        if to_skip >= repository.matching_tags:
            to_skip -= repository.matching_tags
            continue

        listing = queries.Listing(tag_text, offset=to_skip, limit=query.limit + 1 - len(matches))
        tags = queries.find_tags(txn, repository.id, listing)
        matches += [TagMatch(repository=repository.name, tag=tag_summary(tag)) for tag in tags]
        to_skip = 0
        if len(matches) > query.limit:
            break
    return matches
