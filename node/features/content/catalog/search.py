"""The search across repositories and tags."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import asdict

from consensus.model.projects import OptionalProject, can_match_project
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.features.content.catalog import queries
from node.features.content.catalog.api import RepositorySummary, TagSummary, repository_summary, tag_summary
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest, NumberCursor, Page, page_of
from node.schemas.base import Schema

REPOSITORIES_PER_READ = 200


_Text = Annotated[str, Meta(max_length=400, description="The text to find. Case is ignored.")]
_Limit = Annotated[int, Meta(ge=1, le=100, description="The maximum number of items in the page.")]


class SearchQuery(ApiRequest, frozen=True):
    """A request for a page of the tags whose names contain a text."""

    text: _Text = ""
    after: Annotated[
        str, Meta(max_length=400, description="The `next` value of the previous page. Omit it for the first page.")
    ] = ""
    limit: _Limit = 25


class SortedQuery(ApiRequest, frozen=True):
    """A request for a page of the items whose names contain a text, in a chosen order."""

    text: _Text = ""
    after: NumberCursor = ""
    limit: _Limit = 25
    sort: Literal["name", "updated", "size"] = "name"
    descending: bool = False

    @property
    def offset(self) -> int:
        """The number of items on the earlier pages."""
        return int(self.after or 0)

    def page[T](self, items: list[T]) -> Page[T]:
        """Build the page from up to `limit` + 1 items."""
        has_more = len(items) > self.limit
        return Page(items=tuple(items[: self.limit]), next=str(self.offset + self.limit) if has_more else None)


class RepositorySearch(SortedQuery, frozen=True):
    """A search for repositories."""

    project: Annotated[OptionalProject, Meta(description="Search only this project.")] = ""


class RepositoryMatch(RepositorySummary, frozen=True):
    """A repository that a search has found.

    Attributes:
        attachment_tags: The number of its `tags`, such as `sha256-<hex>.sig`, that the list of images leaves out.
    """

    attachment_tags: int = 0


class TagMatch(Schema, frozen=True):
    """A tag that a search has found."""

    repository: str
    tag: TagSummary


@operation("GET", "/search/repositories", Action.PULL, delegated=Action.PULL)
async def search_repositories(services: Services, query: RepositorySearch) -> Page[RepositoryMatch]:
    """Find the repositories that the caller may pull and whose names contain a text."""

    def read(txn: ReadTxn) -> list[RepositoryMatch]:
        visible = matching_repositories(txn, services.caller, query)
        page = islice(visible, query.offset, query.offset + query.limit + 1)
        return [_repository_match(txn, repository.id) for repository in page]

    return query.page(await read_in_background(services, read))


@operation("GET", "/search/tags", Action.PULL, delegated=Action.PULL)
async def search_tags(services: Services, query: SearchQuery) -> Page[TagMatch]:
    """Find tags in the repositories that the caller may pull, sorted by repository and name.

    A text such as `web:1.2` finds the tags that contain `1.2` in the repositories whose names contain `web`.
    """
    matches = await read_in_background(services, partial(_find_tags, services.caller, query))
    return page_of(matches, query.limit, lambda match: f"{match.repository}:{match.tag.name}")


def _repository_match(txn: ReadTxn, repository: int) -> RepositoryMatch:
    summary = repository_summary(queries.get_repository(txn, repository))
    return RepositoryMatch(**asdict(summary), attachment_tags=queries.count_hidden_tags(txn, repository))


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
    """Return the tags of a page, and one more if another page follows."""
    repository_text, _, tag_text = query.text.lower().rpartition(":")
    last_repository, _, last_tag = query.after.partition(":")
    may_pull = caller.repository_filter(Action.PULL)
    may_pull_all = caller.allows(Action.PULL)

    found: list[queries.FoundTag] = []
    first = last_repository
    while len(found) <= query.limit and (names := queries.repositories_from(txn, first, REPOSITORIES_PER_READ)):
        searched = [name for name in names if (may_pull_all or may_pull(name)) and repository_text in name]
        found += queries.tags_after(txn, searched, tag_text, (last_repository, last_tag), query.limit + 1 - len(found))
        first = f"{names[-1]}!"  # This sorts before every longer name.

    matches = []
    for repository_id, repository, name in found:
        tag = queries.get_tag(txn, repository_id, name)
        assert tag
        matches.append(TagMatch(repository=repository, tag=tag_summary(tag)))
    return matches
