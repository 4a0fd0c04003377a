"""Read transactions on the state. They use one read-only connection and are fast enough for the event loop.

All reads in one `ReadTxn` see the complete state at a single log index, and a later transaction never sees an earlier
index. `ReadTxn.mod_index` is the mod index of everything read so far, similar to etcd's mod revision: the same reads
would have returned the same results at every index from that one on. So if a result differs between indexes a < b,
reading it at b gives a mod index greater than a.

The mod index of each kind of read is:

- A tag, manifest or linked blob that exists: the last change to its rows.
- A tag, manifest, linked blob, subject or row of `blobs` that does not exist: the index in its tombstone. Without a
  tombstone, it is the highest index that this node has compacted, or 0.
- Anything in a repository: at least the index of the last rename from or to its name.
- A repository or store that does not exist: 0, because these are never deleted.
- `tags`, `repositories`, `referrers` and `lease_holders`: the mod index of the list, which also covers the item fields
  that the list returns.
- `kind_mod_index`, `compiled`, `indexed`, `policy` and `rules`: the last change to any resource of the kinds read.
- `blob_locations` and `blob_metadata`: the mod index of the blob, which covers both.
- `missing` and `check_references`: the highest mod index of all requested items, whether present or missing.
- `query`, `repositories_with`, `manifests_referencing`, `image_blobs`, `related_manifests`, `manifest_tags`,
  `pushed_manifests`, `recorded_blobs` and `sibling_layers`: the transaction's applied index, because these results
  have no mod index.

`applied`, `generation`, `cluster_version` and `hash` describe the node rather than data served to clients, and have no
mod index.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from consensus.db import files
from consensus.db.compiled_resources import CompiledCache
from consensus.db.damage import verified_manifest
from consensus.db.hash import state_hash
from consensus.db.reader import DatabaseReader, open_reader
from consensus.model.members import MEMBERSHIP_KIND, Membership
from consensus.model.names import Digest, Reference, RepositoryName, StoreId, Tag
from consensus.model.policy import (
    NO_POLICY,
    POLICY_KINDS,
    CurrentPolicy,
    ManifestSelectors,
    ReplicationPolicy,
    build_policy,
)
from consensus.model.project_limits import ProjectLimits, project_settings
from consensus.model.resource_index import ResourceIndex
from consensus.model.rules import QUOTAS, SETTINGS_KIND, TAG_RULES, TagChange, TagRules, Violation, attachment_subject
from consensus.state.read import queries, tombstones
from consensus.state.read.rows import ResourceRows, select_in
from consensus.state.read.rules.tag_rules import ChangedTag, check_digest_tag
from consensus.system import sqlite

MAX_REFERENCING_MANIFESTS = 4
MAX_REFERRERS_BYTES = 1024 * 1024


_POLICY_KINDS = tuple(POLICY_KINDS)


def _build_policy_for_members(rows: ResourceRows) -> ReplicationPolicy:
    policy = build_policy(row for row in rows if row[0] != MEMBERSHIP_KIND)
    memberships = [Membership.decode(spec) for kind, _, spec in rows if kind == MEMBERSHIP_KIND]
    return policy.with_regions(memberships[0].full_regions if memberships else ())


@dataclass(frozen=True, slots=True)
class ManifestView:
    """The manifest that a tag or digest resolves to in a repository."""

    digest: Digest
    media_type: str
    size_bytes: int
    mod_index: int


@dataclass(frozen=True, slots=True)
class BlobView:
    """A blob that is linked to a repository. Its content may be stored on another node."""

    size_bytes: int
    mod_index: int


class BlobMetadata(NamedTuple):
    """The replicated metadata of a blob.

    `pushed_ms` is the time at which the blob was first recorded, which is roughly when its first push was acknowledged.
    `parts` holds the part digests, and is empty if they are unknown.
    """

    size_bytes: int
    pushed_ms: int
    parts: bytes


@dataclass(frozen=True, slots=True)
class Referrer:
    """A manifest that refers to a subject, with the fields that the referrers API lists."""

    digest: Digest
    media_type: str
    size_bytes: int
    artifact_type: str | None
    packed_annotations: bytes

    @property
    def annotations(self) -> dict[str, str]:
        """The manifest's annotations. They are decoded on each access, because there may be megabytes of them."""
        return dict(msgpack.unpackb(self.packed_annotations, use_list=False))


class PushedManifest(NamedTuple):
    """A manifest that was pushed or tagged by the log entry at index `entry`."""

    entry: int
    repository: RepositoryName
    digest: Digest


class ReferenceCheck(NamedTuple):
    """The requested blobs and manifests that a repository lacks, and the sizes in bytes of the others."""

    missing: list[Digest]
    sizes: dict[Digest, int]


class StatePosition(NamedTuple):
    """The indexes of a read transaction. `resources_version` stays equal only as long as no resource changes."""

    applied: int
    generation: int
    resources_version: object


class _Meta(NamedTuple):
    applied: int
    catalog_mod_index: int
    lease_holders_mod_index: int
    compacted_index: int
    cluster_version: int
    resources_mod_index: int


class ReadTxn:
    """A read transaction, created by `StateReader`.

    Use it in a `with` block that contains no `await`. Any method may raise `sqlite.Error` if the disk fails.
    `on_error` is called with any exception that ends the block.
    """

    __slots__ = ("_applied", "_compiled", "_connection", "_kinds", "_meta", "_on_error", "generation", "mod_index")

    def __init__(
        self,
        connection: sqlite.Connection,
        generation: int,
        compiled: CompiledCache,
        on_error: Callable[[BaseException], None] = lambda _: None,
    ) -> None:
        self._on_error = on_error
        self._connection = connection
        self._compiled = compiled
        self._meta: _Meta | None = None
        self._applied: int | None = None
        self._kinds: dict[str, tuple[int, int]] | None = None  # The index and time of each kind's last change.
        self.generation = generation
        self.mod_index = 0

    def __enter__(self) -> ReadTxn:
        self._connection.execute("BEGIN")
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if error is not None:
                self._on_error(error)
            if self._applied is None:
                self._applied = self._read_meta().applied
        except sqlite.Error as meta_error:
            self._on_error(meta_error)
            raise
        finally:
            if self._connection.in_transaction:
                self._connection.execute("COMMIT")

    @property
    def applied(self) -> int:
        """The index of the last entry that this transaction sees."""
        return self._read_meta().applied if self._applied is None else self._applied

    @property
    def log_time_ms(self) -> int:
        """The log time, which is the latest Unix time at which an applied entry was proposed."""
        return int(self.unobserved_rows(queries.LOG_TIME)[0][0])

    @property
    def cluster_version(self) -> int:
        """The cluster version, which determines the tables that exist."""
        return self._read_meta().cluster_version

    @property
    def resources_mod_index(self) -> int:
        """The index of the last change to any resource. Reading it does not observe it."""
        return self._read_meta().resources_mod_index

    def resolve(self, repository: RepositoryName, reference: Reference) -> ManifestView | None:
        """Resolve a tag or digest to a manifest in the repository, or return None."""
        key: str | bytes
        if isinstance(reference, Tag):
            query = queries.BY_TAG
            kind = tombstones.TAG
            key = reference.value
        else:
            query = queries.BY_DIGEST
            kind = tombstones.MANIFEST
            key = reference.packed

        row = self._row(query, repository.value, key)
        if row is None:
            self._observe_missing(repository, kind, key)
            return None

        digest, media_type, size_bytes, mod_index, self._applied = row
        self.observe(mod_index)
        return ManifestView(Digest.from_bytes(digest), media_type, size_bytes, mod_index)

    def manifest(self, repository: RepositoryName, digest: Digest) -> tuple[ManifestView, bytes] | None:
        """Return a manifest in the repository together with its content, or None. Raises ManifestDamaged."""
        row = self._row(queries.WITH_BYTES, repository.value, digest.packed)
        if row is None:
            self._observe_missing(repository, tombstones.MANIFEST, digest.packed)
            return None
        _, media_type, size_bytes, mod_index, _, content = row
        self.observe(mod_index)
        return ManifestView(digest, media_type, size_bytes, mod_index), verified_manifest(digest, content)

    def has_repository(self, repository: RepositoryName) -> bool:
        """Return whether the repository exists. Its first blob, mount or manifest creates it, permanently."""
        return self.repository_id(repository) is not None

    def repository_id(self, repository: RepositoryName) -> int | None:
        """Return the id by which other tables refer to the repository, or None if it does not exist."""
        row = self._row(queries.REPOSITORY, repository.value)
        if row is None:
            return None
        repository_id, mod_index, _ = row
        self.observe(mod_index)
        return int(repository_id)

    def blob(self, repository: RepositoryName, digest: Digest) -> BlobView | None:
        """Return the blob if it is linked to the repository, otherwise None."""
        row = self._row(queries.BLOB, repository.value, digest.packed)
        if row is None:
            self._observe_missing(repository, tombstones.LINK, digest.packed)
            return None
        size_bytes, mod_index, self._applied = row
        self.observe(mod_index)
        return BlobView(size_bytes, mod_index)

    def blob_locations(self, digest: Digest) -> list[StoreId]:
        """Return the stores that have a blob, regardless of repository.

        Use this only on behalf of a client that may read a repository to which the blob is linked.
        """
        rows = self.unobserved_rows(queries.BLOB_LOCATIONS, digest.packed)
        self.observe(*(mod_index for _, mod_index in rows[:1]))
        return [StoreId(name) for name, _ in rows]

    def blobs_in_store(self, store: StoreId, digests: Sequence[Digest]) -> set[Digest]:
        """Return the subset of the blobs that the store is recorded as having."""
        packed = [digest.packed for digest in digests]
        mod_index_by_digest = dict(select_in(self._connection, queries.BLOBS_IN_STORE, (store,), packed))
        self.observe(*mod_index_by_digest.values())
        return set(map(Digest.from_bytes, mod_index_by_digest))

    def query(self, query: str, *values: Any) -> list[Any]:
        """Run a query supplied by the caller and return its rows."""
        self.observe(self.applied)
        return self.unobserved_rows(query, *values)

    def inspect[T](self, function: Callable[[sqlite.Connection], T]) -> T:
        """Call a function that only reads from the connection, such as the check that a command handler makes."""
        self.observe(self.applied)
        return function(self._connection)

    def blob_metadata(self, digest: Digest) -> BlobMetadata | None:
        """Return a blob's metadata, regardless of repository, or None if the blob is unknown."""
        row = self._row(queries.BLOB_METADATA, digest.packed)
        if row is None:
            self._observe_missing(None, tombstones.BLOB, digest.packed)
            return None
        size_bytes, pushed_ms, parts, mod_index = row
        self.observe(mod_index)
        return BlobMetadata(size_bytes, pushed_ms, parts)

    def recorded_blobs(self, digests: Sequence[Digest]) -> list[tuple[Digest, BlobMetadata, tuple[StoreId, ...]]]:
        """Return the `blob_metadata` and the `blob_locations` of those blobs that are known, in their order."""
        self.observe(self.applied)
        by_packed = {digest.packed: digest for digest in digests}
        rows = {row[0]: row[1:] for row in self.unobserved_rows_in(queries.RECORDED_BLOBS, list(by_packed))}

        stores_of = cache(lambda names: tuple(map(StoreId, json.loads(names))))
        found = []
        for packed, digest in by_packed.items():
            if packed in rows:
                size_bytes, pushed_ms, parts, store_names = rows[packed]
                found.append((digest, BlobMetadata(size_bytes, pushed_ms, parts), stores_of(store_names)))
        return found

    def repositories_with(self, digest: Digest, limit: int) -> list[str]:
        """Return up to `limit` repositories to which a blob is linked."""
        self.observe(self.applied)
        return self._names(queries.LINKS, digest.packed, limit)

    def manifests_referencing(self, digest: Digest, limit: int) -> list[tuple[str, Digest]]:
        """Return up to `limit` manifests that reference a blob, each with its repository."""
        self.observe(self.applied)
        return [
            (name, Digest.from_bytes(packed))
            for name, packed in self.unobserved_rows(queries.REFERENCING_MANIFESTS, digest.packed, limit)
        ]

    def image_blobs(self, repository: RepositoryName, digest: Digest, limit: int) -> queries.ImageBlobs:
        """Return up to `limit` distinct blobs of an image, with their sizes.

        The search covers the manifest, its descendants and their referrers. The result is truncated if there are
        more than `limit` of those manifests, or more than `limit` blobs.
        """
        self.observe(self.applied)
        (_, manifests), *rows = self.unobserved_rows(
            queries.IMAGE_BLOBS, self.repository_id(repository), digest.packed, limit + 1
        )
        blobs = [(Digest.from_bytes(packed), size) for packed, size in rows[:limit]]
        return queries.ImageBlobs(blobs, is_truncated=max(manifests, len(rows)) > limit)

    def related_manifests(self, repository: RepositoryName, digest: Digest, limit: int) -> list[ManifestSelectors]:
        """Return the types and tags by which placement rules can match a manifest.

        The result covers up to `limit` manifests: the manifest itself, the indexes that contain it, and the subjects of
        any of them.
        """
        self.observe(self.applied)
        repository_id = self.repository_id(repository)
        selectors = []
        for content_id, *types in self.unobserved_rows(queries.RELATED_MANIFESTS, repository_id, digest.packed, limit):
            tags = self._names(queries.MANIFEST_TAGS, repository_id, content_id, limit)
            selectors.append(ManifestSelectors(tuple(filter(None, types)), tuple(tags)))
        return selectors

    def manifest_tags(self, repository: RepositoryName, digest: Digest, limit: int) -> list[str]:
        """Return up to `limit` of the tags that point at a manifest."""
        self.observe(self.applied)
        return self._names(queries.TAGS_OF_DIGEST, self.repository_id(repository), digest.packed, limit)

    def pushed_manifests(self, after: int, upto: int, limit: int, *, last: bool = False) -> list[PushedManifest]:
        """Return the manifests that were pushed or tagged at an index in the range (`after`, `upto`].

        Only the latest change to each manifest or tag is listed. The result holds the oldest matches or, if `last` is
        true, the newest matches in descending order. It has up to twice `limit` items, and more if that is needed to
        include all matches of its last index. A promotion or a rollback can have thousands.
        """
        self.observe(self.applied)
        matches: set[tuple[int, str, bytes]] = set()
        ascending = (queries.PUSHED_MANIFESTS, queries.PUSHED_TAGS)
        descending = (queries.LAST_MANIFESTS, queries.LAST_TAGS)
        for query in descending if last else ascending:
            rows = self.unobserved_rows(query, after, upto, limit)
            # Narrow the range, because results beyond this query's last row would be incomplete.
            if len(rows) == limit:
                boundary, _, _ = rows[-1]
                if last:
                    after = boundary - 1
                else:
                    upto = boundary
                rows += self.unobserved_rows(query, boundary - 1, boundary, -1)
            matches.update(rows)

        return [
            PushedManifest(entry, RepositoryName(name), Digest.from_bytes(packed))
            for entry, name, packed in sorted(matches, reverse=last)
            if after < entry <= upto
        ]

    def sibling_layers(self, repository: RepositoryName, digest: Digest, limit: int) -> list[tuple[Digest, int]]:
        """Return up to `limit` other blobs, with their sizes, of the newest manifest that references this blob.

        The result is empty if more than `MAX_REFERENCING_MANIFESTS` manifests in the repository reference the blob,
        because the blob is then a poor hint of which image a client is pulling.
        """
        self.observe(self.applied)
        referencing = self.unobserved_rows(
            queries.NEWEST_REFERENCING, repository.value, digest.packed, MAX_REFERENCING_MANIFESTS + 1
        )
        if not 0 < len(referencing) <= MAX_REFERENCING_MANIFESTS:
            return []
        rows = self.unobserved_rows(queries.MANIFEST_BLOBS, *referencing[0], limit + 1)
        siblings = [(Digest.from_bytes(packed), size_bytes) for packed, size_bytes in rows if packed != digest.packed]
        return siblings[:limit]

    def tags(self, repository: RepositoryName, after: str | None, limit: int) -> list[str] | None:
        """Return up to `limit` tags that follow `after` in ASCII order, or None if the repository is unknown."""
        row = self._row(queries.REPOSITORY, repository.value)
        if row is None:
            return None
        repository_id, _, tags_mod_index = row
        self.observe(tags_mod_index)
        names = self._names(queries.TAGS, repository_id, _text(after), limit)
        return None if not names and self._row(queries.IS_REMOVED, repository_id) else names

    def repositories(self, after: str | None, limit: int) -> list[str]:
        """Return up to `limit` repositories that follow `after` in ASCII order. Only those with manifests count."""
        self.observe(self._read_meta().catalog_mod_index)
        return self._names(queries.REPOSITORIES, _text(after), limit)

    def referrers(
        self, repository: RepositoryName, subject: Digest, artifact_type: str | None, after: Digest | None, limit: int
    ) -> list[Referrer]:
        """Return up to `limit` manifests in the repository that refer to `subject`, ordered by packed digest.

        The result is filtered by `artifact_type` unless that is None. The subject need not exist. The result ends
        early once its annotations exceed MAX_REFERRERS_BYTES, so only an empty result marks the end of the list.

        The list is empty while the subject is deleted. Its referrers expire with it.
        """
        values: list[Any] = [repository.value, subject.packed, after.packed if after else b"", limit]
        query = queries.ALL_REFERRERS
        if artifact_type is not None:
            query = queries.REFERRERS_OF_TYPE
            values.append(_text(artifact_type))

        subject_row = self._row(queries.SUBJECT, repository.value, subject.packed)
        if subject_row is None:
            self._observe_missing(repository, tombstones.SUBJECT, subject.packed)
            return []
        self.observe(*subject_row)
        if self._row(queries.IS_DELETED, repository.value, subject.packed):
            return []

        referrers = list[Referrer]()
        size_bytes = 0
        with closing(self._connection.execute(query, values)) as rows:
            for digest, *fields in rows:
                referrers.append(Referrer(Digest.from_bytes(digest), *fields))
                size_bytes += len(referrers[-1].packed_annotations)
                if size_bytes > MAX_REFERRERS_BYTES:
                    break
        return referrers

    def has_store(self, store: StoreId) -> bool:
        """Return whether the store has ever been recorded as the location of a blob."""
        row = self._row(queries.STORE, store)
        self.observe(*(row or ()))
        return row is not None

    def missing(self, repository: RepositoryName, blobs: Sequence[Digest], manifests: Sequence[Digest]) -> list[Digest]:
        """Return the blobs that are not linked to the repository, followed by the manifests that it lacks."""
        return self.check_references(repository, blobs, manifests).missing

    def check_references(
        self, repository: RepositoryName, blobs: Sequence[Digest], manifests: Sequence[Digest]
    ) -> ReferenceCheck:
        """Return which of the blobs and manifests the repository lacks, and the sizes of the others."""
        repository_id = self.repository_id(repository)
        if repository_id is None:
            return ReferenceCheck([*blobs, *manifests], {})
        linked = self._sizes(repository_id, queries.LINKED, tombstones.LINK, blobs)
        present = self._sizes(repository_id, queries.PRESENT, tombstones.MANIFEST, manifests)
        absent = [digest for digest in blobs if digest not in linked]
        absent += [digest for digest in manifests if digest not in present]
        return ReferenceCheck(absent, linked | present)

    def lease_holders(self) -> tuple[str, ...]:
        """Return the lease roster: the members that may be granted a read lease, sorted by name."""
        self.observe(self._read_meta().lease_holders_mod_index)
        return tuple(self._names(queries.LEASE_HOLDERS))

    def policy(self) -> CurrentPolicy:
        """Return the current replication policy."""
        changes = self._read_kinds()
        if not changes:
            return NO_POLICY
        kinds = _POLICY_KINDS
        policy = self.compiled(kinds, build_policy)
        if policy.selects_all_regions:
            kinds = (*_POLICY_KINDS, MEMBERSHIP_KIND)
            policy = self.compiled(kinds, _build_policy_for_members)
        version, set_ms = max(changes.get(kind, (0, 0)) for kind in kinds)
        return CurrentPolicy(version, set_ms, policy)

    def rules(self) -> TagRules:
        """Return the tag rules."""
        return self.indexed(TAG_RULES)

    def project_limits(self) -> ProjectLimits:
        """Return the quotas and the other limits of all projects."""
        settings = self.compiled((SETTINGS_KIND,), project_settings)
        return ProjectLimits(settings, self.indexed(QUOTAS).all)

    def check_tag(
        self, repository: str, tag: str, change: TagChange, target: Digest | None = None, source: str = ""
    ) -> Violation | None:
        """Return the rule with which the state machine would refuse a change to a tag, or None."""
        rules = self.rules()
        if attachment_subject(tag) is None:
            return rules.check_tag(repository, tag, change)
        changed = ChangedTag(repository, tag, change, target, source)
        return self.inspect(lambda connection: check_digest_tag(connection, rules, changed))

    def kind_mod_index(self, *kinds: str) -> int:
        """Return the index of the last change to any resource of the given kinds, or 0 if there has been none."""
        changes = self._read_kinds()
        mod_index = max((changes[kind][0] for kind in kinds if kind in changes), default=0)
        self.observe(mod_index)
        return mod_index

    def compiled[T](self, kinds: tuple[str, ...], build: Callable[[ResourceRows], T]) -> T:
        """Return `build` applied to all resources of the given kinds, in any order.

        The result is cached until one of those resources changes, so `build` must be pure, and must be the same object
        in every call. Use `indexed` for a kind that projects can have.
        """
        mod_index = self.kind_mod_index(*kinds)
        return self._compiled.from_rows(
            (kinds, build), mod_index, lambda: self.unobserved_rows_in(queries.RESOURCE_SPECS, kinds), build
        )

    def indexed[Index: ResourceIndex[Any]](self, empty: Index) -> Index:
        """Return an index filled with the resources of its kind. `empty` must be the same object in every call.

        The result stays the same object until the kind changes. Only the changed resources are then decoded.
        """
        mod_index = self.kind_mod_index(empty.kind)
        return self._compiled.index(self._connection, empty, mod_index)

    def unobserved_rows(self, query: str, *values: Any) -> list[Any]:
        """Run a query and return its rows. Unlike with `query`, the caller must `observe` their mod index."""
        return self._connection.execute(query, values).fetchall()

    def unobserved_rows_in(self, query: str, values: Sequence[object]) -> list[Any]:
        """Run a query that ends in `IN` for any number of values. The caller must `observe` the rows' mod index."""
        return list(select_in(self._connection, query, (), values))

    def observe(self, *mod_indexes: int) -> None:
        """Record that the result of this transaction depends on changes at the given log indexes."""
        self.mod_index = max((self.mod_index, *mod_indexes))

    def _read_kinds(self) -> dict[str, tuple[int, int]]:
        if self._kinds is None:
            self._kinds = self._compiled.result("kinds", self.resources_mod_index, self._select_kinds)
        return self._kinds

    def _select_kinds(self) -> dict[str, tuple[int, int]]:
        return {kind: (index, time_ms) for kind, index, time_ms in self.unobserved_rows(queries.RESOURCE_KINDS)}

    def _read_meta(self) -> _Meta:
        if self._meta is None:
            self._meta = _Meta(*self._row(queries.META))
        return self._meta

    def _observe_missing(self, repository: RepositoryName | None, kind: int, key: str | bytes) -> None:
        deletions = self.unobserved_rows(queries.TOMBSTONE, repository.value if repository else "", kind, key)
        self.observe(self._read_meta().compacted_index, *(mod_index for (mod_index,) in deletions))

    def _sizes(self, repository: int, query: str, kind: int, digests: Sequence[Digest]) -> dict[Digest, int]:
        """Return the sizes of the blobs or manifests that the repository has."""
        absent = {digest.packed: digest for digest in digests}
        sizes = {}
        for key, mod_index, size_bytes in select_in(self._connection, query, (repository,), list(absent)):
            self.observe(mod_index)
            sizes[absent.pop(key)] = size_bytes
        if absent:
            tombstone_rows = select_in(self._connection, queries.TOMBSTONES, (repository, kind), list(absent))
            self.observe(self._read_meta().compacted_index, *(mod_index for (mod_index,) in tombstone_rows))
        return sizes

    def _row(self, query: str, *values: Any) -> Any:
        return self._connection.execute(query, values).fetchone()

    def _names(self, query: str, *values: Any) -> list[str]:
        return [name for (name,) in self.unobserved_rows(query, *values)]


class StateReader:
    """A reader of the state in `directory`. Use it from one thread at a time.

    `commit_count` is described in `DatabaseReader`. Any method may raise `sqlite.Error` if the disk fails. Any
    damage that a read finds is reported (see `consensus.db.damage`).

    Raises:
        StateRejected: the state does not exist yet, or has an unsupported version.
    """

    def __init__(self, directory: Path, commit_count: Callable[[], int | None] = lambda: None) -> None:
        self._directory = directory
        self._reader = DatabaseReader(directory, commit_count)
        self._compiled = CompiledCache()
        self._compiled_from: sqlite.Connection | None = None  # The connection that filled that cache.
        self.version = self._reader.version
        self._results: dict[Callable[[ReadTxn], Any], Any] = {}  # Of `read_resources`.
        self._results_version: object = None
        self._position = StatePosition(0, 0, None)
        self._position_version: tuple[object, int] = (None, 0)  # A result of `version`.
        self.cluster_id = files.read_meta(self._reader.connection()).cluster_id

    def snapshot(self) -> ReadTxn:
        """Return a read transaction, which sees the state as of the start of its `with` block.

        Only one transaction may be open at a time. Do not await inside it, because an open transaction prevents SQLite
        from truncating its WAL.
        """
        connection = self._reader.connection()
        if self._compiled_from is not connection:
            self._compiled = CompiledCache()
            self._compiled_from = connection
        return ReadTxn(connection, self._reader.generation, self._compiled, self._reader.report_if_damaged)

    def read_blocking[T](self, function: Callable[[ReadTxn], T]) -> T:
        """Call a function in one read transaction and return its result. Its exceptions propagate."""
        with self.snapshot() as txn:
            return function(txn)

    def position(self) -> StatePosition:
        """Return the position of a transaction that would start now. This needs a query only after a commit."""
        version = self.version()  # Read this first, so that a commit during the read is detected next time.
        if version != self._position_version:
            database, _ = version
            with self.snapshot() as txn:
                self._position = StatePosition(txn.applied, txn.generation, (database, txn.resources_mod_index))
            self._position_version = version
        return self._position

    def read_resources[T](self, function: Callable[[ReadTxn], T]) -> T:
        """Return the result of `read_blocking` for a function that depends only on resources, usually without a query.

        The result is kept until a resource changes, so `function` must be the same object in every call.
        """
        resources_version = self.position().resources_version
        if resources_version != self._results_version:
            self._results.clear()
            self._results_version = resources_version

        if function not in self._results:
            self._results[function] = self.read_blocking(function)
        result: T = self._results[function]
        return result

    def applied(self) -> int:
        """Return the index of the last entry that reads can see."""
        return self.read_blocking(lambda txn: txn.applied)

    def hash(self) -> tuple[int, str]:
        """Return the applied index and the state hash at that index.

        The time taken is proportional to the size of the state. This method opens its own connection, so it can run in
        another thread.
        """
        connection = open_reader(self._directory)
        try:
            connection.execute("BEGIN")
            return files.read_meta(connection).applied, state_hash(connection)
        finally:
            connection.close()

    def close(self) -> None:
        """Close the connection. Calling this again has no effect."""
        self._reader.close()


def _text(text: str | None) -> str:
    # Callers pass client input, so replace characters that cannot be encoded as UTF-8 instead of raising.
    return (text or "").encode("utf-8", "replace").decode()
