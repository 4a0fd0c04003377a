"""The check that a command breaks no rule. The log orders all commands, so the rules hold when regions race.

A command that adds content or changes tags runs in a savepoint. `tags.write_tag` raises `TagRuleBroken` for a
forbidden change, and the usage of quotas is compared when the command has finished. In both cases its writes are
rolled back. A command is thus judged by its net effect, and one that lowers the usage is never refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from consensus.model.project_limits import ProjectLimits, QuotaLimits
from consensus.model.projects import project_of
from consensus.model.rules import Violation
from consensus.state import blobs, commands
from consensus.state.commands import Command, CommandResult, ResultReason
from consensus.state.context import ApplyContext, project_exists
from consensus.state.intents.commands import RecordPendingBlob
from consensus.state.intents.handlers import residency_violation
from consensus.state.repositories.commands import (
    DeleteRepository,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
)
from consensus.state.rules import quotas
from consensus.state.rules.limits import LimitSource
from consensus.state.tags import TagRuleBroken

_CHANGING_TAGS = (commands.DeleteManifest, commands.DeleteTag, commands.MoveTags, DeleteRepository)


def apply_within_rules(
    ctx: ApplyContext, handler: Callable[[ApplyContext, Any], CommandResult], command: Command
) -> CommandResult:
    """Run a command's handler, and undo its changes if they break a rule."""
    targets = _growing_repositories(ctx, command)
    is_deletion = not targets and isinstance(command, _CHANGING_TAGS)
    if not targets and not is_deletion:
        return handler(ctx, command)

    rules = ctx.rules()
    if not rules and is_deletion:
        return handler(ctx, command)

    source = LimitSource(ctx.connection, ctx.project_limits(), ctx.actor.name)
    limits: list[tuple[str, QuotaLimits]] = []  # Two repositories of one project can have different limits.
    for repository in targets:
        limits += source.of(repository, rules.quotas.of(repository)).items()
    limits = list(dict.fromkeys(limits))

    before = {name: quotas.usage(ctx.connection, name) for name, _ in limits}
    saved = ctx.last_event, ctx.catalog_mod_index
    ctx.write("SAVEPOINT command")
    ctx.enforces_tag_rules = True
    try:
        result = handler(ctx, command)
        violation = _missing_project(ctx, source.projects, targets) or _first_excess(ctx, limits, before)
        if isinstance(command, RecordPendingBlob):
            violation = violation or residency_violation(ctx, command)
    except TagRuleBroken as error:
        violation = error.violation

    ctx.enforces_tag_rules = False
    if violation:
        ctx.write("ROLLBACK TO command")
        ctx.last_event, ctx.catalog_mod_index = saved
        result = refusal(ctx, violation)
        refused = command.ordinary_command() if isinstance(command, RecordPendingBlob) else command
        if isinstance(refused, commands.RecordBlobs):
            blobs.record_refused_blobs(ctx, refused, list(before))
    ctx.write("RELEASE command")
    return result


def refusal(ctx: ApplyContext, violation: Violation) -> CommandResult:
    """Return the result of a command that breaks a rule."""
    return replace(ctx.rejected(ResultReason.RULE_VIOLATED, mod_index=ctx.index), violation=violation)


def _first_excess(
    ctx: ApplyContext, limits: list[tuple[str, QuotaLimits]], before: dict[str, quotas.Usage]
) -> Violation | None:
    for name, quota in limits:
        after = quotas.usage(ctx.connection, name)
        if violation := quotas.excess(name, quota, before[name], after):
            return violation
    return None


def _missing_project(ctx: ApplyContext, projects: ProjectLimits, targets: list[str]) -> Violation | None:
    for repository in targets:
        project = project_of(repository)
        if projects.requires_project(repository) and not project_exists(ctx.connection, project):
            return Violation("project", project, repository)
    return None


def _growing_repositories(ctx: ApplyContext, command: Command) -> list[str]:
    """Return the sorted repositories to which a command can add. Retention and purges check the rules themselves."""
    match command:
        case commands.PutManifest() | commands.PutStagedManifest() | commands.RestoreImages() | RecordPendingBlob():
            return [command.repository.value]
        case commands.RecordBlobs(create_links=True) | commands.MountBlob() | commands.MountBlobIfUnchanged():
            return [command.repository.value]
        case RestoreRepository() | DescribeRepository():
            return [command.repository.value]
        case RenameRepository():
            return [command.target.value]
        case commands.MoveTags():
            return sorted({move.repository.value for move in command.moves if move.target})
        case commands.PromoteImages():
            return sorted({image.target.value for image in command.images})
    return []
