"""The description and the README of a repository. Triggers charge them to its metadata."""

from __future__ import annotations

from consensus.state.apply import events
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.repositories import DescribeRepository
from consensus.state.read.catalog import RepositoryTexts, read_texts
from consensus.state.read.events import EventType


def write_texts(ctx: ApplyContext, repository: int, texts: RepositoryTexts) -> None:
    """Replace the texts of a repository."""
    ctx.write("DELETE FROM repository_texts WHERE repository = ?", repository)
    if any(texts):
        ctx.write("INSERT INTO repository_texts (repository, description, readme) VALUES (?, ?, ?)", repository, *texts)


def describe_repository(ctx: ApplyContext, command: DescribeRepository) -> CommandResult:
    """Set the given texts. A command that changes nothing creates no event."""
    row = ctx.row("SELECT id, manifests FROM repositories WHERE name = ?", command.repository.value)
    repository, manifests = row or (0, 0)
    if not manifests:
        return ctx.not_found(ResultReason.REPOSITORY_UNKNOWN, mod_index=ctx.index)

    old = read_texts(ctx.connection, repository)
    new = RepositoryTexts(
        description=old.description if command.description is None else command.description,
        readme=old.readme if command.readme is None else command.readme,
    )
    if new != old:
        write_texts(ctx, repository, new)
        events.record(ctx, EventType.REPOSITORY_DESCRIBED, command.repository)
    return ctx.done(ctx.index)
