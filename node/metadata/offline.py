"""Changes to the log and the state of a stopped node: starting a new cluster from its data, and rejoining.

The caller must hold the lock of the data directory. Blobs and secret keys are not touched, and the old log and state
are kept (see `node.runtime.data_swap`).
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from msgspec.structs import replace

from consensus.db import files
from consensus.errors import LogError
from consensus.log.port import Entry
from consensus.log.wal import Wal
from consensus.model.members import Member, Membership
from consensus.raft.identity import Fingerprint, load_identity
from consensus.raft.storage import RaftStorage, to_entry
from consensus.state.machine import StateMachine
from consensus.system import atomic_file, clock, entropy, sqlite
from consensus.system.directories import make_directory, remove_file
from node.config.schema import Config
from node.metadata.engines import configured_member, initial_etcd_target
from node.runtime.alarm import ALARM_FILE
from node.runtime.data_swap import swap_entries
from node.runtime.identity import ADOPT_STORE_FILE, CONVERTED_FILE, STORE_REFUSAL_FILE, NodeIdentity

_HISTORY = ("wal", "state", "snapshots", "last-confirmed", ALARM_FILE, CONVERTED_FILE)


@contextmanager
def new_cluster(config: Config, identity: NodeIdentity) -> Iterator[tuple[Path, StateMachine]]:
    """Make this node the only member of a new cluster, which starts with all of the node's data.

    `identity` is the node's current identity, as a standalone node or as a member. `config.cluster.members` must have
    the node's addresses. Every entry in the log is applied, because an entry that is not known to be committed may
    have been acknowledged. All former members are recorded as removed, and the others' certificates as revoked.

    The block gets a directory for further files to put into the data directory, and the new state. Nothing changes
    unless the block succeeds.

    Raises:
        ConsensusError, OSError, sqlite.Error: the old data cannot be read, or the new data cannot be written.
    """
    files.check_version(config.data / "state")
    with swap_entries(config.data, _HISTORY) as staging:
        _copy_state(config.data / "state", staging / "state")
        with closing(StateMachine.open(staging / "state", identity.cluster_id)) as state:
            _apply_log(config.data / "wal", state, is_raft=bool(identity.member))

            member_id = load_identity(staging / "wal").id
            founder = replace(configured_member(config, member_id), voter=True)
            old = state.membership() or Membership(identity.cluster_id, 0, ())
            membership = replace(_first_membership(old, founder, identity), etcd=initial_etcd_target(config))
            if not identity.member:
                replace(identity, member=config.node.name).store(staging)
            yield staging, state

            # Every log starts with the same entry 1, so the history must begin after it. Members then get a snapshot.
            state.apply([Entry(state.applied + 2, membership.encode(), is_membership=True)])
            _start_log(staging / "wal", state.checkpoint())


def rejoin(config: Config) -> None:
    """Set the log and the state aside, so that the node replaces its own member when it starts.

    Raises:
        OSError: a disk operation failed.
    """
    with swap_entries(config.data, _HISTORY) as staging:
        # The store moves with the node, even if its old log was that of a cluster which was created by mistake.
        was_in_use = (config.data / "state").exists() and not (config.data / STORE_REFUSAL_FILE).exists()
        if was_in_use:
            atomic_file.put(staging / ADOPT_STORE_FILE, b"")


def clear_alarm(config: Config) -> None:
    """Remove the alarm, and accept the log as the original. Raises OSError on failure."""
    Fingerprint(config.data / "wal").renew({})
    remove_file(config.data / ALARM_FILE)


def copy_history(source: Path, target: Path, identity: NodeIdentity) -> str:
    """Copy a member's state from `source` to `target`, and apply the rest of its log. This needs no lock.

    The state alone can lack acknowledged writes after a power loss. Returns the reason if the log is unusable, or "".

    Raises:
        ConsensusError, OSError, sqlite.Error: the state cannot be copied.
    """
    files.check_version(source / "state")
    _copy_state(source / "state", target / "state")
    with closing(StateMachine.open(target / "state", identity.cluster_id)) as state:
        try:
            shutil.copytree(source / "wal", target / "wal")
            _apply_log(target / "wal", state, is_raft=True)
        except (LogError, OSError) as error:
            return str(error)
    return ""


def _copy_state(source: Path, target: Path) -> None:
    path = files.current(source)
    if path is None:
        return

    make_directory(target)
    with closing(files.open_reader(path)) as old, closing(sqlite.connect(target / "copy")) as new:
        sqlite.copy(old, new)
    files.install(target, target / "copy")


def _apply_log(directory: Path, state: StateMachine, *, is_raft: bool) -> None:
    if not directory.exists():
        return

    with closing(Wal.open(directory)) as wal:
        while entries := wal.read(state.applied):
            state.apply([to_entry(entry) for entry in entries] if is_raft else entries)


def _first_membership(membership: Membership, founder: Member, identity: NodeIdentity) -> Membership:
    now_ms = clock.wall_ms()
    cluster_id = entropy.token_bytes(16).hex() if identity.member else identity.cluster_id
    if cluster_id != membership.cluster_id:
        membership = replace(membership, original_id=membership.original_id or membership.cluster_id)
    for member in membership.members:
        membership = membership.without(member.name, revoke_ms=0 if member.name == founder.name else now_ms)
    return replace(membership.with_member(founder), cluster_id=cluster_id, terms=(), time_ms=now_ms, actor="operator")


def _start_log(directory: Path, applied: int) -> None:
    storage = RaftStorage.open(directory, 0)
    with closing(storage.wal):
        storage.setCurrentTerm(1, None)
        storage.set_snapshot_base((applied, 1))
        storage.apply_snapshot(applied, 1)
