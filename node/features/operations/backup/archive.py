"""The format of a destination, which holds any number of backups that share their blobs.

    meridian-backup.json   the format version and, with a passphrase, the salt of the master key
    backups/<id>           the manifest of a backup, which is written last: JSON, then a line with its SHA-256
    states/<id>            the state database of a backup
    objects/<xx>/<name>    a blob, named by its digest or, with a passphrase, by a keyed hash of it
    damaged/<xx>/<name>    an empty file from `verify`, which makes the next backup copy that blob again
    locks/<kind>-<random>  an empty file that a running backup or pruning keeps rewriting
    scratch-<node>/        in a directory, the temporary files of a node whose own disk is full

Everything that is read from a destination is untrusted.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS, VersionUnsupported
from consensus.model.names import Digest
from consensus.system import entropy
from node.config.buckets import bucket_type
from node.features.operations.backup import old_states, state
from node.features.operations.backup.destination import Destination, DirectoryDestination
from node.features.operations.backup.encryption import SALT_BYTES, BackupCipher, encrypted_size, spellings_of
from node.features.operations.backup.scratch import FileTable, scratch_directory
from node.features.operations.backup.streams import (
    BackupError,
    Chunks,
    DamagedContent,
    UnsupportedBackup,
    WeakPassphrase,
    WrongPassphrase,
    regroup,
    stream_of,
    verified,
    write_file,
)
from replication.stores import StoreError

MIN_PASSPHRASE_CHARACTERS = 6
FORMAT = 2  # Format 1 has the same files. Only its states are older (see `old_states`).
HEADER_FILE = "meridian-backup.json"
MANIFESTS = "backups/"
STATES = "states/"
OBJECTS = "objects/"
DAMAGED = "damaged/"
LOCKS = "locks/"
MAX_JSON_BYTES = 16 * 1024 * 1024
LOCK_RENEW_SECONDS = 60.0
LOCK_EXPIRY_SECONDS = 600.0

ID_PATTERN = r"[0-9]{8}T[0-9]{6}\.[0-9]{3}Z-[0-9a-f]{8}"
_ID = re.compile(ID_PATTERN)


class _Header(msgspec.Struct, frozen=True, omit_defaults=True):
    format: int
    salt: bytes = b""
    check: bytes = b""  # Derived from the master key, to tell a wrong passphrase from damage.


class BackupManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a backup. Its id has the time by the node's clock, so only `in_log_order` gives its age.

    `blobs` and `size_bytes` count what the backup holds. It lacks `unavailable_blobs`, which no member could supply,
    `denied_blobs`, which a residency rule kept out, and `excluded_blobs`, which only `except_repositories` need.
    `lost_secrets` names the secrets whose key is not in `keys`. A backup `without_secrets` has no keys, and lacks the
    passwords and access keys of `accounts_without_credentials` accounts.
    `generation` counts how often the cluster's log has gone back, as it does when a disk is restored from a snapshot.
    `region` is the region that the destination counted as for residency rules, or "" if there were several.
    `source_region` is that of the node that took the backup.
    """

    id: str
    cluster_id: str
    schedule: str = ""
    region: str = ""
    source_region: str = ""
    generation: Annotated[int, Meta(ge=0, le=2**62)] = 0
    index: Annotated[int, Meta(ge=0, le=2**62)]
    state_digest: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    state_bytes: int
    blobs: int
    size_bytes: int
    unavailable_blobs: int = 0
    denied_blobs: int = 0
    lost_secrets: tuple[str, ...] = ()
    keys: tuple[bytes, ...] = ()
    except_repositories: tuple[str, ...] = ()
    excluded_blobs: int = 0
    without_secrets: bool = False
    accounts_without_credentials: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether the backup lacks nothing, not even on purpose."""
        lacks_blobs = self.unavailable_blobs or self.denied_blobs or self.excluded_blobs
        return not (lacks_blobs or self.lost_secrets or self.accounts_without_credentials)

    @property
    def unavailable_secrets(self) -> tuple[str, ...]:
        """The `lost_secrets` that were not left out on purpose."""
        return () if self.without_secrets else self.lost_secrets


def in_log_order(manifests: Iterable[BackupManifest]) -> list[BackupManifest]:
    """Group backups by cluster, and sort those of each cluster by their position in its log, oldest first.

    A restored or recovered cluster continues the log indexes of its predecessor, so it comes after that cluster.
    """
    by_cluster: dict[str, list[BackupManifest]] = {}
    for manifest in sorted(manifests, key=lambda manifest: (manifest.generation, manifest.index, manifest.id)):
        by_cluster.setdefault(manifest.cluster_id, []).append(manifest)
    return [manifest for backups in by_cluster.values() for manifest in backups]


class BackupArchive:
    """The backups in a destination. Any method may raise OSError or StoreError if the destination fails."""

    def __init__(self, destination: Destination, cipher: BackupCipher | None) -> None:
        self.destination = destination
        self.cipher = cipher

    def object_name(self, digest: Digest) -> str:
        """Return the name of the file that holds a blob."""
        name = self.cipher.derive("name", digest.packed).hex() if self.cipher else digest.hex
        return f"{OBJECTS}{name[:2]}/{name}"

    def stored_size(self, size_bytes: int) -> int:
        """Return the size of the file that holds content of this size."""
        return encrypted_size(size_bytes) if self.cipher else size_bytes

    async def write(self, name: str, chunks: Chunks, size_bytes: int = 0) -> None:
        """Write a file, encrypted if there is a passphrase. No file appears if `chunks` raises."""
        content = self.cipher.encrypt(name, chunks) if self.cipher else chunks
        await self.destination.write(name, content, self.stored_size(size_bytes))

    def read_blob(self, digest: Digest, size_bytes: int) -> Chunks:
        """Yield a blob. Raises DamagedContent, at the latest instead of ending."""
        return verified(self._read(self.object_name(digest)), digest, size_bytes)

    async def ids(self, prefix: str = MANIFESTS) -> list[str]:
        """Return the ids of the finished backups, or with STATES those of all states, in alphabetical order."""
        names = (name.removeprefix(prefix) for name in await self.destination.files(prefix))
        return sorted(filter(_ID.fullmatch, names))

    async def manifests(self) -> tuple[list[BackupManifest], dict[str, DamagedContent]]:
        """Return the readable manifests `in_log_order`, and the error of each other one by its id."""
        readable = []
        damaged = {}
        for backup_id in await self.ids():
            try:
                readable.append(await self.manifest(backup_id))
            except DamagedContent as error:
                damaged[backup_id] = error
        return in_log_order(readable), damaged

    async def select(self, backup_id: str) -> list[str]:
        """Return one of the `ids`, or for "" the damaged ones and then the others `in_log_order`.

        Raises:
            BackupError: there is no such backup.
        """
        readable, damaged = await self.manifests()
        ids = [*damaged, *(manifest.id for manifest in readable)]
        selected = [candidate for candidate in ids if not backup_id or candidate == backup_id]
        if not selected:
            raise BackupError(f"the destination has no finished backup {backup_id}".strip())
        return selected

    async def write_manifest(self, manifest: BackupManifest) -> None:
        """Write a manifest, which finishes its backup."""
        content = msgspec.json.encode(manifest)
        await self.write(MANIFESTS + manifest.id, stream_of(b"%b\n%b\n" % (content, _checksum(content))))

    async def manifest(self, backup_id: str) -> BackupManifest:
        """Read the manifest of one of the `ids`. Raises DamagedContent, with the name of the file."""
        try:
            file_content = await _read_small(self._read(MANIFESTS + backup_id))
            content, _, checksum = file_content.partition(b"\n")
            manifest = msgspec.json.decode(content, type=BackupManifest)
        except (DamagedContent, *DECODE_ERRORS) as error:
            raise DamagedContent(f"{MANIFESTS}{backup_id}: {error}") from error

        if checksum.strip() != _checksum(content) or manifest.id != backup_id:
            raise DamagedContent(f"{MANIFESTS}{backup_id}: the content does not match its checksum or its name")
        return manifest

    @asynccontextmanager
    async def fetch_state(
        self, manifest: BackupManifest, parent: Path | None = None, on_conversion: old_states.OnConversion | None = None
    ) -> AsyncIterator[Path]:
        """Yield a verified temporary copy of a backup's state. A state of 1.0.0rc1 is converted.

        Raises:
            DamagedContent, UnsupportedBackup: the state is unusable. The message starts with the name of its file.
        """
        with scratch_directory(parent) as directory:
            name = STATES + manifest.id
            path = directory / "state"
            try:
                digest = Digest("sha256", manifest.state_digest)
                await write_file(path, verified(self._read(name), digest, manifest.state_bytes))
                await asyncio.to_thread(old_states.convert_if_old, path, manifest.keys, on_conversion)
                await asyncio.to_thread(state.validate, path, manifest.index)
            except DamagedContent as error:
                raise DamagedContent(f"{name}: {error}") from error
            except VersionUnsupported as error:
                raise UnsupportedBackup(f"{name}: {error}") from error
            yield path

    @asynccontextmanager
    async def fetch_unlisted_state(self, backup_id: str, parent: Path) -> AsyncIterator[Path]:
        """Yield a temporary copy of a state that has no manifest. Raises the errors of `fetch_state`."""
        with scratch_directory(parent) as directory:
            path = directory / "state"
            try:
                await write_file(path, self._read(STATES + backup_id))
                await asyncio.to_thread(old_states.convert_if_old, path, ())
                await asyncio.to_thread(state.validate, path, None)
            except DamagedContent as error:
                raise DamagedContent(f"{STATES}{backup_id}: {error}") from error
            except VersionUnsupported as error:
                raise UnsupportedBackup(f"{STATES}{backup_id}: {error}") from error
            yield path

    async def list_files(self, directory: Path, *prefixes: str) -> FileTable:
        """List the files below some prefixes into a new table in a scratch directory."""
        table = FileTable(directory)
        for prefix in prefixes:
            async for page in self.destination.pages(prefix):
                await table.add({name: file.size_bytes for name, file in page.items()})
        return table

    @asynccontextmanager
    async def lock(self, kind: Literal["create", "prune"]) -> AsyncIterator[str]:
        """Hold a lock during the block, and yield its name. The caller must then check `other_locks`."""
        name = f"{LOCKS}{kind}-{entropy.new_uuid()}"

        async def renew() -> None:
            while True:
                await asyncio.sleep(LOCK_RENEW_SECONDS)
                with suppress(OSError, StoreError):
                    await self.destination.write(name, stream_of(b""))

        await self.destination.write(name, stream_of(b""))
        renewal = asyncio.create_task(renew())
        try:
            yield name
        finally:
            renewal.cancel()
            with suppress(OSError, StoreError):
                await self.destination.delete([name])

    async def other_locks(self, own: str, kind: str = "") -> list[str]:
        """Return the names of the other locks of a kind, or of any kind. Expired locks are deleted.

        Raises:
            BackupError: the lock `own` is not listed, so other files may be missing from listings too.
        """
        locks = await self.destination.files(LOCKS)
        if own not in locks:
            raise BackupError(f"the destination does not list the lock {own}: it expired, or listings are incomplete")

        # A lock from the future was left under a wrong clock. If its owner still runs, it writes the lock again.
        now = locks[own].modified
        expired = {name for name, file in locks.items() if abs(now - file.modified) > LOCK_EXPIRY_SECONDS}
        await self.destination.delete(expired)
        return [name for name in locks.keys() - expired - {own} if name.startswith(LOCKS + kind)]

    def _read(self, name: str) -> Chunks:
        chunks = self.destination.read(name)
        return self.cipher.decrypt(name, chunks) if self.cipher else chunks


@asynccontextmanager
async def open_archive(location: str, passphrase: str, *, create: bool = False) -> AsyncIterator[BackupArchive]:
    """Open a directory or a bucket's URL. With `create`, a new one is initialized, and `passphrase` then protects it.

    Raises:
        BackupError: the location holds no backups, or the passphrase does not match.
        OSError, StoreError: the destination failed.
    """
    async with _connect(location) as destination:
        if create and await _is_new(destination):
            await _initialize(destination, passphrase)
        cipher = await _unlock(destination, location, passphrase)
        yield BackupArchive(destination, cipher)


async def check_archive(location: str, passphrase: str, connect_seconds: float) -> None:
    """Raise the error that `open_archive` with `create` would raise, without writing anything.

    Raises:
        TimeoutError: the destination has not responded within `connect_seconds`. Trying the passphrase has no limit.
        WeakPassphrase: the destination is new, and the passphrase is short.
    """
    async with asyncio.timeout(connect_seconds) as timeout, _connect(location) as destination:
        is_new = await _is_new(destination)
        timeout.reschedule(None)
        if not is_new:
            await _unlock(destination, location, passphrase)
        elif 0 < len(passphrase) < MIN_PASSPHRASE_CHARACTERS:
            raise WeakPassphrase(f"the passphrase of a new destination needs {MIN_PASSPHRASE_CHARACTERS} characters")


@asynccontextmanager
async def _connect(location: str) -> AsyncIterator[Destination]:
    async with AsyncExitStack() as stack:
        destination: Destination = DirectoryDestination(Path(location))
        if bucket_type(location):
            from node.features.operations.backup.bucket import BucketDestination, bucket_settings
            from node.storage.bucket.services import connect_in_thread

            client = await connect_in_thread(bucket_settings(location))
            stack.callback(client.close)
            destination = BucketDestination(client)
        elif "://" in location:
            raise BackupError(
                f"invalid destination {location}: expected a directory or s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or "
                "az://CONTAINER/PREFIX?account=NAME"
            )
        yield destination


def damage_marker(object_name: str) -> str:
    """Return the name of the file that marks a blob's file as damaged."""
    return DAMAGED + object_name.removeprefix(OBJECTS)


async def _is_new(destination: Destination) -> bool:
    """Return whether the destination is unused. Pruning must never find files there that belong to anything else."""
    with suppress(DamagedContent):
        await _read_small(destination.read(HEADER_FILE))
        return False

    for prefix in (MANIFESTS, STATES, OBJECTS, DAMAGED, LOCKS):
        async for page in destination.pages(prefix):
            if page:
                return False
    return True


async def _initialize(destination: Destination, passphrase: str) -> None:
    header = _Header(FORMAT)
    if passphrase:
        salt = entropy.token_bytes(SALT_BYTES)
        cipher = await asyncio.to_thread(BackupCipher, passphrase, salt)
        header = _Header(FORMAT, salt, check=cipher.derive("check"))
    await destination.write(HEADER_FILE, stream_of(msgspec.json.encode(header)), replace=False)


async def _unlock(destination: Destination, location: str, passphrase: str) -> BackupCipher | None:
    try:
        content = await _read_small(destination.read(HEADER_FILE))
        header = msgspec.json.decode(content, type=_Header)
    except (DamagedContent, *DECODE_ERRORS) as error:
        raise BackupError(
            f"{location} is not a backup destination ({HEADER_FILE}: {error}): check the path. "
            "For a first backup, the destination must be empty"
        ) from error

    if header.format > FORMAT:
        raise BackupError(f"{location} has format {header.format}, which this version cannot read: upgrade Meridian")
    if header.salt and not passphrase:
        raise WrongPassphrase(f"{location} is encrypted: give its passphrase")
    if passphrase and not header.salt:
        raise WrongPassphrase(f"{location} is not encrypted: use a new destination, or omit the passphrase")

    if not passphrase:
        return None
    for spelling in spellings_of(passphrase):
        cipher = await asyncio.to_thread(BackupCipher, spelling, header.salt)
        if cipher.derive("check") == header.check:
            return cipher
    raise WrongPassphrase(f"the passphrase of {location} is wrong, or its {HEADER_FILE} is damaged")


async def _read_small(chunks: Chunks) -> bytes:
    content, is_complete = await anext(regroup(chunks, MAX_JSON_BYTES))
    if not is_complete:
        raise DamagedContent("the file is too large")
    return content


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).hexdigest().encode()
