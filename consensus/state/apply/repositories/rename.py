"""The command handler that renames a repository.

Most tables refer to a repository by its id. A rename therefore swaps the names of two rows, of which the new one
has no content. The old name is left with an empty repository, as it is after a deletion.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from consensus.model import globs
from consensus.model.projects import project_of
from consensus.model.rules import PIN_KIND, PINS_BY_REPOSITORY, TagRule, TagRules, Violation, automatic_pin_name
from consensus.state.apply import events, quotas, resources, tombstones
from consensus.state.apply.context import ApplyContext, get_or_create_repository
from consensus.state.apply.tags import TagRuleBroken
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.repositories import RenameRepository
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.events import EventType
from consensus.state.read.rows import repository_id_of
from consensus.state.read.rules.tag_rules import is_exempt
from consensus.state.read.tombstones import NO_REPOSITORY, RENAME
from consensus.system import sqlite

MAX_MOVED_ROWS = 200_000  # Rows whose usage moves to another project. All other writes wait for them.
MAX_NEW_TAGS = 5000  # Tags that were set after the proposer's check. More are a conflict.

_NEW_TAGS = (
    "SELECT name, digest FROM tags INDEXED BY tags_by_mod_index CROSS JOIN contents ON id = content"
    " WHERE mod_index > ? AND repository = ? ORDER BY mod_index LIMIT ?"
)
_COUNT_ROWS = (
    "SELECT count(*) FROM (SELECT 1 FROM manifests WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM manifest_blobs WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM links WHERE repository = ?1 LIMIT ?2)"
)
_ANY_CONTENT = (
    "SELECT 1 FROM manifests WHERE repository = ?1 UNION ALL SELECT 1 FROM deleted_manifests WHERE repository = ?1"
    " UNION ALL SELECT 1 FROM links WHERE repository = ?1 LIMIT 1"
)
_SET_NAME = "UPDATE repositories SET name = ?1, mod_index = ?2, tags_mod_index = ?2, changed_index = ?2 WHERE id = ?3"
# These remove what can outlast the content of the new name, so that it does not appear under the old one.
_CLEAR = (
    "DELETE FROM removed_tags WHERE repository = ?",
    "DELETE FROM repository_deletions WHERE repository = ?",
    "DELETE FROM repository_texts WHERE repository = ?",
    "UPDATE repositories SET is_removed = 1 WHERE id = ?",
)


def tag_violation(
    connection: sqlite.Connection, rules: TagRules, command: RenameRepository, tags: Iterable[tuple[str, bytes]]
) -> Violation | None:
    """Return the first rule that forbids the rename because of a tag, given with its packed digest.

    A tag counts as deleted under the old name, where another image could then take it. It must also satisfy the naming
    rules that only the new name has.
    """
    old = command.repository.value
    new = command.target.value
    protecting = _protecting_rules(rules, command)
    new_naming = _new_rules(rules, command)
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


def checked_tag_prefixes(rules: TagRules, command: RenameRepository) -> list[str]:
    """Return sorted prefixes, none of which starts with another. A tag without one of them has no `tag_violation`."""
    if any(rule.allow or rule.allow_versions or rule.deny for rule in _new_rules(rules, command).values()):
        return [""]

    immutable = [glob for rule in _protecting_rules(rules, command).values() for glob in rule.immutable]
    prefixes: list[str] = []
    for prefix in sorted(map(globs.literal_prefix, immutable)):
        if not prefixes or not prefix.startswith(prefixes[-1]):
            prefixes.append(prefix)
    return prefixes


def _protecting_rules(rules: TagRules, command: RenameRepository) -> dict[str, TagRule]:
    return {name: rule for name, rule in rules.protecting(command.repository.value).items() if not rule.allow_delete}


def _new_rules(rules: TagRules, command: RenameRepository) -> dict[str, TagRule]:
    old_rules = rules.of(command.repository.value)
    return {name: rule for name, rule in rules.of(command.target.value).items() if name not in old_rules}


def is_too_large(connection: sqlite.Connection, command: RenameRepository) -> bool:
    """Return whether more than MAX_MOVED_ROWS rows would move to another project."""
    if project_of(command.repository.value) == project_of(command.target.value):
        return False
    (rows,) = connection.execute(_COUNT_ROWS, (command.repository_id, MAX_MOVED_ROWS + 1)).fetchone()
    return bool(rows > MAX_MOVED_ROWS)


def has_content(connection: sqlite.Connection, name: str) -> bool:
    """Return whether a repository has manifests, blobs, or deleted manifests that can be restored."""
    return bool(connection.execute(_ANY_CONTENT, (repository_id_of(connection, name),)).fetchall())


def rename_repository(ctx: ApplyContext, command: RenameRepository) -> CommandResult:
    """Rename a repository. The result is a conflict if anything that the proposer checked has changed.

    Raises:
        TagRuleBroken: a tag that the proposer has not checked forbids the rename.
    """
    new_tags = ctx.rows(_NEW_TAGS, command.checked_index, command.repository_id, MAX_NEW_TAGS + 1)
    if len(new_tags) > MAX_NEW_TAGS or _is_outdated(ctx, command):
        return resources.conflict(ctx)

    if is_too_large(ctx.connection, command):
        return ctx.rejected(ResultReason.TOO_MANY_REFERENCES, mod_index=ctx.index)
    if violation := tag_violation(ctx.connection, ctx.rules(), command, sorted(new_tags)):
        raise TagRuleBroken(violation)

    old = command.repository.value
    new = command.target.value
    moved = command.repository_id
    emptied = get_or_create_repository(ctx, command.target)
    quotas.move_repository(ctx, moved, project_of(new))
    for statement in _CLEAR:
        ctx.write(statement, emptied)
    quotas.move_repository(ctx, emptied, project_of(old))

    for repository, name in ((emptied, ""), (moved, new), (emptied, old)):  # Names are unique at each step.
        ctx.write(_SET_NAME, name, ctx.index, repository)
    for name in (old, new):
        tombstones.add(ctx, NO_REPOSITORY, RENAME, name)
    ctx.catalog_mod_index = ctx.index
    _record_rename(ctx, old, new)

    _swap_fences(ctx, moved, emptied)
    _move_pins(ctx, old, new)
    ctx.write("UPDATE OR REPLACE jobs SET repository = ? WHERE repository = ?", new, old)
    for kind in command.rescanned_kinds:
        resources.touch_section(ctx, kind, project_of(new))
    return ctx.done(ctx.index, created=True)


def _is_outdated(ctx: ApplyContext, command: RenameRepository) -> bool:
    query = "SELECT id FROM repositories WHERE name = ? AND manifests > 0"
    is_same_repository = ctx.row(query, command.repository.value) == (command.repository_id,)
    if not is_same_repository or has_content(ctx.connection, command.target.value):
        return True

    kinds = command.policy_kinds
    projects = [project_of(command.repository.value), project_of(command.target.value)]
    return bool(kinds) and resources.has_changed_for(ctx, kinds, projects, command.policy_version)


def _record_rename(ctx: ApplyContext, old: str, new: str) -> None:
    events.record(ctx, EventType.REPOSITORY_RENAMED, old, detail=f"renamed to {new}", other_repository=new)
    first = events.last_event(ctx)
    events.record(ctx, EventType.REPOSITORY_RENAMED, new, detail=f"renamed from {old}", other_repository=old)
    ctx.write(
        "INSERT INTO renames (cursor, entry, time_ms, old_name, new_name) VALUES (?, ?, ?, ?, ?)",
        first.cursor,
        ctx.index,
        first.time_ms,
        old,
        new,
    )


def _swap_fences(ctx: ApplyContext, first: int, second: int) -> None:
    """Keep each fence with its name, as the write intents and their pending records are."""
    fences = ctx.rows("DELETE FROM intent_fences WHERE repository IN (?, ?) RETURNING *", first, second)
    other = {first: second, second: first}
    swapped = [(other[repository], digest, entry) for repository, digest, entry in fences]
    ctx.write_many("INSERT INTO intent_fences (repository, digest, entry) VALUES (?, ?, ?)", swapped)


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
