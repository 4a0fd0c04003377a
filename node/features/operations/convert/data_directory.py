"""The conversion of a stopped node: its data directory, and with it its configuration.

The new state is built beside the old one. Then the configuration is replaced, and one rename commits the rest (see
`node.runtime.data_swap`). A run that is interrupted before that rename starts again, and a later one is finished.

A member loses its log and its certificate, because this release can use neither. It keeps its converted state, and
waits for a cluster. `CONVERTED_FILE` then lets only a member with the newest state create that cluster.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.db import files
from consensus.errors import DECODE_ERRORS
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.shared_status import boot_id
from consensus.log.wal import Wal
from consensus.model.members import Membership
from consensus.model.names import StoreId
from consensus.raft import storage
from consensus.state.read.cluster import stored_membership
from consensus.system import atomic_file
from consensus.system.directories import make_directory
from node.config.loader import PATH_KEYS
from node.config.schema import Config
from node.features.operations.convert import queries
from node.features.operations.convert.config_file import Edits, OldConfig
from node.features.operations.convert.report import OLD_RELEASE, ConversionRefused, Report
from node.features.operations.convert.resources import NodeInputs
from node.features.operations.convert.state import convert_state, invalid_resources, require_convertible
from node.pki.credentials import TLS_DIRECTORY
from node.resources.keys import id_of
from node.resources.kinds import KindCatalog
from node.runtime.alarm import ALARM_FILE
from node.runtime.data_swap import PREVIOUS_DIRECTORY, finish_swap, has_unfinished_swap, swap_entries
from node.runtime.identity import CONVERTED_FILE, IDENTITY_FILE, NodeIdentity
from node.supervisor.handles import locked

LOCK_SECONDS = 2.0

_OLD_FORMATS = (1, 2)  # Of a standalone node, and of a member.
_SET_ASIDE = ("wal", "state", "snapshots", "last-confirmed", "advisories", ALARM_FILE, TLS_DIRECTORY)
_STANDALONE_LOG_START = b"This log starts at cluster version 10."
# Nodes propose these by themselves, also while they stop, and do the work again if such an entry is lost.
_DISPENSABLE_COMMANDS = (
    *("register_proposer", "add_lease_holder", "remove_lease_holder"),
    *("open_intent", "end_intents", "check_state", "save_cursor", "record_usage", "record_pulls"),
    *("record_replicated", "record_deliveries", "mark_blobs", "expire_manifests", "trim_events", "trim_usage"),
    *("assign_jobs", "finish_job", "record_layer", "record_matches"),
)


class _OldIdentity(msgspec.Struct, frozen=True):
    format: int
    cluster_id: str
    node_id: str
    store_id: str
    upload_secret: bytes
    member: str = ""


class _Command(msgspec.Struct, frozen=True):
    type: str


class _Envelope(msgspec.Struct, frozen=True):
    command: _Command


class _OldState(NamedTuple):
    path: Path | None = None
    applied: int = 0
    membership: Membership | None = None


class Plan(NamedTuple):
    """A conversion that is ready to be committed. `config` results from `edits`. `applied` is None without old data."""

    config: Config
    edits: Edits
    applied: int | None
    report: Report


def convert_node(old_config: OldConfig, kinds: KindCatalog, confirm: Callable[[Plan], None]) -> bool:
    """Convert a node, unless `confirm` raises. Return False if there is nothing to convert.

    A node without old data may still have an old configuration, as it does before a backup is restored.

    Raises:
        ConversionRefused, ConfigError, HandleUnavailable: nothing was changed.
        ConsensusError, OSError, sqlite.Error: the old data is damaged, or the disk failed.
    """
    data = old_config.data
    if not (data / IDENTITY_FILE).exists() and not has_unfinished_swap(data):
        if not old_config.has_removed_keys:
            raise ConversionRefused(f"{data} has no data. Give the node's configuration with --config")
        return _convert_only_config(old_config, confirm)

    with _locked_as_owner(data):
        finish_swap(data)
        identity = _read_identity(data)
        if identity.format not in _OLD_FORMATS:
            if not old_config.has_removed_keys:
                return False
            old_config.require_auth_mode()
            return _convert_only_config(old_config, confirm)

        old = _read_state(data)
        _require_applied_log(data, old, is_member=bool(identity.member))
        with swap_entries(data, _SET_ASIDE) as staging:
            node_inputs = NodeInputs(_read_keys(data), old_config.cluster_settings())
            report = _stage_state(old, staging, node_inputs, kinds)
            edits = old_config.edits(identity.member, old.membership)
            config = old_config.check(edits)
            _require_configured_files_stay(config)
            _stage_rest(data, staging, identity, old.applied)
            confirm(Plan(config, edits, old.applied, report))
            old_config.save(edits)
    return True


def _convert_only_config(old_config: OldConfig, confirm: Callable[[Plan], None]) -> bool:
    edits = old_config.edits(old_config.member, None)
    confirm(Plan(old_config.check(edits), edits, None, Report()))
    old_config.save(edits)
    return True


@contextmanager
def _locked_as_owner(data: Path) -> Iterator[None]:
    identity_file = data / IDENTITY_FILE
    if os.geteuid() == 0 and identity_file.exists() and identity_file.stat().st_uid != 0:
        raise ConversionRefused(
            f"the node could not use files that root creates. Run this as the user that owns {identity_file}"
        )
    with locked(data / "lock", LOCK_SECONDS):
        yield


def _read_identity(data: Path) -> _OldIdentity:
    try:
        return msgspec.json.decode((data / IDENTITY_FILE).read_bytes(), type=_OldIdentity)
    except DECODE_ERRORS as error:
        raise ConversionRefused(f"{data / IDENTITY_FILE} is corrupt ({error}). Restore it from a backup") from error


def _read_state(data: Path) -> _OldState:
    path = files.current(data / "state")
    if path is None:
        return _OldState()
    with closing(files.open_untouched(path)) as connection:
        position = queries.position(connection)
        require_convertible(position.cluster_version)
        if not queries.is_intact(connection):
            raise ConversionRefused(f"{path} is damaged. Repair the node with Meridian {OLD_RELEASE} first")
        return _OldState(path, position.applied, stored_membership(connection))


def _read_keys(data: Path) -> dict[str, bytes]:
    keys = [path.read_bytes() for path in (data / "keys").glob("*")]
    return {id_of(key): key for key in keys}


def _require_applied_log(data: Path, old: _OldState, *, is_member: bool) -> None:
    """Refuse a state that may lack acknowledged writes. Only the old release can apply the old log."""
    restart = f"Start {'the cluster' if is_member else 'the node'} with Meridian {OLD_RELEASE}, and stop it again"
    if old.membership and old.membership.uses_etcd and _may_have_lost_commits(data, old):
        problem = "the machine has restarted, and the node may not have stopped cleanly, so etcd may have newer writes"
        raise ConversionRefused(f"{problem}. {restart}")

    last_write = _last_unapplied_write(data / "wal", old.applied, is_member=is_member)
    if last_write:
        problem = f"the state has applied the log up to index {old.applied}, but entry {last_write} is a write"
        alternative = f" while no client writes. If another member has applied that entry, move {data / 'wal'} away"
        raise ConversionRefused(f"{problem}. {restart}{alternative if is_member else ''}")


def _may_have_lost_commits(data: Path, old: _OldState) -> bool:
    """Return whether a power failure may have undone commits, which the old release does not sync.

    An empty `-wal` file shows a clean stop. The file also remains after one, if a reader was the last to close it.
    """
    commits = Path(f"{old.path}-wal")
    if not commits.exists() or not commits.stat().st_size:
        return False
    return not LastConfirmedFile(data / "last-confirmed", boot_id()).is_from_this_boot()


def _last_unapplied_write(directory: Path, applied: int, *, is_member: bool) -> int:
    """Return the index of the last entry after `applied` whose loss a client could notice, or 0."""
    if not directory.exists():
        return 0

    last_write = 0
    with closing(Wal.open(directory, lock_seconds=LOCK_SECONDS)) as wal:
        position = applied
        while position < wal.last_index and (entries := wal.read(position)):
            position = entries[-1].index
            for entry in map(storage.to_entry, entries) if is_member else entries:
                is_command = not (entry.is_noop or entry.is_membership or entry.payload == _STANDALONE_LOG_START)
                if is_command and not _is_dispensable(entry.payload):
                    last_write = entry.index
    return last_write


def _is_dispensable(payload: bytes) -> bool:
    try:
        return msgspec.msgpack.decode(payload, type=_Envelope).command.type in _DISPENSABLE_COMMANDS
    except DECODE_ERRORS:
        return False


def _require_configured_files_stay(config: Config) -> None:
    """Refuse a configuration that names a file which the conversion moves, such as a certificate in `<data>/tls`."""
    moved = [config.data / name for name in _SET_ASIDE]
    for section, keys in PATH_KEYS.items():
        for key in keys:
            path = Path(getattr(getattr(config, section), key))
            if any(map(path.is_relative_to, moved)):
                raise ConversionRefused(
                    f"{section}.{key} is {path}, whose directory would move to {config.data / PREVIOUS_DIRECTORY}. "
                    "Move the file to another directory, and change that key"
                )


def _stage_state(old: _OldState, staging: Path, node_inputs: NodeInputs, kinds: KindCatalog) -> Report:
    if old.path is None:
        return Report()

    make_directory(staging / "state")
    converted = staging / "state" / "converted"
    report = convert_state(old.path, converted, node_inputs)
    problems = report.problems + invalid_resources(converted, kinds)
    if problems:
        lines = "".join(f"\n  {problem}" for problem in problems)
        raise ConversionRefused(
            f"these resources cannot be converted. Change them with Meridian {OLD_RELEASE}, and stop it again:{lines}"
        )
    files.install(staging / "state", converted)
    return report


def _stage_rest(data: Path, staging: Path, old: _OldIdentity, applied: int) -> None:
    NodeIdentity(
        cluster_id=old.cluster_id,
        node_id=old.node_id,
        store_id=StoreId(old.store_id),
        upload_secret=old.upload_secret,
        member=old.member,
    ).store(staging)

    if old.member:
        has_halted = (data / ALARM_FILE).exists()  # Its log may have left the cluster's, so any other state is newer.
        atomic_file.put(staging / CONVERTED_FILE, b"%d\n" % (0 if has_halted else applied))
    elif applied:
        with closing(Wal.open(staging / "wal")) as wal:
            wal.reset(applied + 1)
