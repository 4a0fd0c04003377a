"""The operations that get and set the description and the README of a repository."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.names import RepositoryName
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.repositories import MAX_DESCRIPTION_CHARACTERS, MAX_README_CHARACTERS, DescribeRepository
from consensus.state.read.catalog import read_texts
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.errors import Conflict, InvalidRequest, NotFound, Problem, RuleViolated
from node.features.content.catalog.api import RepositorySummary, repository_summary, require_present
from node.features.content.catalog.queries import get_repository
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema


class DescriptionQuery(ApiRequest, frozen=True):
    """A request for the texts of a repository."""

    repository: Repository


class DescriptionUpdate(ApiRequest, frozen=True):
    """A request to set the texts of a repository. An omitted text stays, and an empty one is removed."""

    repository: Repository
    description: Annotated[str, Meta(max_length=MAX_DESCRIPTION_CHARACTERS)] | None = None
    readme: Annotated[str, Meta(max_length=MAX_README_CHARACTERS)] | None = None
    dry_run: bool = False


class RepositoryDescription(Schema, frozen=True):
    """The texts of a repository, and the amount of its content.

    Attributes:
        description: One line of plain text.
        readme: Markdown, exactly as a writer sent it. A client that renders it must sanitize the result.
    """

    repository: str
    description: str
    readme: str
    summary: RepositorySummary


@operation("GET", "/repository-descriptions/{repository}", Action.PULL, NotFound)
async def get_repository_description(services: Services, query: DescriptionQuery) -> RepositoryDescription:
    """Get the description, the README and the counts of a repository."""
    return await services.read(partial(_read, services.caller, query.repository))


@operation("PUT", "/repository-descriptions/{repository}", Action.PUSH, NotFound, Conflict)
async def set_repository_description(services: Services, update: DescriptionUpdate) -> RepositoryDescription:
    """Set the description or the README of a repository that has images. They count as the project's metadata.

    The caller needs the permissions pull and push.
    """
    name = update.repository
    services.caller.authorize(Action.PULL, name)
    if any(character < " " for character in update.description or ""):
        raise InvalidRequest(Problem("expected one line without control characters", "description"))

    old = await services.read(partial(_read, services.caller, name))
    if not update.dry_run:
        command = DescribeRepository(RepositoryName(name), update.description, update.readme)
        result = await services.proposer.propose(command)
        if result.violation:
            raise RuleViolated(result.violation)
        if result.status is not ResultStatus.DONE:
            raise NotFound(f"repository {name} has no images. Push one first.")

    return RepositoryDescription(
        repository=name,
        description=old.description if update.description is None else update.description,
        readme=old.readme if update.readme is None else update.readme,
        summary=old.summary,
    )


def _read(caller: Caller, name: str, txn: ReadTxn) -> RepositoryDescription:
    repository = require_present(txn, caller, name)
    texts = txn.inspect(partial(read_texts, repository=repository))
    summary = repository_summary(get_repository(txn, repository))
    return RepositoryDescription(name, texts.description, texts.readme, summary)
