"""The resource table, which holds all cluster-wide configuration as `(kind, name, spec, version)`.

Apply stores specs as bytes, because the proposer has validated them (see `node.resources`). A resource's version is the
log index of its last change. Each kind also has a mod index, which covers deletions, and on which every read of that
kind depends. So has each `Section`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.changes import audited_fields, compare, encode_changes
from consensus.model.merges import ResourceMerge
from consensus.model.projects import NO_PROJECT, PROJECT_KIND, project_of_resource
from consensus.model.resource_index import StoredResource
from consensus.model.rules import ENFORCED_SPECS, HISTORY_SETTINGS, QUOTA_KIND, SCAN_SETTINGS, SETTINGS_KIND
from consensus.state.apply import events, quotas, webhooks
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import CommandResult, ResultReason, ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.events import EventType
from consensus.state.read.resources import SECTION_MOD_INDEX, Section
from consensus.state.read.webhooks import WEBHOOK_KIND

_WRITE_SECTION = (
    "INSERT INTO resource_sections (kind, project, mod_index, deleted_index) VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE"
    " SET mod_index = excluded.mod_index, deleted_index = max(deleted_index, excluded.deleted_index)"
)
# The kinds that have state besides their spec. Each function takes a resource's name and its old and new specs.
_ON_WRITE = {
    PROJECT_KIND: quotas.release_from_creator,
    QUOTA_KIND: quotas.release_from_creator,
    WEBHOOK_KIND: webhooks.write_webhook,
}


def write_resources(ctx: ApplyContext, command: WriteResources) -> CommandResult:
    """Make all of the writes or none of them. A write that changes nothing keeps the version and creates no event."""
    if len({(write.kind, write.name) for write in command.writes}) < len(command.writes):
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)
    if not all(_can_be_enforced(write) for write in command.writes):
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)
    if not are_unchanged(ctx, command.unchanged):
        return conflict(ctx)

    merges = {merge.position: merge for merge in command.merges}
    changed = []
    for position, write in enumerate(command.writes):
        row = ctx.row("SELECT version, spec, owner FROM resources WHERE kind = ? AND name = ?", write.kind, write.name)
        version, spec, owner = row or (0, None, write.owner)
        effective = write if write.expected in (None, version) else _merged(write, merges.get(position), spec, owner)
        if effective is None:
            return conflict(ctx)
        if spec != effective.spec or owner != effective.owner:
            changed.append((effective, spec, owner))

    for write, old_spec, old_owner in changed:
        store(ctx, write)
        _record(ctx, write, old_spec, old_owner)
        if write.kind in _ON_WRITE:
            _ON_WRITE[write.kind](ctx, write.name, old_spec, write.spec)
        if write.kind == SETTINGS_KIND:
            _touch_changed_settings(ctx, old_spec, write.spec)
    return ctx.done(ctx.index, created=bool(changed))


class _SettingsSections(msgspec.Struct, frozen=True):
    history: msgspec.Raw = msgspec.Raw(b"{}")
    scan: msgspec.Raw = msgspec.Raw(b"{}")


def _touch_changed_settings(ctx: ApplyContext, old_spec: bytes | None, new_spec: bytes | None) -> None:
    old = msgspec.json.decode(old_spec or b"{}", type=_SettingsSections)
    new = msgspec.json.decode(new_spec or b"{}", type=_SettingsSections)
    if old.history != new.history:
        touch_section(ctx, HISTORY_SETTINGS, NO_PROJECT)
    if old.scan != new.scan:
        touch_section(ctx, SCAN_SETTINGS, NO_PROJECT)


def _merged(write: ResourceWrite, merge: ResourceMerge | None, spec: bytes | None, owner: str) -> ResourceWrite | None:
    """Return the write to make to a resource that has changed to `spec` and `owner`, or None for a conflict."""
    is_decoded_by_apply = write.kind in ENFORCED_SPECS or write.kind in _ON_WRITE
    if merge is None or spec is None or is_decoded_by_apply:
        return None
    try:
        if not merge.accepts(spec, owner):
            return None
        return write if write.spec is None else msgspec.structs.replace(write, spec=merge.combine(spec, write.spec))
    except DECODE_ERRORS:
        return None


def kind_mod_index(ctx: ApplyContext, kind: str) -> int:
    """Return the index of the last change to any resource of a kind, or 0 if there has been none."""
    row = ctx.row("SELECT mod_index FROM resource_kinds WHERE kind = ?", kind)
    return row[0] if row else 0


def touch_section(ctx: ApplyContext, kind: str, project: str) -> None:
    """Raise the mod index of a project's resources of a kind, although none of them is written."""
    ctx.record_kind_change(kind, events.event_time(ctx))
    ctx.write(_WRITE_SECTION, kind, project, ctx.index, 0)


def are_unchanged(ctx: ApplyContext, mod_indexes: dict[str, int]) -> bool:
    """Return whether each of the kinds or sections still has the mod index that a proposer read."""
    return all(_mod_index_of_label(ctx, label) == mod_index for label, mod_index in mod_indexes.items())


def has_changed_for(ctx: ApplyContext, kinds: Collection[str], projects: Iterable[str], version: int) -> bool:
    """Return whether a resource that applies to the projects has changed since the kinds had the mod index `version`.

    A change in any other project does not count.
    """
    latest = max(kind_mod_index(ctx, kind) for kind in kinds)
    if latest <= version:
        return latest != version

    sections = [Section(kind, project) for project in {NO_PROJECT, *projects} for kind in kinds]
    return any(_mod_index_of_label(ctx, section.label) > version for section in sections)


def _mod_index_of_label(ctx: ApplyContext, label: str) -> int:
    kind, separator, project = label.partition("/")
    if not separator:
        return kind_mod_index(ctx, label)
    row = ctx.row(SECTION_MOD_INDEX, kind, project)
    return row[0] if row else 0


def conflict(ctx: ApplyContext) -> CommandResult:
    """Return the result of a command that relied on a resource that has changed since."""
    return CommandResult(ResultStatus.CONFLICT, ctx.index, ctx.index, ResultReason.RESOURCE_CHANGED)


def _can_be_enforced(write: ResourceWrite) -> bool:
    """Return false for a spec that later commands would fail to decode, which would stop every member."""
    if write.spec is None or write.kind not in ENFORCED_SPECS:
        return True
    try:
        msgspec.json.decode(write.spec, type=ENFORCED_SPECS[write.kind])
    except DECODE_ERRORS:
        return False
    return True


def store(ctx: ApplyContext, write: ResourceWrite) -> None:
    """Put or delete a resource unconditionally, and without an event."""
    time_ms = events.event_time(ctx)
    if write.spec is None:
        ctx.write("DELETE FROM resources WHERE kind = ? AND name = ?", write.kind, write.name)
    else:
        row = StoredResource(write.kind, write.name, write.spec, ctx.index, write.owner, time_ms, ctx.actor.name)
        ctx.write(
            "INSERT OR REPLACE INTO resources (kind, name, spec, version, owner, time_ms, actor)"
            " VALUES (?, ?, ?, ?, ?, ?, ?)",
            *row,
        )
    ctx.record_kind_change(write.kind, time_ms)

    project = project_of_resource(write.kind, write.name)
    deleted_index = ctx.index if write.spec is None else 0
    ctx.write(_WRITE_SECTION, write.kind, project, ctx.index, deleted_index)


def _record(ctx: ApplyContext, write: ResourceWrite, old_spec: bytes | None, old_owner: str) -> None:
    event_type = EventType.RESOURCE_DELETED if write.spec is None else EventType.RESOURCE_APPLIED
    old = audited_fields(write.kind, old_spec, old_owner)
    new = audited_fields(write.kind, write.spec, write.owner)
    for changes in compare(old, new):
        events.record(ctx, event_type, resource=f"{write.kind}/{write.name}", changes=encode_changes(changes))
