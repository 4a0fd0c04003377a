"""The queries of retention and purges, on the replicated state and on a member's file of pulls.

An integer `repository` is a repository's id, and a `content` is a manifest's id. Digests of type bytes are packed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import msgpack
import msgspec

from consensus.model.names import Digest
from consensus.model.projects import project_of
from consensus.model.resource_index import StoredResource
from consensus.model.rules import PIN_KIND, Pin
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.read.catalog import TAG_SET_INDEX
from consensus.state.read.repository_names import current_name, name_periods
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite

_BLOB_REFERENCES = (
    "(SELECT repository, blob, content FROM manifest_blobs"
    " UNION ALL SELECT repository, blob, content FROM deleted_manifest_blobs)"
)


class StoredTag(NamedTuple):
    """A tag, with the log index of its last change. `TagAge` describes the other fields."""

    name: str
    digest: bytes
    time_ms: int
    changed_index: int
    set_index: int
    source_ms: int | None


class StoredManifest(NamedTuple):
    """A manifest. The following fields are 0 for a deleted one.

    Attributes:
        changed_index: The log index of its last change or use.
        pulled_ms, pulled_index: The time of the last pull in the log, and the entry that recorded it.
        untagged_ms: The time at which a client last took a tag from it.
        repushed_ms: The time at which it was last pushed again by digest.
    """

    digest: bytes
    content: int
    subject: bytes | None
    artifact_type: str | None
    time_ms: int
    changed_index: int = 0
    pulled_ms: int = 0
    untagged_ms: int = 0
    repushed_ms: int = 0
    pulled_index: int = 0


class RestorableManifest(NamedTuple):
    """A deleted manifest that has not expired, and its children."""

    manifest: StoredManifest
    children: list[bytes]


class FormerAttachment(NamedTuple):
    """A deleted manifest, and a manifest that was attached to it by a tag."""

    subject: bytes
    attachment: bytes


class FormerTagTarget(NamedTuple):
    """A tag, and a manifest to which it pointed before it was moved."""

    tag: str
    digest: bytes


class StoredPin(NamedTuple):
    """The resource of a pin, and its decoded spec."""

    resource: StoredResource
    pin: Pin


class PinHolder(NamedTuple):
    """The principal that last changed a pin, and the project of its image."""

    actor: str
    project: str


class RemovalEvent(NamedTuple):
    """The removal of a tag or, if `tag` is empty, of a manifest."""

    cursor: int
    repository: str
    tag: str
    digest: bytes


class EventMinute(NamedTuple):
    """The lowest and highest log index and time among the events that are dated within one minute."""

    first_entry: int
    first_ms: int
    last_entry: int
    last_ms: int


class PendingPull(NamedTuple):
    """The last pull of a manifest from one member, which is not in the log yet."""

    repository: str
    digest: str
    time_ms: int

    @property
    def key(self) -> tuple[str, str]:
        """The repository and the digest, by which pulls are sorted."""
        return self.repository, self.digest


# The content of repositories


def repository_sizes(txn: ReadTxn, prefix: str, *, excluded: str) -> dict[str, int]:
    """Return the number of tags and manifests of each repository that has manifests and a prefix, sorted by name."""
    query = (
        "SELECT name, tags + manifests FROM repositories"
        " WHERE name >= ?1 AND name < ?1 || '~' AND manifests > 0 AND name <> ?2 ORDER BY name"
    )
    return dict(txn.query(query, prefix, excluded))


def tags(txn: ReadTxn, repository: int) -> list[StoredTag]:
    """Return all tags of a repository, sorted by name."""
    query = (
        f"SELECT t.name, c.digest, t.time_ms, t.mod_index, {TAG_SET_INDEX}, t.source_ms FROM tags t"  # noqa: S608
        " CROSS JOIN contents c ON c.id = t.content WHERE t.repository = ? ORDER BY t.name"
    )
    return [StoredTag(*row) for row in txn.query(query, repository)]


def manifests(txn: ReadTxn, repository: int) -> list[StoredManifest]:
    """Return all manifests of a repository, sorted by id."""
    query = (
        "SELECT c.digest, c.id, m.subject, m.artifact_type, m.time_ms, max(m.mod_index, m.used_index), m.pulled_ms,"
        " m.untagged_ms, m.repushed_ms, m.pulled_index FROM manifests m CROSS JOIN contents c ON c.id = m.content"
        " WHERE m.repository = ? ORDER BY m.content"
    )
    return [StoredManifest(*row) for row in txn.query(query, repository)]


def restorable_manifests(txn: ReadTxn, repository: int) -> list[RestorableManifest]:
    """Return the deleted manifests of a repository, sorted by id. Their `time_ms` is that of the deletion."""
    query = (
        "SELECT c.digest, c.id, d.subject, d.artifact_type, d.time_ms, d.children FROM deleted_manifests d"
        " CROSS JOIN contents c ON c.id = d.content WHERE d.repository = ? ORDER BY d.content"
    )
    return [
        RestorableManifest(StoredManifest(*columns), msgpack.unpackb(children))
        for *columns, children in txn.query(query, repository)
    ]


def former_attachments(txn: ReadTxn, repository: int) -> list[FormerAttachment]:
    """Return the attachments that the deleted manifests of a repository had through tags."""
    query = (
        "SELECT c.digest, a.digest FROM deleted_attachments a CROSS JOIN contents c ON c.id = a.content"
        " WHERE a.repository = ? AND a.tag <> ''"
    )
    return [FormerAttachment(*row) for row in txn.query(query, repository)]


def replaced_attachments(txn: ReadTxn, repository: int) -> list[FormerTagTarget]:
    """Return the former targets of the tags that start with `sha256-`, as far back as the events reach."""
    query = (
        "SELECT DISTINCT tag, previous FROM events WHERE repository = ? AND +cursor > ? AND +cursor < ?"
        " AND tag <> '' AND tag > 'sha256-' AND tag < 'sha256.' AND type = 'tag.set' AND previous <> x''"
    )
    ((name,),) = txn.query("SELECT name FROM repositories WHERE id = ?", repository)
    return [FormerTagTarget(*row) for period in name_periods(txn, name) for row in txn.query(query, *period)]


def deleted_ms(txn: ReadTxn, repository: int, digest: bytes) -> int | None:
    """Return the time at which a manifest was deleted from a repository, or None if it is not restorable."""
    query = (
        "SELECT d.time_ms FROM contents c CROSS JOIN deleted_manifests d ON d.content = c.id AND d.repository = ?"
        " WHERE c.digest = ?"
    )
    rows = txn.unobserved_rows(query, repository, digest)
    return rows[0][0] if rows else None


def is_in_any_repository(txn: ReadTxn, digest: bytes) -> bool:
    """Return whether any repository has a manifest."""
    query = "SELECT 1 FROM contents c CROSS JOIN manifests m ON m.content = c.id WHERE c.digest = ? LIMIT 1"
    return bool(txn.unobserved_rows(query, digest))


def released_bytes(txn: ReadTxn, repository: int, contents: list[int]) -> int:
    """Return the total size of the blobs that a repository needs only for the given manifests."""
    query = (
        "SELECT total(size_bytes) FROM blobs WHERE id IN (SELECT blob FROM manifest_blobs WHERE repository = ?"
        " GROUP BY blob HAVING min(content IN (SELECT value FROM json_each(?))))"
    )
    ((size_bytes,),) = txn.unobserved_rows(query, repository, msgspec.json.encode(contents).decode())
    return int(size_bytes)


# Purges, for which restorable manifests count too


def repositories_containing(txn: ReadTxn, digest: Digest) -> dict[int, str]:
    """Map the id of each repository that has a digest as a manifest or a blob to its name, sorted by name."""
    query = (
        "WITH c AS (SELECT id FROM contents WHERE digest = ?1) SELECT id, name FROM repositories WHERE id IN ("
        "SELECT repository FROM manifests WHERE content IN c UNION SELECT repository FROM deleted_manifests"
        " WHERE content IN c UNION SELECT repository FROM links WHERE blob = (SELECT id FROM blobs WHERE digest = ?1))"
        " ORDER BY name"
    )
    return dict(txn.query(query, digest.packed))


def contents_using_blob(txn: ReadTxn, repository: int, blob: Digest) -> set[int]:
    """Return the ids of the manifests of a repository that reference a blob."""
    query = (
        f"SELECT content FROM {_BLOB_REFERENCES}"  # noqa: S608
        " WHERE repository = ? AND blob = (SELECT id FROM blobs WHERE digest = ?)"
    )
    return {content for (content,) in txn.query(query, repository, blob.packed)}


def blob_exclusivity(txn: ReadTxn, repository: int, contents: list[int]) -> dict[Digest, bool]:
    """Map each blob of some manifests to whether they are the only ones in the repository that reference it."""
    query = (
        "SELECT b.digest, min(n.content IN (SELECT value FROM json_each(?2)))"  # noqa: S608
        f" FROM {_BLOB_REFERENCES} n CROSS JOIN blobs b ON b.id = n.blob WHERE n.repository = ?1 GROUP BY n.blob"
        " HAVING max(n.content IN (SELECT value FROM json_each(?2)))"
    )
    rows = txn.query(query, repository, msgspec.json.encode(contents).decode())
    return {Digest.from_bytes(packed): bool(is_exclusive) for packed, is_exclusive in rows}


# Pins


def pin_holders(txn: ReadTxn) -> dict[str, PinHolder]:
    """Map the name of each pin to its holder."""
    query = "SELECT name, actor, json_extract(CAST(spec AS TEXT), '$.repository') FROM resources WHERE kind = ?"
    return {name: PinHolder(actor, project_of(repository)) for name, actor, repository in txn.query(query, PIN_KIND)}


def pins(txn: ReadTxn, prefix: str = "") -> list[StoredPin]:
    """Return the pins in whose spec any string, such as the repository, starts with a prefix."""
    query = "SELECT kind, name, spec, version, owner, time_ms, actor FROM resources WHERE kind = ? AND instr(spec, ?)"
    resources = [StoredResource(*row) for row in txn.query(query, PIN_KIND, b'"' + prefix.encode())]
    return [StoredPin(resource, msgspec.json.decode(resource.spec, type=Pin)) for resource in resources]


# The records of runs


def owned_specs(txn: ReadTxn, kind: str, owner: str) -> dict[str, bytes]:
    """Map the name of each resource that has a kind and an owner to its spec, sorted by name."""
    return dict(txn.query("SELECT name, spec FROM resources WHERE kind = ? AND owner = ? ORDER BY name", kind, owner))


# Events and their times


def removal_events(txn: ReadTxn, detail: str, after: int) -> list[RemovalEvent]:
    """Return up to 2,000 events that follow a cursor and have the detail of a run, oldest first, with current names."""
    query = (
        "SELECT cursor, entry, repository, tag, digest FROM events WHERE cursor > ? AND detail = ?"
        " ORDER BY cursor LIMIT 2000"
    )
    names: dict[int, str] = {}  # By log entry, each of which changes one repository.
    removals = []
    for cursor, entry, name, tag, digest in txn.query(query, after, detail):
        if entry not in names:
            names[entry] = current_name(txn, name, cursor)
        removals.append(RemovalEvent(cursor, names[entry], tag, digest))
    return removals


def count_events(txn: ReadTxn, detail: str, first_cursor: int) -> defaultdict[str, Counter[str]]:
    """Count the events with a detail by their type and then by their project, starting at a cursor."""
    query = "SELECT repository, type, count(*) FROM events WHERE cursor >= ? AND detail = ? GROUP BY repository, type"
    counts = defaultdict[str, Counter[str]](Counter)
    for repository, event_type, count in txn.query(query, first_cursor, detail):
        counts[event_type][project_of(repository)] += count
    return counts


def event_minutes(txn: ReadTxn, until_ms: int) -> list[EventMinute]:
    """Summarize the events up to a time by minute. This scans all events."""
    query = (
        "SELECT min(entry), min(time_ms), max(entry), max(time_ms) FROM events WHERE time_ms <= ?"
        " GROUP BY time_ms / 60000"
    )
    return [EventMinute(*row) for row in txn.query(query, until_ms)]


def last_entry_since(txn: ReadTxn, time_ms: int) -> int:
    """Return the highest log index among the events that are dated `time_ms` or later, or 0 if there are none."""
    ((entry,),) = txn.query("SELECT max(entry) FROM events WHERE time_ms >= ?", time_ms)
    return entry or 0


def tracked_since_ms(txn: ReadTxn) -> int:
    """Return the stored time since which pulls and untagging are recorded."""
    ((time_ms,),) = txn.unobserved_rows("SELECT tracked_since_ms FROM meta")
    return int(time_ms)


# A member's file of pulls, in which `first_ms` is the time since which a row has waited to be moved to the log


def write_pulls(connection: sqlite.Connection, pulls: Sequence[PendingPull]) -> None:
    """Advance the last-pull times of manifests."""
    connection.executemany(
        "INSERT INTO pulls VALUES (?1, ?2, ?3, ?3) ON CONFLICT DO UPDATE SET time_ms = max(time_ms, excluded.time_ms)",
        pulls,
    )


def read_pulls(
    connection: sqlite.Connection,
    after: tuple[str, str],
    limit: int,
    *,
    cutoff_ms: int = MAX_TIME_MS,
    future_ms: int = MAX_TIME_MS,
) -> list[PendingPull]:
    """Return up to `limit` pulls after a key that have waited since `cutoff_ms`, or are dated after `future_ms`."""
    query = (
        "SELECT repository, digest, time_ms FROM pulls WHERE (repository, digest) > (?, ?)"
        " AND (first_ms <= ? OR time_ms > ?) ORDER BY repository, digest LIMIT ?"
    )
    return [PendingPull(*row) for row in connection.execute(query, (*after, cutoff_ms, future_ms, limit))]


def first_pull_times(connection: sqlite.Connection, pulls: Sequence[PendingPull]) -> dict[PendingPull, int]:
    """Return for each pull the Unix time in milliseconds of the earliest one that it has replaced, or else its own."""
    query = "SELECT min(first_ms) FROM pulls WHERE repository = ? AND digest = ?"
    return {pull: connection.execute(query, pull.key).fetchone()[0] or pull.time_ms for pull in pulls}


def forget_pulls(connection: sqlite.Connection, pulls: Sequence[PendingPull]) -> None:
    """Delete the pulls that are now in the log. A manifest that was pulled again meanwhile starts a new wait."""
    with sqlite.transaction(connection):
        connection.executemany("DELETE FROM pulls WHERE repository = ? AND digest = ? AND time_ms = ?", pulls)
        connection.executemany(
            "UPDATE pulls SET first_ms = time_ms WHERE repository = ? AND digest = ? AND time_ms > ?", pulls
        )
