"""The queries of previews and of the cache of verdicts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn


class LastChanges(NamedTuple):
    """The log indexes of the last change to a repository, and of the last change to the matches of any package."""

    repository_index: int = 0
    matches_index: int = 0


class TagTarget(NamedTuple):
    """A tag and the manifest to which it points."""

    name: str
    digest: Digest


class ManifestHistory(NamedTuple):
    """The account that stored a manifest, the log index of that, and the Unix time of its last logged pull or 0."""

    actor: str
    mod_index: int
    pulled_ms: int


def manifest_history(txn: ReadTxn, repository: RepositoryName, content: int) -> ManifestHistory:
    """Return the history of a manifest that the repository has."""
    query = "SELECT actor, mod_index, pulled_ms FROM manifests WHERE content = ? AND repository = ?"
    (row,) = txn.unobserved_rows(query, content, txn.repository_id(repository))
    return ManifestHistory(*row)


def last_changes(txn: ReadTxn, repository: RepositoryName) -> LastChanges:
    """Return the last changes, or zeros for an unknown repository. The caller must `observe` the index that it uses."""
    query = "SELECT changed_index, (SELECT mod_index FROM matching WHERE one = 1) FROM repositories WHERE name = ?"
    rows = txn.unobserved_rows(query, repository.value)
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


def tags_with_detail(txn: ReadTxn, repository: str, detail: str, limit: int) -> list[str]:
    """Return up to `limit` tags of a repository that have an event with this detail, sorted by name."""
    query = "SELECT DISTINCT tag FROM events WHERE repository = ? AND tag <> '' AND detail = ? ORDER BY tag LIMIT ?"
    return [tag for (tag,) in txn.query(query, repository, detail, limit)]


def manifests_with_blob(txn: ReadTxn, repository: RepositoryName, blob: Digest, limit: int) -> list[Digest]:
    """Return up to `limit` manifests that have a blob, or if there is none, the deleted ones that had it."""
    for table in ("manifest_blobs", "deleted_manifest_blobs"):
        query = (
            f"SELECT c.digest FROM {table} n CROSS JOIN contents c ON c.id = n.content"  # noqa: S608
            " WHERE n.repository = (SELECT id FROM repositories WHERE name = ?)"
            " AND n.blob = (SELECT id FROM blobs WHERE digest = ?) LIMIT ?"
        )
        if rows := txn.unobserved_rows(query, repository.value, blob.packed, limit):
            return [Digest.from_bytes(packed) for (packed,) in rows]
    return []


def repositories_with_deleted(txn: ReadTxn, manifest: Digest) -> list[str]:
    """Return the repositories in which a deleted manifest can still be restored."""
    query = (
        "SELECT r.name FROM contents c CROSS JOIN deleted_manifests d ON d.content = c.id"
        " CROSS JOIN repositories r ON r.id = d.repository WHERE c.digest = ?"
    )
    return [name for (name,) in txn.query(query, manifest.packed)]


def has_deleted(txn: ReadTxn, repository: RepositoryName, manifests: Sequence[Digest]) -> bool:
    """Return whether a repository can restore any of the manifests."""
    query = (
        "SELECT r.name FROM contents c CROSS JOIN deleted_manifests d ON d.content = c.id"
        " CROSS JOIN repositories r ON r.id = d.repository WHERE c.digest IN"
    )
    return (repository.value,) in txn.unobserved_rows_in(query, [manifest.packed for manifest in manifests])
