"""The check that a command breaks no rule. The log orders all commands, so the rules hold when regions race.

A command that adds content or changes tags runs in a savepoint. `tags.write_tag` raises `TagRuleBroken` for a
forbidden change, and the usage of quotas is compared when the command has finished. In both cases its writes are
rolled back. A command is thus judged by its net effect, and one that lowers the usage is never refused.

Users are promised that they can undo a deletion, which adds no blob to any store. An undo may therefore reach twice a
quota, which covers any one deletion. No quota refuses that of an administrator.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from consensus.model.project_limits import ProjectLimits
from consensus.model.projects import project_of
from consensus.model.rules import Violation
from consensus.state.apply import blobs, history
from consensus.state.apply.context import ApplyContext
from consensus.state.apply.intents import residency_violation
from consensus.state.apply.tags import TagRuleBroken
from consensus.state.commands.base import Command, CommandResult, Limit, ResultReason, ResultStatus
from consensus.state.commands.blobs import RecordBlobs
from consensus.state.commands.intents import RecordFirstBlob, RecordPendingBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.state.read.rules import quotas
from consensus.state.read.rules.limits import QuotaState, limits_on, project_exists
from consensus.version import BOUNDED_UNDO_VERSION, UNDO_OVER_QUOTA_VERSION


def apply_within_rules(
    ctx: ApplyContext, handler: Callable[[ApplyContext, Any], CommandResult], command: Command
) -> CommandResult:
    """Run a command's handler, and undo its changes if they break a rule."""
    if not command.limits & (Limit.QUOTAS | Limit.TAG_RULES):
        return handler(ctx, command)

    targets = sorted(map(str, command.charged_repositories())) if Limit.QUOTAS in command.limits else []
    if not targets and not ctx.rules().all:
        return handler(ctx, command)

    projects = ctx.project_limits()
    is_undo = ctx.cluster_version >= UNDO_OVER_QUOTA_VERSION and history.undoes_deletion(ctx, command)
    is_unlimited = is_undo and (ctx.actor.is_administrator or ctx.cluster_version < BOUNDED_UNDO_VERSION)
    limited = [] if is_unlimited else targets
    before = [quota for target in limited for quota in limits_on(ctx.connection, projects, target, ctx.actor.name)]
    records = command.pending if isinstance(command, PutManifest | RecordPendingBlobs) else ()
    saved = ctx.last_event, ctx.catalog_mod_index
    ctx.write("SAVEPOINT command")
    ctx.enforces_tag_rules = True
    try:
        result = handler(ctx, command)
        violation = _missing_project(ctx, projects, targets) or _first_excess(ctx, before, is_undo=is_undo)
        violation = violation or residency_violation(ctx, records)
    except TagRuleBroken as error:
        violation = error.violation

    ctx.enforces_tag_rules = False
    if violation:
        result = refusal(ctx, violation)
    if violation or (records and result.status is not ResultStatus.DONE):
        ctx.write("ROLLBACK TO command")
        ctx.last_event, ctx.catalog_mod_index = saved
    if violation and (upload := _final_upload(command)):
        blobs.record_refused_blobs(ctx, upload, [quota.name for quota in before])
    ctx.write("RELEASE command")
    return result


def refusal(ctx: ApplyContext, violation: Violation) -> CommandResult:
    """Return the result of a command that breaks a rule."""
    return replace(ctx.rejected(ResultReason.RULE_VIOLATED, mod_index=ctx.index), violation=violation)


def _final_upload(command: Command) -> RecordBlobs | None:
    """Return the upload that a command records, unless the member proposes it again after a refusal."""
    if isinstance(command, RecordPendingBlobs) and len(command.pending) == 1:
        command = command.pending[0].ordinary_command()
    elif isinstance(command, RecordFirstBlob):
        command = command.first
    return command if isinstance(command, RecordBlobs) else None


def _first_excess(ctx: ApplyContext, before: list[QuotaState], *, is_undo: bool) -> Violation | None:
    for quota in dict.fromkeys(before):  # The repositories of one project usually have the same limits.
        after = quotas.usage(ctx.connection, quota.name)
        limits = quota.limits.for_undo() if is_undo else quota.limits
        if violation := quotas.excess(quota.name, limits, quota.usage, after):
            return replace(violation, is_undo=is_undo)
    return None


def _missing_project(ctx: ApplyContext, projects: ProjectLimits, targets: list[str]) -> Violation | None:
    for repository in targets:
        project = project_of(repository)
        if projects.requires_project(repository) and not project_exists(ctx.connection, project):
            return Violation("project", project, repository)
    return None
