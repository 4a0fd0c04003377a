"""The types that many operations of the management API share: requests, pages and errors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated

from msgspec import Meta

from consensus.model.globs import END
from consensus.model.names import Digest, RepositoryName
from node.schemas.base import Schema

MAX_PAGE_SIZE = 1000


Limit = Annotated[int, Meta(ge=1, le=MAX_PAGE_SIZE, description="The maximum number of items in the page.")]
_AFTER = Meta(description="The `next` value of the previous page. Omit it for the first page.")
NameCursor = Annotated[str, Meta(max_length=255), _AFTER]
NumberCursor = Annotated[str, Meta(pattern=f"^[0-9]{{0,18}}{END}"), _AFTER]
Repository = Annotated[str, Meta(max_length=255, description="The repository name, which may contain slashes.")]
Time = Annotated[str, Meta(description="An RFC 3339 time in UTC.", extra_json_schema={"format": "date-time"})]


class ApiRequest(Schema, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request. An unknown field is an error, so that a misspelled option is never ignored."""


class DigestsQuery(ApiRequest, frozen=True):
    """A request about several images of one repository."""

    repository: Repository
    digests: Annotated[
        str, Meta(max_length=7200, description="Up to 100 SHA-256 or 50 SHA-512 manifest digests, separated by commas.")
    ]

    def parse(self) -> tuple[RepositoryName, list[Digest]]:
        """Return the repository and the distinct digests. Raises InvalidName."""
        digests = [Digest.parse(text) for text in dict.fromkeys(self.digests.split(","))]
        return RepositoryName.parse(self.repository), digests


class Page[T](Schema, frozen=True):
    """One page of a list. Pass `next` as the parameter `after` to get the next page. It is null on the last page."""

    items: tuple[T, ...]
    next: str | None


def page_of[T](items: Sequence[T], limit: int, cursor_of: Callable[[T], str]) -> Page[T]:
    """Build a page from the result of a query for `limit` + 1 items."""
    return Page(items=tuple(items[:limit]), next=cursor_of(items[limit - 1]) if len(items) > limit else None)


class ErrorDetail(Schema, frozen=True, omit_defaults=True):
    """One error.

    Attributes:
        code: A stable identifier, such as INVALID, UNKNOWN, CONFLICT or UNAVAILABLE.
        message: What failed and why, for people.
        field: The part of the request that caused the error, such as `resources[2].spec.copies`, if there is one.
    """

    code: str
    message: str
    field: str = ""


class ErrorResponse(Schema, frozen=True):
    """An error response, in the same format as the registry's OCI errors."""

    errors: tuple[ErrorDetail, ...]
