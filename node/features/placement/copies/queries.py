"""Scans of the blobs by their locations. Each query is bounded, but too slow for an event loop."""

import json
from collections.abc import AsyncIterator, Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.metadata.background_reads import LocalReader, throttle
from replication.placement.planner import Blob

PAGE_SIZE = 2000  # Page n has the blobs whose row id, divided by this, is n.
MAX_REPOSITORIES = 64  # A blob that is in more repositories follows the rules of the oldest ones.

_STORES = (
    "(SELECT coalesce(group_concat(s.name), '') FROM blob_locations h CROSS JOIN stores s ON s.id = h.store"
    " WHERE h.blob = b.id)"
)
_GROUPS = (
    f"SELECT {_STORES} AS names, count(*), total(size_bytes), min(pushed_ms), group_concat(id) FROM blobs b"  # noqa: S608
    " WHERE id >= ? AND id < ? AND EXISTS (SELECT 1 FROM links WHERE blob = b.id) GROUP BY names"
)
_BLOBS = f"SELECT id, digest, size_bytes, {_STORES} FROM blobs b WHERE id IN"  # noqa: S608
# The blobs whose locations have changed, and those of new manifests, which may have been mounted.
_CHANGED = (
    "SELECT id AS blob, (SELECT repository FROM links WHERE blob = id) AS repository FROM blobs WHERE mod_index > ?1"
    " UNION ALL SELECT n.blob, n.repository FROM manifests m CROSS JOIN manifest_blobs n"
    " ON n.content = m.content AND n.repository = m.repository WHERE m.mod_index > ?1"
)
_PROJECT = "substr(r.name, 1, instr(r.name || '/', '/') - 1)"
_CHANGED_IN_TURNS = (
    f"SELECT blob, project FROM (SELECT c.blob, {_PROJECT} AS project"  # noqa: S608
    f" FROM ({_CHANGED}) c CROSS JOIN repositories r ON r.id = c.repository)"
    " ORDER BY row_number() OVER (PARTITION BY project) LIMIT ?2"
)
_IN_PROJECTS = (
    "SELECT DISTINCT l.blob FROM links l CROSS JOIN repositories r ON r.id = l.repository"  # noqa: S608
    f" WHERE l.blob IN (SELECT value FROM json_each(?2)) AND {_PROJECT} IN (SELECT value FROM json_each(?1))"
)
_IN_STORE = (
    "SELECT id FROM blobs b WHERE id > ? AND +mod_index > ? AND EXISTS (SELECT 1 FROM blob_locations h"
    " WHERE h.blob = b.id AND h.store = (SELECT id FROM stores WHERE name = ?)) ORDER BY id LIMIT ?"
)
_IS_DENIED = "(SELECT min(repository IN (SELECT value FROM json_each(?1))) FROM links WHERE blob = b.id)"
_DENIED_BLOBS = f"SELECT id FROM blobs b WHERE id IN (SELECT value FROM json_each(?2)) AND {_IS_DENIED}"  # noqa: S608
_DENIED_PAGES = (
    "SELECT DISTINCT id / ?3 FROM blobs b WHERE id IN (SELECT l.blob FROM links l CROSS JOIN blob_locations h"  # noqa: S608
    " ON h.blob = l.blob AND h.store = (SELECT id FROM stores WHERE name = ?2)"
    f" WHERE l.repository IN (SELECT value FROM json_each(?1))) AND {_IS_DENIED}"
)


class BlobGroup(NamedTuple):
    """Blobs that belong to a repository and have the same stores. `oldest_ms` is the time of the first push."""

    stores: frozenset[str]
    blobs: int
    size_bytes: int
    oldest_ms: int
    packed_ids: str

    @property
    def ids(self) -> list[int]:
        """The row ids of the blobs."""
        return [int(text) for text in self.packed_ids.split(",")]


async def scan(read_local: LocalReader) -> AsyncIterator[BlobGroup]:
    """Yield all blobs that belong to a repository. SQLite groups each page, so little work is left for Python."""
    for page in await read_local(all_pages):
        for group in await read_page(read_local, page):
            yield group


async def read_page(read_local: LocalReader, page: int) -> list[BlobGroup]:
    """Return the groups of one page, and pause in proportion to the time that this took."""
    started_at = clock.monotonic()
    groups = await read_local(partial(_groups, page))
    await throttle(started_at)
    return groups


def all_pages(txn: ReadTxn) -> list[int]:
    """Return the numbers of all pages."""
    ((last_id,),) = txn.query("SELECT coalesce(max(id), 0) FROM blobs")
    return list(range(last_id // PAGE_SIZE + 1))


def changed_pages(txn: ReadTxn, after: int) -> list[int]:
    """Return the numbers of the pages with a blob that has changed since the log index `after`."""
    return [page for (page,) in txn.query("SELECT DISTINCT id / ? FROM blobs WHERE mod_index > ?", PAGE_SIZE, after)]


def last_blob_change(txn: ReadTxn) -> tuple[int | None, int | None]:
    """Return the latest mod indexes of blobs and of manifests, as a topic that covers `changed_blobs`."""
    ((blobs, manifests),) = txn.query("SELECT (SELECT max(mod_index) FROM blobs), max(mod_index) FROM manifests")
    return blobs, manifests


def last_blob_id(txn: ReadTxn) -> int:
    """Return the id of the newest blob, or 0."""
    ((last_id,),) = txn.query("SELECT coalesce(max(id), 0) FROM blobs")
    return int(last_id)


def blob_ids(txn: ReadTxn, digests: Sequence[Digest]) -> list[int]:
    """Return the row ids of those of the blobs that the state knows."""
    rows = txn.unobserved_rows_in("SELECT id FROM blobs WHERE digest IN", [digest.packed for digest in digests])
    return [blob_id for (blob_id,) in rows]


def blobs_in_store(txn: ReadTxn, store: str, *, after_id: int, limit: int, changed_after: int = 0) -> list[int]:
    """Return the next row ids of the blobs that are recorded in a store, and have changed since a log index."""
    return [blob_id for (blob_id,) in txn.query(_IN_STORE, after_id, changed_after, store, limit)]


def repository_names(txn: ReadTxn) -> dict[int, str]:
    """Return the names of all repositories by their ids, including those without a manifest."""
    return dict(txn.query("SELECT id, name FROM repositories"))


def sizes_and_times(txn: ReadTxn, ids: Sequence[int]) -> dict[Digest, tuple[int, int]]:
    """Return the size in bytes and the time of the push of each blob with one of these row ids."""
    rows = txn.unobserved_rows_in("SELECT digest, size_bytes, pushed_ms FROM blobs WHERE id IN", ids)
    return {Digest.from_bytes(packed): (size_bytes, pushed_ms) for packed, size_bytes, pushed_ms in rows}


def denied_blob_ids(txn: ReadTxn, denied_repositories: list[int], ids: list[int]) -> set[int]:
    """Return those of the blobs `ids` that belong only to the denied repositories."""
    return {blob_id for (blob_id,) in txn.query(_DENIED_BLOBS, str(denied_repositories), str(ids))}


def blob_ids_in_projects(txn: ReadTxn, projects: list[str], ids: list[int]) -> list[int]:
    """Return those of the blobs `ids` that belong to a repository of one of the projects."""
    return [blob_id for (blob_id,) in txn.query(_IN_PROJECTS, json.dumps(projects), str(ids))]


def pages_with_denied_blobs(txn: ReadTxn, denied_repositories: list[int], store: str) -> set[int]:
    """Return the pages with a blob that is recorded in the store, and belongs only to the denied repositories."""
    return {page for (page,) in txn.query(_DENIED_PAGES, str(denied_repositories), store, PAGE_SIZE)}


def changed_blobs(txn: ReadTxn, after: int, limit: int) -> tuple[int, list[tuple[int, str]]]:
    """Return the applied index, and the ids and projects of blobs that have changed since the log index `after`.

    Beyond `limit`, blobs of the projects that have the most are left out.
    """
    return txn.applied, txn.query(_CHANGED_IN_TURNS, after, limit)


def load_blobs(
    txn: ReadTxn, ids: Sequence[int], is_wanted: Callable[[frozenset[str]], bool] = lambda _: True
) -> list[Blob]:
    """Return the blobs with these row ids that belong to a repository and whose stores satisfy `is_wanted`."""
    blobs = []
    is_wanted = cache(is_wanted)
    for blob_id, packed, size_bytes, names in txn.unobserved_rows_in(_BLOBS, ids):
        digest = Digest.from_bytes(packed)
        stores = _split(names)
        if is_wanted(stores) and (repositories := txn.repositories_with(digest, MAX_REPOSITORIES)):
            blobs.append(Blob(blob_id, digest, size_bytes, stores, tuple(repositories)))
    return blobs


def _groups(page: int, txn: ReadTxn) -> list[BlobGroup]:
    rows = txn.query(_GROUPS, page * PAGE_SIZE, (page + 1) * PAGE_SIZE)
    return [BlobGroup(_split(names), count, int(size), oldest, ids) for names, count, size, oldest, ids in rows]


def _split(names: str) -> frozenset[str]:
    return frozenset(filter(None, names.split(",")))
