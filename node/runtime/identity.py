"""The node's identity, which is generated once, stored in `<data>/identity`.

The ids tie the log, the state and the blobs of a data directory together, so that a swapped disk or a copied directory
is detected instead of being mixed with other data. The upload secret authenticates upload ids.

A cluster member gets its cluster id when it creates or joins the cluster, and keeps its name permanently. Its member id
is stored with its log instead (see `consensus.raft.identity`).
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated, Self

import msgspec
from msgspec import Meta

from consensus.model.names import StoreId
from consensus.system import atomic_file, disk, entropy
from consensus.version import CONVERT_ADVICE, RELEASE
from node.config.schema import Config
from node.runtime.data_swap import NEXT_DIRECTORY

DATA_FORMAT = 3  # The format of a new data directory. An existing one keeps its format, so that a rollback works.
OLDEST_DATA_FORMAT = 3
SECRET_BYTES = 32
RESTORE_DIRECTORY = "restoring"  # Exists in the data directory until a backup has been restored completely.
ADOPT_STORE_FILE = "adopt-store"  # Lets the node take over its blob store from another cluster, once.
STORE_REFUSAL_FILE = "store-refusal"  # Holds the reason while the node refuses its blob store.
CONVERTED_FILE = "converted"  # Has the log index of a converted member, until that creates or joins a cluster.
LOG_CREATED_FILE = "log-created"  # Exists in the data directory once a standalone node has had a log.
IDENTITY_FILE = "identity"

_METADATA_SUBDIRECTORIES = ("wal", "state")

_Id = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class IdentityError(Exception):
    """The identity file is unusable, or is missing although data exists. The message gives the remedy."""


class _Header(msgspec.Struct, frozen=True):
    format: int


class _IdentityFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    format: int
    cluster_id: _Id
    node_id: _Id
    store_id: _Id
    upload_secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    member: str = ""


class NodeIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The permanent identity of a node.

    Each id has 32 hexadecimal characters. `member` is the node's name in its cluster, or "" on a standalone node.
    """

    cluster_id: str
    node_id: str
    store_id: StoreId
    upload_secret: bytes
    member: str = ""

    @classmethod
    def from_config(cls, config: Config) -> Self:
        """Load or create the identity of the configured node. Raises the same errors as `load_or_create`."""
        if not config.is_member:
            return cls.load_or_create(config.data)
        return cls.load_or_create(config.data, cluster_id=config.cluster.id, member=config.node.name)

    @classmethod
    def load_or_create(cls, data_dir: Path, *, cluster_id: str = "", member: str = "") -> Self:
        """Read the identity of a data directory, or generate and durably store one if the directory is new.

        The caller must hold the directory's lock. A cluster member passes `cluster_id`; a standalone node generates it.

        Raises:
            IdentityError: the identity file is unusable or missing, or the directory belongs to another node.
            OSError: the file could not be read or written.
        """
        existing = cls.load(data_dir)
        if existing is None:
            return cls._create(data_dir, cluster_id, member)
        _check_owner(data_dir, existing, cluster_id, member)
        return existing

    @classmethod
    def load(cls, data_dir: Path) -> Self | None:
        """Read the identity of a data directory, or return None if it has none. Raises as `load_or_create` does."""
        path = data_dir / IDENTITY_FILE
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None

        # The process that created the file may have been killed before syncing it. Sync it before anything depends on
        # it.
        disk.sync_directory(data_dir)

        _check_format(data_dir, content)
        try:
            stored = msgspec.json.decode(content, type=_IdentityFile)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise IdentityError(f"{path} is corrupt ({error}): restore it from a backup of this node") from error

        return cls(
            cluster_id=stored.cluster_id,
            node_id=stored.node_id,
            store_id=StoreId(stored.store_id),
            upload_secret=stored.upload_secret,
            member=stored.member,
        )

    @classmethod
    def _create(cls, data_dir: Path, cluster_id: str, member: str) -> Self:
        if (data_dir / RESTORE_DIRECTORY).exists():
            raise IdentityError(
                f"the restore of a backup into {data_dir} has not finished: run `meridian backup restore` again. "
                f"To start empty instead, move {data_dir} away"
            )
        for name in _METADATA_SUBDIRECTORIES:
            if (data_dir / name).exists():
                raise IdentityError(
                    f"{data_dir / IDENTITY_FILE} is missing, but {data_dir / name} exists: restore the file from a "
                    f"backup of this node. To start empty instead, move {data_dir} away"
                )
        if (data_dir / "blobs").exists():
            raise IdentityError(
                f"{data_dir} has a blob store, but no identity, log or state: mount the original volume. If it is "
                f"lost, move {data_dir / 'blobs'} away, and then replace this member or use `meridian backup restore`. "
                "See docs/how-to/repair-blobs.md"
            )

        identity = cls(
            cluster_id=cluster_id or _generate_id(),
            node_id=_generate_id(),
            store_id=StoreId(_generate_id()),
            upload_secret=entropy.token_bytes(SECRET_BYTES),
            member=member,
        )
        identity.store(data_dir)
        return identity

    def store(self, directory: Path) -> None:
        """Write the identity file into a directory, durably. Raises OSError on failure."""
        stored = _IdentityFile(
            DATA_FORMAT, self.cluster_id, self.node_id, self.store_id, self.upload_secret, self.member
        )
        atomic_file.put(directory / IDENTITY_FILE, msgspec.json.format(msgspec.json.encode(stored), indent=2) + b"\n")


def check_data_format(data_dir: Path) -> None:
    """Raise IdentityError if a data directory has a format that this build does not support.

    This only reads the identity file, which an interrupted restore or swap may have left in a subdirectory.
    """
    for directory in (data_dir, data_dir / NEXT_DIRECTORY, data_dir / RESTORE_DIRECTORY):
        with suppress(FileNotFoundError, NotADirectoryError):
            _check_format(data_dir, (directory / IDENTITY_FILE).read_bytes())


def _check_format(data_dir: Path, identity_file: bytes) -> None:
    try:
        data_format = msgspec.json.decode(identity_file, type=_Header).format
    except msgspec.DecodeError, UnicodeDecodeError:
        return  # `NodeIdentity.load` reports the damage.

    if data_format < OLDEST_DATA_FORMAT:
        raise IdentityError(
            f"{data_dir} has format {data_format}, which is too old for Meridian {RELEASE}. It is unchanged. "
            f"{CONVERT_ADVICE}"
        )
    if data_format > DATA_FORMAT:
        raise IdentityError(
            f"{data_dir} has format {data_format}, which this version does not support: upgrade Meridian"
        )


def _check_owner(data_dir: Path, existing: NodeIdentity, cluster_id: str, member: str) -> None:
    if existing.member == member and (not member or existing.cluster_id == cluster_id):
        return
    if not existing.member:
        raise IdentityError(
            f"{data_dir} belongs to a standalone node, which cannot join a cluster: remove [cluster] to keep "
            f"using it, run `meridian cluster create`, or give member {member} an empty data directory"
        )
    if not member:
        raise IdentityError(
            f"{data_dir} belongs to member {existing.member} of cluster {existing.cluster_id}, but the configuration "
            "has no [cluster] section: restore it"
        )
    raise IdentityError(
        f"{data_dir} belongs to member {existing.member} of cluster {existing.cluster_id}, but the configuration is "
        f"for member {member} of cluster {cluster_id}: give each member of each cluster its own data directory"
    )


def _generate_id() -> str:
    return entropy.token_bytes(16).hex()
