"""The operation that finds a renamed repository by its old name."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.state.read.repository_names import successor
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema


class NewNameQuery(ApiRequest, frozen=True):
    """A request about a name that a repository may have had."""

    repository: Repository


class NewName(Schema, frozen=True):
    """The name that a repository got. It is null if the old name is in use, or if the caller may not pull the new."""

    renamed_to: str | None


@operation("GET", "/repository-renames/{repository}", Action.PULL)
async def get_new_name(services: Services, query: NewNameQuery) -> NewName:
    """Get the name to which a repository was renamed, for as long as the cluster keeps that event."""
    repository = RepositoryName.parse(query.repository)

    def read(txn: ReadTxn) -> str | None:
        is_in_use = txn.tags(repository, None, 1) is not None
        return None if is_in_use else successor(txn, repository.value)

    name = await services.read(read)
    return NewName(name if name and services.caller.allows(Action.PULL, name) else None)
