"""The check that a command breaks no rule. The log orders all commands, so the rules hold when regions race.

A command that changes tags or manifests runs inside a savepoint. `tags.write_tag` raises `TagRuleBroken` for a
forbidden change, and the usage of quotas is compared when the command has finished. In both cases its writes are
rolled back. A command is thus judged by its net effect, and one that lowers the usage is never refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from consensus.model.rules import Quota, Violation
from consensus.state import commands
from consensus.state.commands import Command, CommandResult, ResultReason
from consensus.state.context import ApplyContext
from consensus.state.rules import quotas
from consensus.state.tags import TagRuleBroken


def apply_within_rules(
    ctx: ApplyContext, handler: Callable[[ApplyContext, Any], CommandResult], command: Command
) -> CommandResult:
    """Run a command's handler, and undo its changes if they break a rule."""
    repositories = _checked_repositories(command)
    rules = ctx.rules() if repositories else None
    if not rules:
        return handler(ctx, command)

    limits: dict[str, Quota] = {}
    for repository in sorted(repositories):
        limits.update(rules.quotas.of(repository))
    before = {name: quotas.usage(ctx.connection, name) for name in limits}
    saved = ctx.last_event, ctx.catalog_mod_index
    ctx.write("SAVEPOINT command")
    ctx.enforces_tag_rules = True
    try:
        result = handler(ctx, command)
        violation = _first_excess(ctx, limits, before)
    except TagRuleBroken as error:
        violation = error.violation

    ctx.enforces_tag_rules = False
    if violation:
        ctx.write("ROLLBACK TO command")
        ctx.last_event, ctx.catalog_mod_index = saved
        result = refusal(ctx, violation)
    ctx.write("RELEASE command")
    return result


def refusal(ctx: ApplyContext, violation: Violation) -> CommandResult:
    """Return the result of a command that breaks a rule."""
    return replace(ctx.rejected(ResultReason.RULE_VIOLATED, mod_index=ctx.index), violation=violation)


def _first_excess(ctx: ApplyContext, limits: dict[str, Quota], before: dict[str, quotas.Usage]) -> Violation | None:
    for name, quota in limits.items():
        after = quotas.usage(ctx.connection, name)
        if violation := quotas.excess(name, quota, before[name], after):
            return violation
    return None


def _checked_repositories(command: Command) -> set[str]:
    """Return the repositories that a command changes. Retention and purges check the rules themselves."""
    match command:
        case (
            commands.PutManifest()
            | commands.PutStagedManifest()
            | commands.DeleteManifest()
            | commands.DeleteTag()
            | commands.RestoreImages()
        ):
            return {command.repository.value}
        case commands.MoveTags():
            return {move.repository.value for move in command.moves}
        case commands.PromoteImages():
            return {image.target.value for image in command.images}
    return set()
