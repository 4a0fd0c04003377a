"""The queries of expressions, of previews and of the cache of verdicts."""

from __future__ import annotations

from typing import NamedTuple

from consensus.db.upgrades import PUSHES_FROM_EVENTS
from consensus.model.names import Digest, RepositoryName
from consensus.state import events
from consensus.state.manifests import ORIGINAL_PUSH_VERSION
from consensus.state.view import ReadTxn


class LastChanges(NamedTuple):
    """The log indexes of the last change to a repository, and of the last change to the matches of any package."""

    repository_index: int = 0
    matches_index: int = 0


class TagTarget(NamedTuple):
    """A tag and the manifest to which it points."""

    name: str
    digest: Digest


class Push(NamedTuple):
    """The Unix time at which a manifest was pushed, and the principal that pushed it."""

    time_ms: int
    actor: str


def original_push(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Push | None:
    """Return the push of an existing manifest. A restore is not a push.

    The result is None if the manifest was deleted before cluster version 11 and the event of its push was trimmed.
    """
    if txn.cluster_version < ORIGINAL_PUSH_VERSION:
        return _push_in_version_10(txn, repository, digest)

    query = (
        "SELECT coalesce(m.first_ms, m.time_ms), m.actor, m.first_ms IS 0 FROM contents c"
        " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ? WHERE c.digest = ?"
    )
    ((time_ms, actor, is_unknown),) = txn.query(query, txn.repository_id(repository), digest.packed)
    return None if is_unknown else Push(time_ms, actor)


def _push_in_version_10(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> Push | None:
    """This version writes the same row for a restore as for a push, so only the events distinguish them."""
    query = (
        "SELECT m.time_ms, m.actor, m.mod_index FROM contents c"
        " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ? WHERE c.digest = ?"
    )
    ((time_ms, actor, mod_index),) = txn.query(query, txn.repository_id(repository), digest.packed)

    # No index has the digest, so this searches only the last run of events that have the time of the row.
    restore = (
        "WITH run(last) AS (SELECT max(cursor) FROM events WHERE cursor < ?5 AND time_ms = ?3)"
        " SELECT 1 FROM run CROSS JOIN events WHERE cursor <= last"
        " AND cursor > coalesce((SELECT max(cursor) FROM events WHERE cursor < last AND time_ms <> ?3), 0)"
        " AND repository = ?1 AND digest = ?2 AND actor = ?4 AND type = 'manifest.restored'"
    )
    manifest = (repository.value, digest.packed)
    end = events.cursor_after_entry(txn, mod_index)
    if not txn.query(restore, *manifest, time_ms, actor, end):
        return Push(time_ms, actor)

    pushes = txn.query(PUSHES_FROM_EVENTS.format(condition="digest = ?2 AND repository = ?1"), *manifest)
    if not pushes:
        return None
    ((_, _, pushed_ms, pusher, _),) = pushes
    return Push(pushed_ms, pusher)


def last_changes(txn: ReadTxn, repository: RepositoryName) -> LastChanges:
    """Return the last changes, or zeros for an unknown repository. The caller must `observe` the index that it uses."""
    query = "SELECT changed_index, (SELECT mod_index FROM matching WHERE one = 1) FROM repositories WHERE name = ?"
    rows = txn.rows(query, repository.value)
    return LastChanges(*rows[0]) if rows else LastChanges()


def tagged_repositories(txn: ReadTxn, first: str, prefix: str) -> list[str]:
    """Return the sorted names of the repositories that have tags and start with a prefix, from the name `first` on."""
    query = "SELECT name FROM repositories WHERE name >= max(?1, ?2) AND name < ?2 || '~' AND tags > 0 ORDER BY name"
    rows = txn.query(query, first, prefix)
    return [name for (name,) in rows]


def tags_after(txn: ReadTxn, repository: str, after: str, limit: int) -> list[TagTarget]:
    """Return up to `limit` tags whose names follow `after`, sorted by name."""
    query = (
        "SELECT t.name, c.digest FROM repositories r CROSS JOIN tags t ON t.repository = r.id"
        " CROSS JOIN contents c ON c.id = t.content WHERE r.name = ? AND t.name > ? ORDER BY t.name LIMIT ?"
    )
    return [TagTarget(name, Digest.from_bytes(packed)) for name, packed in txn.query(query, repository, after, limit)]
