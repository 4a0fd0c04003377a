"""A backup's copy of the state database. Every function opens its own connection, and blocks unless it is async.

The copy belongs to no cluster. Of the internal resources, it has only those whose `InternalKind` sets `is_restored`.
Its only store is the backup, so `blob_locations` lists exactly the blobs that the backup holds.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.db import files
from consensus.db.compiled_resources import CompiledCache
from consensus.db.damage import damage_of, find_damage, report_damage, verified_manifest
from consensus.db.reader import DatabaseReader
from consensus.db.upgrades import upgrade_schema
from consensus.errors import InvalidName, ManifestDamaged, StateRejected, VersionUnsupported
from consensus.model.names import Digest, RepositoryName
from consensus.state.read.cluster import stored_membership
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from consensus.version import INITIAL_CLUSTER_VERSION
from node.auth.credentials import credentials_of, with_credentials
from node.cluster.outbound_pause import OUTBOUND_PAUSES, PAUSE_NAME, OutboundPause
from node.errors import RegionDenied
from node.features.operations.backup import queries, streams
from node.features.operations.backup.queries import Blobs
from node.features.operations.backup.streams import BackupError, DamagedContent
from node.registry.checks import ContentChecks
from node.resources.keys import SECRET_KEYS
from node.resources.kinds import HIDDEN_FIELD, KindCatalog


def copy_state(directory: Path, path: Path) -> tuple[str, int]:
    """Copy a node's state in one read transaction, and return its cluster id and log index.

    Raises:
        BackupError: the state is damaged. That has been reported to the node.
    """
    with closing(DatabaseReader(directory)) as reader, closing(sqlite.connect(path)) as copy:
        try:
            sqlite.copy(reader.connection(), copy)
            queries.disable_write_ahead_log(copy)
            damage = find_damage(copy)
        except sqlite.Error as error:
            damage = damage_of(error)
            if damage is None:
                raise
        if damage:
            report_damage(directory, damage, reader.generation)
            raise BackupError(
                f"no backup was made, because the state database of this node is damaged: {damage.reason}. "
                "`meridian doctor` shows the cure. In a cluster, you can also back up on another member"
            )

        meta = files.read_meta(copy)
        membership = stored_membership(copy)
        cluster_id = membership.cluster_id if membership else meta.cluster_id
        return cluster_id, meta.applied


def validate(path: Path, index: int | None) -> None:
    """Check that an untrusted file is a state at a log index, or at any index for None.

    Raises:
        DamagedContent: it is not.
        VersionUnsupported: it needs another release.
    """
    try:
        with _open(path) as connection, closing(sqlite.connect(None)) as empty:
            if queries.has_virtual_rows(connection):
                raise DamagedContent("the database has an unexpected schema or log index")
            meta = files.read_meta(connection)
            sqlite.run_script(empty, files.SCHEMA)
            upgrade_schema(empty, INITIAL_CLUSTER_VERSION, meta.cluster_version)
            has_expected_schema = set(queries.schema_objects(connection)) == set(queries.schema_objects(empty))
            if not has_expected_schema or index not in (None, meta.applied):
                raise DamagedContent("the database has an unexpected schema or log index")
            if not queries.is_intact(connection):
                raise DamagedContent("the database is corrupt")

            for digest, content in queries.manifest_contents(connection):
                verified_manifest(digest, content)
    except ManifestDamaged as error:
        raise DamagedContent(error.reason) from error
    except VersionUnsupported:
        raise
    except (sqlite.Error, StateRejected, InvalidName, KeyError, TypeError) as error:
        raise DamagedContent("the file is not a state database") from error


async def blob_batches(path: Path, selection: Blobs) -> AsyncIterator[dict[Digest, int]]:
    """Yield the sizes in bytes of the selected blobs. The caller may change the state between two batches."""

    def read(after_id: int) -> list[queries.BlobRow]:
        with _open(path) as connection:
            return queries.next_blobs(connection, selection, after_id, streams.BATCH_SIZE)

    last_id = 0
    while blobs := await asyncio.to_thread(read, last_id):
        last_id = blobs[-1].id
        yield {blob.digest: blob.size_bytes for blob in blobs}


def stored_among(path: Path, blobs: Iterable[Digest]) -> list[Digest]:
    """Return those of the blobs that the backup holds."""
    with _open(path) as connection:
        return [digest for digest in blobs if queries.is_stored(connection, digest)]


def mark_all_missing(path: Path) -> None:
    """Record that the backup holds no blob yet."""
    with _open(path) as connection:
        queries.delete_all_locations(connection)


def mark_stored(path: Path, blobs: Iterable[Digest]) -> None:
    """Record that the backup holds these blobs, which were missing."""
    with _open(path) as connection, sqlite.transaction(connection):
        queries.add_locations(connection, blobs)


def mark_missing(path: Path, blobs: Iterable[Digest]) -> None:
    """Record that these blobs are not restored."""
    with _open(path) as connection, sqlite.transaction(connection):
        queries.delete_locations(connection, blobs)


async def allowed_repositories(
    path: Path,
    authorize: Callable[[RepositoryName], Awaitable[object]],
    is_wanted: Callable[[str], bool] = lambda _: True,
) -> dict[int, RepositoryName]:
    """Authorize each wanted repository that has blobs, and return those that no residency rule denies, by id."""

    def read() -> dict[int, RepositoryName]:
        with _open(path) as connection:
            return queries.repositories_with_blobs(connection)

    allowed = {}
    for repository_id, repository in (await asyncio.to_thread(read)).items():
        if is_wanted(repository.value):
            with suppress(RegionDenied):
                await authorize(repository)
                allowed[repository_id] = repository
        await asyncio.sleep(0)
    return allowed


def repositories_by_blob(
    path: Path, blobs: Iterable[Digest], allowed: Mapping[int, RepositoryName]
) -> dict[Digest, list[RepositoryName]]:
    """Return the `allowed_repositories` that have each blob. A blob that is in none of them is left out."""
    found: dict[Digest, list[RepositoryName]] = {}
    with _open(path) as connection:
        for digest in blobs:
            for repository_id in queries.repository_ids(connection, digest):
                if repository_id in allowed:
                    found.setdefault(digest, []).append(allowed[repository_id])
    return found


@contextmanager
def open_transaction(path: Path) -> Iterator[ReadTxn]:
    """Yield a read transaction on the state."""
    with _open(path) as connection, ReadTxn(connection, 0, CompiledCache()) as txn:
        yield txn


@contextmanager
def open_checks(path: Path, region: str) -> Iterator[ContentChecks]:
    """Yield the checks that a node in `region` would make with this state."""
    with open_transaction(path) as txn:

        async def read[T](query: Callable[[ReadTxn], T]) -> T:
            return query(txn)

        yield ContentChecks(region, read)


def images_of(path: Path, digests: Iterable[Digest]) -> dict[Digest, list[str]]:
    """Return the images that need each blob, by tag or else by digest. A blob that no image needs is left out."""
    with _open(path) as connection:
        images_by_blob = {digest: queries.images_with_blob(connection, digest) for digest in digests}
    return {digest: images for digest, images in images_by_blob.items() if images}


async def missing_images(path: Path) -> list[str]:
    """Return the sorted images that need a blob which is not stored."""
    missing = set[str]()
    async for sizes in blob_batches(path, Blobs.MISSING):
        images_by_blob = await asyncio.to_thread(images_of, path, sizes)
        missing.update(*images_by_blob.values())
    return sorted(missing)


def secret_key_ids(path: Path, kinds: KindCatalog) -> dict[str, str]:
    """Return the id of the key that encrypts each secret field of a resource, by the field's description."""
    kinds_with_secrets = [kind for kind in kinds.public if kind.secret_fields]
    key_ids = {}
    with open_transaction(path) as txn:
        for kind in kinds_with_secrets:
            for stored in list_resources(txn, kind.name):
                for field, value in msgspec.json.decode(stored.spec).items():
                    if field in kind.secret_fields:
                        key_id, _, _ = value.partition(":")
                        key_ids[kind.secret_purpose(stored.name, field)] = key_id
    return key_ids


def recorded_key_ids(path: Path) -> set[str]:
    """Return the ids of the cluster's secret keys, which also encrypt parts of internal resources."""
    with open_transaction(path) as txn:
        return {stored.name for stored in list_resources(txn, SECRET_KEYS.name)}


def remove_credentials(path: Path, kinds: KindCatalog) -> int:
    """Remove all access keys and password hashes, and return the number of accounts that had any.

    A password stays without its hash, because its id is what identifies the user as the creator of a CI identity.
    """
    specs = {}
    with open_transaction(path) as txn:
        for kind in kinds.restored_names:
            for stored in list_resources(txn, kind):
                if HIDDEN_FIELD.encode() not in stored.spec:
                    continue
                spec = msgspec.json.decode(stored.spec)
                credentials = credentials_of(spec)
                kept = [replace(credential, hash="") for credential in credentials if credential.type != "key"]
                if kept != credentials:
                    specs[kind, stored.name] = msgspec.json.encode(with_credentials(spec, kept))

    with _open(path) as connection, sqlite.transaction(connection):
        queries.overwrite_deleted_rows(connection)
        queries.replace_specs(connection, specs)
    return len(specs)


def detach(path: Path, kinds: KindCatalog, store_id: str = "", cluster_id: str = "") -> None:
    """Remove everything that describes the old cluster, and record one store that has all stored blobs."""
    with _open(path) as connection, sqlite.transaction(connection):
        queries.overwrite_deleted_rows(connection)
        queries.delete_resources_except(connection, kinds.restored_names)
        queries.replace_cluster(connection, cluster_id)
        if cluster_id:  # The pulls between the backup and this restore are unknown.
            queries.restart_pull_tracking(connection, clock.cluster_ms())

        queries.add_only_store(connection, store_id)
        # Without this, a client would skip the upload of a blob that the backup lacks.
        queries.unlink_absent_blobs(connection)


def pause_outbound(path: Path, backup_id: str) -> None:
    """Keep the cluster that gets a detached state from writing elsewhere."""
    with _open(path) as connection, sqlite.transaction(connection):
        pause = OUTBOUND_PAUSES.write(PAUSE_NAME, OutboundPause(backup_id))
        queries.add_resource(connection, pause, clock.cluster_ms())


@contextmanager
def _open(path: Path) -> Iterator[sqlite.Connection]:
    with closing(sqlite.connect(path)) as connection:
        queries.distrust_schema(connection)
        queries.disable_syncing(connection)
        yield connection
