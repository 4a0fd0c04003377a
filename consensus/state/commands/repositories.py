"""The commands that act on a whole repository.

A `repository_id` is the id that the name had when the proposer checked it. If a rename has changed that, the result is
a conflict.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.names import RepositoryName
from consensus.state.commands.base import COSTLY, Command, Index, Label, Limit

MAX_DESCRIPTION_CHARACTERS = 200
MAX_README_CHARACTERS = 30_000  # At four bytes each, they fit in one command.


class RenameRepository(Command, frozen=True):
    """A command that gives a repository the name `target`, which must have no content, not even deleted content.

    Attributes:
        checked_index: The log index up to which the proposer has checked the tags. Apply checks the newer ones.
        policy_kinds, policy_version: The kinds on which the proposer relied, and their highest mod index.
        rescanned_kinds: The kinds to mark as changed in the new project, so that their controllers examine it again.
    """

    cost = COSTLY
    limits = Limit.ALL

    repository: RepositoryName
    repository_id: Index
    target: RepositoryName
    checked_index: Index = 0
    policy_kinds: tuple[Label, ...] = ()
    policy_version: Index = 0
    rescanned_kinds: tuple[Label, ...] = ()

    def charged_repositories(self) -> set[RepositoryName]:
        """Return the new name."""
        return {self.target}


class DeleteRepository(Command, frozen=True):
    """A command that deletes one batch of a repository's tags and manifests, and with the last one its description.

    The result has `created` set if that completed the deletion.
    """

    cost = COSTLY
    limits = Limit.TAG_RULES

    repository: RepositoryName
    repository_id: Index


class RestoreRepository(Command, frozen=True):
    """A command that undoes one batch of a deletion. `sparse` has the same meaning as in `PutManifest`.

    The result lists the tags and manifests that were skipped, and has `created` set if this was the last batch.
    """

    cost = COSTLY
    limits = Limit.ALL

    repository: RepositoryName
    deletion: Index
    sparse: bool = False


class DescribeRepository(Command, frozen=True):
    """A command that sets the description and the README of a repository that has manifests. None keeps a text."""

    cost = COSTLY
    limits = Limit.ALL

    repository: RepositoryName
    description: Annotated[str, Meta(max_length=MAX_DESCRIPTION_CHARACTERS)] | None = None
    readme: Annotated[str, Meta(max_length=MAX_README_CHARACTERS)] | None = None
