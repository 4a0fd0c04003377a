"""The command handler that renames a repository.

Most tables refer to a repository by its id. A rename therefore empties the row that has the new name, and swaps the
names of the two rows. The old name is left with an empty repository, as it is after a deletion.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from consensus.model.policy import REPLICATION_KIND
from consensus.model.projects import project_of
from consensus.model.rules import PIN_KIND, PINS_BY_REPOSITORY, Rules, Violation, automatic_pin_name
from consensus.state.apply import events, quotas, resources, tombstones
from consensus.state.apply.context import ApplyContext, get_or_create_repository
from consensus.state.apply.tags import TagRuleBroken
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.repositories import RenameRepository
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.events import EventType
from consensus.state.read.repository_names import RENAMED_FROM, RENAMED_TO
from consensus.state.read.rows import repository_id_of
from consensus.state.read.rules.tag_rules import is_exempt
from consensus.state.read.tombstones import NO_REPOSITORY, RENAME

MAX_MOVED_ROWS = 200_000  # Rows that move to other quotas, or that are taken over from the new name.
MAX_NEW_TAGS = 5000  # Tags that were set after the proposer's check. More are a conflict.
ROWS_PER_PIN = 50  # Moving a pin takes about as long as moving this many rows.
BYTES_PER_ROW = 128  # The same for the metadata that is taken over from the new name.

# The controllers of these kinds examine a project's images again when its resources change.
_RESCANNED_KINDS = (REPLICATION_KIND, "AdmissionPolicy")
_NEW_TAGS = (
    "SELECT name, digest FROM tags INDEXED BY tags_by_mod_index CROSS JOIN contents ON id = content"
    " WHERE mod_index > ? AND repository = ? ORDER BY mod_index LIMIT ?"
)
_COUNT_LIVE_ROWS = (
    "SELECT count(*) FROM (SELECT 1 FROM manifests WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM manifest_blobs WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM links WHERE repository = ?1 LIMIT ?2)"
)
_COUNT_DELETED_ROWS = (
    "SELECT count(*) FROM (SELECT 1 FROM deleted_manifests WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM deleted_manifest_blobs WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM removed_tags WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM links WHERE repository = ?1 LIMIT ?2)"
)
_FORMER_CONTENT = (
    "SELECT 1 FROM deleted_manifests WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM repository_texts WHERE repository = ?1 LIMIT 1"
)
_SET_NAME = "UPDATE repositories SET name = ?1, mod_index = ?2, tags_mod_index = ?2, changed_index = ?2 WHERE id = ?3"
# These copy the uploads and the restorable content of the repository ?2, which has no manifests, to ?1.
_TAKE_OVER = (
    "DELETE FROM gc_marks WHERE repository = ?1 AND blob IN (SELECT blob FROM links WHERE repository = ?2)",
    # A blob that only ?2 has keeps its mark. Otherwise, repeated renames would keep it from ever being collected.
    "INSERT OR IGNORE INTO gc_marks SELECT ?1, blob, time_ms FROM gc_marks c WHERE repository = ?2"
    " AND NOT EXISTS (SELECT 1 FROM links l WHERE l.repository = ?1 AND l.blob = c.blob)"
    " AND NOT EXISTS (SELECT 1 FROM manifest_blobs n WHERE n.repository = ?1 AND n.blob = c.blob)"
    " AND NOT EXISTS (SELECT 1 FROM deleted_manifest_blobs d WHERE d.repository = ?1 AND d.blob = c.blob)",
    "INSERT OR IGNORE INTO links SELECT ?1, blob, mod_index FROM links WHERE repository = ?2",
    "DELETE FROM pending_links WHERE repository = ?1"
    " AND blob IN (SELECT blob FROM deleted_manifest_blobs WHERE repository = ?2)",
    "INSERT INTO deleted_manifests SELECT content, ?1, time_ms, media_type, artifact_type, subject, annotations,"
    " children, pulled_ms, first_ms, actor, written_index FROM deleted_manifests d WHERE repository = ?2"
    " AND NOT EXISTS (SELECT 1 FROM manifests m WHERE m.content = d.content AND m.repository = ?1)"
    " ON CONFLICT DO UPDATE SET time_ms = max(time_ms, excluded.time_ms)",
    "INSERT OR IGNORE INTO deleted_manifest_blobs SELECT ?1, blob, content FROM deleted_manifest_blobs n"
    " WHERE repository = ?2"
    " AND NOT EXISTS (SELECT 1 FROM manifests m WHERE m.content = n.content AND m.repository = ?1)",
    "INSERT OR IGNORE INTO deleted_attachments SELECT a.content, ?1, a.tag, a.digest FROM deleted_manifests d"
    " CROSS JOIN deleted_attachments a ON a.content = d.content AND a.repository = ?2 WHERE d.repository = ?2"
    " AND NOT EXISTS (SELECT 1 FROM manifests m WHERE m.content = d.content AND m.repository = ?1)",
    "INSERT INTO removed_tags SELECT ?1, name, digest, time_ms, removed_ms, set_index, source_ms FROM removed_tags t"
    " WHERE repository = ?2 AND NOT EXISTS (SELECT 1 FROM removed_tags o WHERE o.repository = ?1 AND o.name = t.name)",
    "INSERT OR REPLACE INTO repository_deletions SELECT id, ?1, last_cursor, time_ms, 0, tags, manifests, description,"
    " readme FROM repository_deletions WHERE repository = ?2",
)
_CLEAR = (
    "DELETE FROM deleted_attachments WHERE content IN (SELECT content FROM deleted_manifests WHERE repository = ?1)"
    " AND repository = ?1",
    "DELETE FROM deleted_manifests WHERE repository = ?",
    "DELETE FROM deleted_manifest_blobs WHERE repository = ?",
    "DELETE FROM removed_tags WHERE repository = ?",
    "DELETE FROM links WHERE repository = ?",
    "DELETE FROM gc_marks WHERE repository = ?",
    "DELETE FROM repository_texts WHERE repository = ?",
    "UPDATE repositories SET is_removed = 1 WHERE id = ?",
)


def tag_violation(
    connection: sqlite3.Connection, rules: Rules, command: RenameRepository, tags: Iterable[tuple[str, bytes]]
) -> Violation | None:
    """Return the first rule that forbids the rename because of a tag, given with its packed digest.

    A tag counts as deleted under the old name, where another image could then take it. It must also satisfy the naming
    rules that only the new name has.
    """
    old = command.repository.value
    new = command.target.value
    protecting = {name: rule for name, rule in rules.protecting(old).items() if not rule.allow_delete}
    old_naming = rules.tags.of(old)
    new_naming = {name: rule for name, rule in rules.tags.of(new).items() if name not in old_naming}
    if not protecting and not new_naming:
        return None

    for tag, packed in tags:
        is_attachment = is_exempt(connection, command.repository_id, tag, packed)
        for name, immutability in protecting.items():
            if not is_attachment and immutability.protects(tag):
                return Violation("delete", name, old, tag)
        for name, naming in new_naming.items():
            is_accepted = naming.accepts_attachment(tag) if is_attachment else naming.accepts(tag)
            if not is_accepted:
                return Violation("name", name, new, tag)
    return None


def moved_rows(connection: sqlite3.Connection, rules: Rules, command: RenameRepository) -> int:
    """Count the rows that move to other quotas or are taken over. The count is exact up to MAX_MOVED_ROWS."""
    old = command.repository.value
    new = command.target.value
    limit = MAX_MOVED_ROWS + 1
    (rows,) = connection.execute(_COUNT_DELETED_ROWS, (repository_id_of(connection, new), limit)).fetchone()
    if quotas.counting(rules, old) != quotas.counting(rules, new):
        rows += connection.execute(_COUNT_LIVE_ROWS, (command.repository_id, limit)).fetchone()[0]
    return int(rows)


def rename_cost(connection: sqlite3.Connection, command: RenameRepository, rows: int, pins: int) -> int:
    """Estimate the work of a rename in rows, given its `moved_rows` and the number of the repository's pins."""
    query = "SELECT count(*) FROM jobs WHERE repository = ?"
    (jobs,) = connection.execute(query, (command.repository.value,)).fetchone()
    query = "SELECT metadata_bytes FROM repositories WHERE name = ?"
    (metadata_bytes,) = connection.execute(query, (command.target.value,)).fetchone() or (0,)
    return int(rows + jobs + ROWS_PER_PIN * pins + metadata_bytes // BYTES_PER_ROW)


def has_former_content(connection: sqlite3.Connection, name: str) -> bool:
    """Return whether a repository without manifests still has deleted ones, or a description."""
    return bool(connection.execute(_FORMER_CONTENT, (repository_id_of(connection, name),)).fetchall())


def rename_repository(ctx: ApplyContext, command: RenameRepository) -> CommandResult:
    """Rename a repository. The result is a conflict if anything that the proposer checked has changed.

    Raises:
        TagRuleBroken: a tag that the proposer has not checked forbids the rename.
    """
    new_tags = ctx.rows(_NEW_TAGS, command.checked_index, command.repository_id, MAX_NEW_TAGS + 1)
    if len(new_tags) > MAX_NEW_TAGS or _is_outdated(ctx, command):
        return resources.conflict(ctx)

    rows = moved_rows(ctx.connection, ctx.rules(), command)
    pins = len(ctx.indexed(PINS_BY_REPOSITORY).group(command.repository.value))
    if command.max_cost is not None and rename_cost(ctx.connection, command, rows, pins) > command.max_cost:
        return resources.conflict(ctx)
    if rows > MAX_MOVED_ROWS:
        return ctx.rejected(ResultReason.TOO_MANY_REFERENCES, mod_index=ctx.index)
    if violation := tag_violation(ctx.connection, ctx.rules(), command, sorted(new_tags)):
        raise TagRuleBroken(violation)

    old = command.repository.value
    new = command.target.value
    moved = command.repository_id
    emptied = get_or_create_repository(ctx, command.target)
    quotas.move_repository(ctx, moved, old, new)
    for statement in _TAKE_OVER:
        ctx.write(statement, moved, emptied)
    for statement in _CLEAR:
        ctx.write(statement, emptied)
    quotas.move_repository(ctx, emptied, new, old)

    for repository, name in ((emptied, ""), (moved, new), (emptied, old)):  # Names are unique at each step.
        ctx.write(_SET_NAME, name, ctx.index, repository)
    for name in (old, new):
        tombstones.add(ctx, NO_REPOSITORY, RENAME, name)
    ctx.catalog_mod_index = ctx.index
    events.record(ctx, EventType.REPOSITORY_RENAMED, old, detail=RENAMED_TO + new)
    events.record(ctx, EventType.REPOSITORY_RENAMED, new, detail=RENAMED_FROM + old)

    _swap_fences(ctx, moved, emptied)
    _move_pins(ctx, old, new)
    ctx.write("UPDATE OR REPLACE jobs SET repository = ? WHERE repository = ?", new, old)
    for kind in _RESCANNED_KINDS:
        resources.touch_section(ctx, kind, project_of(new))
    return ctx.done(ctx.index, created=True)


def _is_outdated(ctx: ApplyContext, command: RenameRepository) -> bool:
    query = "SELECT id, manifests, changed_index FROM repositories WHERE name = ?"
    repository, manifests, changed_index = ctx.row(query, command.repository.value) or (0, 0, 0)
    _, target_manifests, _ = ctx.row(query, command.target.value) or (0, 0, 0)
    if repository != command.repository_id or not manifests or target_manifests:
        return True
    if command.needs_same_images and changed_index > command.checked_index:
        return True
    if command.needs_unused_target and has_former_content(ctx.connection, command.target.value):
        return True

    kinds = command.policy_kinds
    projects = [project_of(command.repository.value), project_of(command.target.value)]
    return bool(kinds) and resources.has_changed_for(ctx, kinds, projects, command.policy_version)


def _swap_fences(ctx: ApplyContext, first: int, second: int) -> None:
    """Keep each fence with its name, as the write intents and their pending records are."""
    fences = ctx.rows("DELETE FROM intent_fences WHERE repository IN (?, ?) RETURNING *", first, second)
    other = {first: second, second: first}
    swapped = [(other[repository], digest, entry) for repository, digest, entry in fences]
    ctx.write_many("INSERT INTO intent_fences VALUES (?, ?, ?)", swapped)


def _move_pins(ctx: ApplyContext, old: str, new: str) -> None:
    """Point the pins at the new name. Each stays with its principal, who can renew or remove it there."""
    for name, pin in ctx.indexed(PINS_BY_REPOSITORY).group(old).items():
        owner, actor = ctx.row("SELECT owner, actor FROM resources WHERE kind = ? AND name = ?", PIN_KIND, name)
        writes = []
        new_name = name
        if name == automatic_pin_name(actor, old, pin.digest):
            new_name = automatic_pin_name(actor, new, pin.digest)
            writes.append(ResourceWrite(PIN_KIND, name, None))

        spec = msgspec.json.encode(replace(pin, repository=new))
        writes.append(ResourceWrite(PIN_KIND, new_name, spec, owner=owner))
        resources.write_resources(ctx, WriteResources(tuple(writes)))
        ctx.write("UPDATE resources SET actor = ? WHERE kind = ? AND name = ?", actor, PIN_KIND, new_name)
