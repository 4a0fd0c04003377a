"""The command handlers for write intents."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import msgspec

from consensus.model import globs
from consensus.model.members import Membership
from consensus.model.names import RepositoryName, StoreId
from consensus.model.policy import RESIDENCY_KIND, ResidencyRule
from consensus.model.residency import NONE_DENIED, DeniedRegions
from consensus.model.rules import Violation
from consensus.state.apply import blobs
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import CommandResult, ResultReason, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, MountBlob, RecordBlobs
from consensus.state.commands.intents import EndIntents, OpenIntent, PendingBlob, RecordFirstBlob, RecordPendingBlobs
from consensus.state.read import cluster
from consensus.state.read.intents import is_superseded
from consensus.state.read.rows import ResourceRows


def open_intent(ctx: ApplyContext, command: OpenIntent) -> CommandResult:
    """Open an intent, unless its member has been removed or is leaving."""
    membership = cluster.stored_membership(ctx.connection)
    is_new = membership is not None and _is_staying(membership, command.member) and _insert_intent(ctx, command)
    return ctx.done(ctx.index, created=is_new)


def record_first_blob(ctx: ApplyContext, command: RecordFirstBlob) -> CommandResult:
    """Record or mount a blob, and open an intent unless its member has been removed or is leaving."""
    first = command.first
    result = blobs.record_blobs(ctx, first) if isinstance(first, RecordBlobs) else blobs.mount_blob(ctx, first)
    membership = cluster.stored_membership(ctx.connection)
    may_hold_intent = membership is None or _is_staying(membership, command.member)
    if result.status is ResultStatus.DONE and may_hold_intent:
        _insert_intent(ctx, command)
        return ctx.done(ctx.index, created=result.created)
    return result


def _is_staying(membership: Membership, name: str) -> bool:
    member = membership.get(name)
    return member is not None and not member.leaving


def _insert_intent(ctx: ApplyContext, command: OpenIntent | RecordFirstBlob) -> bool:
    """Add an intent, and return whether it is new."""
    statement = "INSERT OR IGNORE INTO write_intents (id, repository, member, store, mod_index) VALUES (?, ?, ?, ?, ?)"
    return ctx.write(statement, command.intent, command.repository.value, command.member, command.store, ctx.index) > 0


def end_intents(ctx: ApplyContext, command: EndIntents) -> CommandResult:
    """End those of the intents that are open."""
    ctx.write_in("DELETE FROM write_intents WHERE id IN", (), command.intents)
    return ctx.done(ctx.index)


def record_pending_blobs(ctx: ApplyContext, command: RecordPendingBlobs) -> CommandResult:
    """Link the blobs to their repositories."""
    return apply_records(ctx, command.pending)


def apply_records(ctx: ApplyContext, records: Sequence[PendingBlob]) -> CommandResult:
    """Apply pending records. If one fails, return its result, and leave it to `enforcement` to undo the others."""
    uploads = defaultdict[tuple[RepositoryName, StoreId], list[BlobDescriptor]](list)
    results = []
    for record in records:
        if is_superseded(ctx.rows, record):
            return ctx.rejected(ResultReason.SUPERSEDED, mod_index=ctx.index)
        if record.source:
            results.append(blobs.mount_blob(ctx, MountBlob(record.repository, record.blob.digest, record.source)))
        else:
            uploads[record.repository, record.store].append(record.blob)

    for (repository, store), descriptors in uploads.items():
        results.append(blobs.record_blobs(ctx, RecordBlobs(repository, store, tuple(descriptors))))
    failures = [result for result in results if result.status is not ResultStatus.DONE]
    return failures[0] if failures else ctx.done(ctx.index)


def residency_violation(ctx: ApplyContext, records: Sequence[PendingBlob]) -> Violation | None:
    """Return a residency rule that forbids one of the records. It can be newer than the member's own check.

    An upload must not be in a region that is denied to its repository. A mount must not let a blob into a region that
    is denied to its source.
    """
    for record in records:
        if violation := _violated_rule(ctx, record):
            return violation
    return None


def _violated_rule(ctx: ApplyContext, record: PendingBlob) -> Violation | None:
    rules = ctx.compiled((RESIDENCY_KIND,), _residency_rules)
    target = record.repository.value
    target_rules = _denied_by_rule(rules, target)
    if record.source is None:
        violated = [name for name, denied in target_rules.items() if ctx.region in denied]
    else:
        denied_to_target = NONE_DENIED
        for denied in target_rules.values():
            denied_to_target |= denied
        source_rules = _denied_by_rule(rules, record.source.value)
        violated = [name for name, denied in source_rules.items() if denied - denied_to_target]
    return Violation("residency", violated[0], target) if violated else None


def _denied_by_rule(rules: dict[str, ResidencyRule], repository: str) -> dict[str, DeniedRegions]:
    """Return the regions that each matching rule denies to a repository."""
    return {name: rule.denied for name, rule in rules.items() if globs.matches(rule.repositories, repository)}


def _residency_rules(rows: ResourceRows) -> dict[str, ResidencyRule]:
    return {name: msgspec.json.decode(spec, type=ResidencyRule) for _, name, spec in sorted(rows)}
