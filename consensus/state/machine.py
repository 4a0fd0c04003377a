"""The state machine, which applies log entries to SQLite in batches of one transaction each.

The state is a deterministic function of the log. Applying an entry uses no clock, no randomness, no manifest parsing
and no row order that SQLite is free to choose. However the same entries are split into batches, they produce the same
rows, which `hash` can confirm.

Every handler validates before it writes, and a command that breaks a rule is rolled back. A result other than DONE
therefore means that nothing visible to readers has changed.

A result that reports a missing record still has a mod index. It is 0 for repositories, which are never deleted, and
for rows of `blobs`, which are deleted weeks after their last use. For other records it is the index of the current
entry, because they may have been deleted earlier.

The content of a valid command never causes an exception. An entry that this build cannot apply is never skipped: it
raises `VersionUnsupported`. That error and disk errors (`sqlite.Error`, `OSError`) stop the process that owns the
state.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from consensus.db import files
from consensus.db.backup import STEP_SECONDS, OnlineBackup
from consensus.db.check import StateChecker
from consensus.db.checkpointer import Checkpointer
from consensus.db.commit_counter import CommitCounter
from consensus.db.compiled_resources import CompiledCache
from consensus.db.files import StateMeta
from consensus.db.hash import LogHash, state_hash
from consensus.db.snapshot import VerifiedSnapshot
from consensus.errors import InvalidCommand, SnapshotRejected, VersionUnsupported
from consensus.log.port import Entry
from consensus.model.members import Membership
from consensus.state.apply import (
    blobs,
    cluster,
    drills,
    events,
    gc,
    history,
    intents,
    manifests,
    promotion,
    removal,
    replicated,
    resources,
    scans,
    sessions,
    tags,
    tombstones,
    usage,
    webhooks,
)
from consensus.state.apply.context import ApplyContext
from consensus.state.apply.enforcement import apply_within_rules
from consensus.state.apply.repositories import deletion, descriptions, rename
from consensus.state.commands.base import Command, CommandResult, Envelope, ResultStatus
from consensus.state.commands.blobs import (
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    MountBlob,
    RecordBlobs,
    RecordCopies,
    SweepBlobs,
)
from consensus.state.commands.cluster import (
    AddLeaseHolder,
    CheckState,
    RaiseClusterVersion,
    RegisterProposer,
    RemoveLeaseHolder,
)
from consensus.state.commands.codec import command_name, decode
from consensus.state.commands.drills import RecordDrill
from consensus.state.commands.events import MoveWebhookCursor, RecordDeliveries, SaveCursor, TrimEvents
from consensus.state.commands.images import (
    DeleteImage,
    PromoteImages,
    PurgeImages,
    RecordPulls,
    RecordReplicated,
    RemoveImages,
    RestoreImages,
)
from consensus.state.commands.intents import EndIntents, OpenIntent, RecordFirstBlob, RecordPendingBlobs
from consensus.state.commands.manifests import (
    BlockImage,
    DeleteManifest,
    DeleteTag,
    ExpireManifests,
    MoveTags,
    PutCopiedManifest,
    PutManifest,
    PutStagedManifest,
    StageContent,
)
from consensus.state.commands.repositories import (
    DeleteRepository,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
)
from consensus.state.commands.resources import WriteResources
from consensus.state.commands.scans import AssignJobs, FinishJob, RecordMatches, RecordNotices
from consensus.state.commands.usage import RecordUsage, TrimUsage
from consensus.state.read.cluster import stored_membership
from consensus.state.read.queries import RESOURCES_MOD_INDEX
from consensus.state.read.rules import history_usage
from consensus.system import clock
from consensus.version import MAX_CLUSTER_VERSION, RELEASE

HISTORY_USAGE_SECONDS = 1.0
MAX_TIME_STEP_MS = 60_000  # Limit per command, so that one wrong clock cannot advance log time and expire everything.

# The handler of every command except `RegisterProposer`, which has no session yet.
HANDLERS: dict[type[Command], Callable[[ApplyContext, Any], CommandResult]] = {
    RecordBlobs: blobs.record_blobs,
    RecordCopies: blobs.record_copies,
    MountBlob: blobs.mount_blob,
    DeleteBlob: blobs.delete_blob,
    OpenIntent: intents.open_intent,
    RecordFirstBlob: intents.record_first_blob,
    EndIntents: intents.end_intents,
    RecordPendingBlobs: intents.record_pending_blobs,
    StageContent: manifests.stage,
    PutManifest: manifests.put_manifest,
    PutCopiedManifest: replicated.put_copied_manifest,
    PutStagedManifest: manifests.put_staged_manifest,
    DeleteManifest: manifests.delete_manifest,
    DeleteTag: tags.delete_tag,
    MoveTags: history.move_tags,
    BlockImage: history.block_image,
    DeleteImage: removal.delete_image,
    RemoveImages: removal.remove_images,
    RestoreImages: history.restore_images,
    PurgeImages: removal.purge_images,
    RecordPulls: removal.record_pulls,
    PromoteImages: promotion.promote_images,
    RenameRepository: rename.rename_repository,
    DeleteRepository: deletion.delete_repository,
    RestoreRepository: deletion.restore_repository,
    DescribeRepository: descriptions.describe_repository,
    ExpireManifests: history.expire_manifests,
    TrimEvents: history.trim_events,
    SaveCursor: history.save_cursor,
    RecordDeliveries: webhooks.record_deliveries,
    MoveWebhookCursor: webhooks.move_cursor,
    RecordReplicated: replicated.record_replicated,
    AssignJobs: scans.assign_jobs,
    FinishJob: scans.finish_job,
    RecordMatches: scans.record_matches,
    RecordNotices: scans.record_notices,
    RecordUsage: usage.record_usage,
    TrimUsage: usage.trim_usage,
    WriteResources: resources.write_resources,
    RecordDrill: drills.record_drill,
    MarkBlobs: gc.mark_blobs,
    SweepBlobs: gc.sweep_blobs,
    DropBlobLocations: gc.drop_blob_locations,
    AddLeaseHolder: cluster.add_lease_holder,
    RemoveLeaseHolder: cluster.remove_lease_holder,
    RaiseClusterVersion: cluster.raise_cluster_version,
    CheckState: cluster.check_state,
}


class ApplyCost(NamedTuple):
    """The cost to this member of applying one command of a share. It is a measurement, and not part of the state."""

    share: str
    cpu_seconds: float
    events: int
    changed_resources: bool
    is_costly: bool = True


class StateMachine:
    """The only writer of the state database. Use it from one thread at a time.

    `costs` describes the commands with a share in the last call of `apply`.
    """

    def __init__(self, directory: Path, cluster_id: str, path: Path, commit_counter: CommitCounter) -> None:
        self._commit_counter = commit_counter
        self._directory = directory
        self._cluster_id = cluster_id
        self._backup: OnlineBackup | None = None
        self._checker = StateChecker(directory)
        self._meta: StateMeta
        self.costs: list[ApplyCost] = []
        self._history = history_usage.HistoryUsage()
        self._history_read_at = -math.inf
        self._events_since_read = 0
        self._open_generation(path)

    @classmethod
    def open(cls, directory: Path, cluster_id: str, commit_counter: CommitCounter | None = None) -> StateMachine:
        """Open the state in `directory`, creating an empty one if none exists.

        `commit_counter` lets readers detect changes without querying SQLite.

        Raises:
            StateRejected: the state belongs to another cluster or has an unsupported version, or CURRENT is unusable.
            sqlite.Error, OSError: a disk operation failed.
        """
        commit_counter = commit_counter or CommitCounter()
        with commit_counter.changing():  # This may be a different database from the one that readers last saw.
            path = files.current(directory)
            if path is None:
                path = files.create(directory, cluster_id)
            else:
                files.recover(directory)
            return cls(directory, cluster_id, path, commit_counter)

    @property
    def applied(self) -> int:
        """The index of the last entry that was applied and committed, or 0 before the first."""
        return self._meta.applied

    @property
    def cluster_version(self) -> int:
        """The cluster version as of the last applied entry."""
        return self._meta.cluster_version

    @property
    def directory(self) -> Path:
        """The directory that holds the database."""
        return self._directory

    @property
    def generation(self) -> int:
        """The generation number of the database being written. Readers of any other generation see stale data."""
        return self._generation

    @property
    def size_bytes(self) -> int:
        """The approximate disk space that a copy of the database needs."""
        (pages,) = self._connection.execute("PRAGMA page_count").fetchone()
        (page_bytes,) = self._connection.execute("PRAGMA page_size").fetchone()
        return int(pages * page_bytes)

    def apply(self, entries: Sequence[Entry]) -> list[CommandResult]:
        """Apply entries in one transaction and return their results in order.

        A `CheckState` command ends the transaction, and the entries after it are applied in another one.

        Raises:
            ValueError: the indexes do not increase, or are not all greater than `applied`.
            VersionUnsupported: this build cannot apply one of the entries. Only those before it were applied.
            sqlite.Error: a disk operation failed. No entry of the transaction was applied.
        """
        results: list[CommandResult] = []
        self.costs = []
        while len(results) < len(entries):
            self._checkpointer.step()
            ctx = ApplyContext(self._connection, self._meta, self._compiled)
            with self._transaction():
                applied, unsupported = self._apply_all(ctx, entries[len(results) :])
                meta = files.read_meta(self._connection)
            self._meta = meta
            if unsupported:
                raise unsupported
            if ctx.checks_state:
                self._checker.start(meta.applied)
            results += applied
        return results

    def compact_tombstones(self, upto: int) -> bool:
        """Delete the oldest tombstones at or below `upto`, an index that every reader has passed.

        One call takes a few milliseconds. Returns True if more may remain, in which case the caller should let other
        work run and then call again.

        Raises:
            sqlite.Error: a disk operation failed.
        """
        with self._transaction():
            return tombstones.compact(self._connection, upto)

    def lease_holders(self) -> tuple[str, ...]:
        """Return the lease roster: the members that may be granted a read lease, sorted by name."""
        return tuple(name for (name,) in self._connection.execute("SELECT name FROM lease_holders ORDER BY name"))

    def lease_holders_mod_index(self) -> int:
        """Return the log index of the last change to the lease roster, or 0 if no member was ever added."""
        return self._meta.lease_holders_mod_index

    def resources_mod_index(self) -> int:
        """Return the log index of the last change to a resource of any kind, or 0 if there has been none."""
        (mod_index,) = self._connection.execute(RESOURCES_MOD_INDEX).fetchone()
        return int(mod_index)

    def membership(self) -> Membership | None:
        """Return the membership as of the last applied entry, or None if none has been recorded."""
        return stored_membership(self._connection)

    def last_event_ms(self) -> int:
        """Return the Unix time in milliseconds of the newest event, or 0 if there has been none."""
        return events.last_event(ApplyContext(self._connection, self._meta)).time_ms

    def read_history_usage(self) -> history_usage.HistoryUsage:
        """Return the shares' use of the event history.

        It is read again after HISTORY_USAGE_SECONDS, after a change to the policy, or once 1% of the table is new.
        """
        policy = history_usage.read_policy(self._connection)
        now = clock.monotonic()
        is_old = now - self._history_read_at > HISTORY_USAGE_SECONDS
        if is_old or policy != self._history.policy or 100 * self._events_since_read > policy.max_events:
            self._history = history_usage.read_usage(self._connection, policy, clock.cluster_ms())
            self._history_read_at = now
            self._events_since_read = 0
        return self._history

    def checkpoint(self) -> int:
        """Make everything applied so far durable, and return the index up to which the log may be trimmed.

        Raises:
            sqlite.Error: a disk operation failed.
        """
        # A commit with synchronous = FULL fsyncs SQLite's WAL, including all earlier commits, even while readers are
        # active. The checkpoint that follows moves what it can into the database, and truncates the WAL unless a reader
        # blocks that.
        self._connection.execute("PRAGMA synchronous = FULL")
        try:
            self._connection.execute("UPDATE meta SET applied = applied")
        finally:
            self._connection.execute("PRAGMA synchronous = NORMAL")

        self._connection.execute("PRAGMA busy_timeout = 0")
        try:
            self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        finally:
            self._connection.execute("PRAGMA busy_timeout = 5000")
        return self.applied

    def start_backup(self, target: Path, *, step_seconds: float = STEP_SECONDS) -> OnlineBackup:
        """Start an online backup into a new file.

        The caller runs its steps in the state's thread, between batches. Only one backup runs at a time: this method,
        `install` and `close` all abandon a backup in progress.

        Raises:
            sqlite.Error: a disk operation failed.
        """
        self._abandon_backup()
        self._backup = OnlineBackup(self._connection, target, step_seconds)
        return self._backup

    def install(self, snapshot: VerifiedSnapshot) -> None:
        """Replace the state with a snapshot, consuming the snapshot's file.

        The file is fsynced, which can take a while, and the new state is durable on return. Readers switch to it
        automatically.

        Raises:
            SnapshotRejected: the snapshot is not ahead of `applied`. Nothing has changed.
            OSError, sqlite.Error, StateRejected: installation failed. Either the old or the new state is current and
                intact, and the process must restart.
        """
        if snapshot.metadata.applied <= self.applied:
            raise SnapshotRejected(
                f"cannot install a snapshot at entry {snapshot.metadata.applied}: "
                f"the state is already at entry {self.applied}"
            )

        self._abandon_backup()
        with self._commit_counter.changing():
            path = files.install(self._directory, snapshot.path)
        self._checkpointer.close()
        self._connection.close()
        self._open_generation(path)
        files.remove_others(self._directory)

    def hash(self) -> str:
        """Return the hex SHA-256 of all replicated rows.

        States at the same index have the same hash. The time taken is proportional to the size of the state.
        """
        return state_hash(self._connection)

    def close(self) -> None:
        """Abandon any backup and close the database. Calling this again has no effect."""
        self._abandon_backup()
        self._checker.stop()
        self._checkpointer.close()
        self._connection.close()

    def _open_generation(self, path: Path) -> None:
        self._connection = files.open_writer(path, self._cluster_id)
        # Each addition runs in a savepoint, whose journal would otherwise spill into a temporary file.
        self._connection.execute("PRAGMA temp_store = MEMORY")
        self._checker.reset()
        self._compiled = CompiledCache()
        self._generation = files.generation_number(path)
        self._checkpointer = Checkpointer(self._connection, partial(files.open_writer, path, self._cluster_id))
        self._meta = files.read_meta(self._connection)  # Safe to cache, because there is no other writer.

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            with self._commit_counter.changing():
                self._connection.execute("COMMIT")
        except BaseException:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self._compiled = CompiledCache()
            raise

    def _abandon_backup(self) -> None:
        if self._backup is not None:
            self._backup.abandon()
            self._backup = None

    def _apply_all(
        self, ctx: ApplyContext, entries: Sequence[Entry]
    ) -> tuple[list[CommandResult], VersionUnsupported | None]:
        """Apply entries up to a `CheckState`, or up to one that this build does not support, and return its error."""
        log_hash = LogHash(self._connection)
        results = []
        index = self._meta.applied
        unsupported = None
        for entry in entries:
            if entry.index <= index:
                raise ValueError(f"entry {entry.index} is out of order: its index must be greater than {index}")
            try:
                envelope = None if entry.is_noop or entry.is_membership else _decode_entry(entry, ctx.cluster_version)
            except VersionUnsupported as error:
                unsupported = error
                break
            index = ctx.index = entry.index
            if entry.is_membership:
                results.append(cluster.apply_membership(ctx, entry.payload))
            elif envelope:
                results.append(self._apply_and_measure(ctx, envelope))
            else:
                results.append(CommandResult(ResultStatus.DONE, index))
            log_hash.add(index, entry.payload, is_membership=entry.is_membership)
            if ctx.checks_state:
                break

        log_hash.store()
        self._connection.execute(
            "UPDATE meta SET applied = ?, log_time_ms = ?, catalog_mod_index = ?, lease_holders_mod_index = ?",
            (index, ctx.now_ms, ctx.catalog_mod_index, ctx.lease_holders_mod_index),
        )
        return results, unsupported

    def _apply_and_measure(self, ctx: ApplyContext, envelope: Envelope[Command]) -> CommandResult:
        command = envelope.command
        cursor = events.last_event(ctx).cursor
        ctx.changes_bytes = 0
        started_at = clock.thread_cpu_seconds()
        result = _apply_envelope(ctx, envelope)

        event_count = events.last_event(ctx).cursor - cursor
        changed_resources = isinstance(command, WriteResources | BlockImage) and event_count > 0
        if changed_resources:
            ctx.rules()  # Otherwise the next push would be charged for compiling them.
        if isinstance(command, AssignJobs) and envelope.actor.share:
            event_count += len(command.jobs)  # The registry itself records their events later.
        event_count += ctx.changes_bytes // history_usage.BYTES_PER_EVENT
        if event_count:
            events.add_events(ctx, event_count)
            self._events_since_read += event_count

        if envelope.actor.share:
            cpu_seconds = clock.thread_cpu_seconds() - started_at
            is_costly = not envelope.actor.cheap_only
            self.costs.append(ApplyCost(envelope.actor.share, cpu_seconds, event_count, changed_resources, is_costly))
        return result


def _decode_entry(entry: Entry, cluster_version: int) -> Envelope[Command]:
    try:
        envelope = decode(entry.payload)
    except InvalidCommand as error:
        raise VersionUnsupported(
            f"Meridian {RELEASE} cannot decode log entry {entry.index} ({error}), and has stopped applying the log: "
            "install the release that the other members run"
        ) from error

    command = envelope.command
    if isinstance(command, RaiseClusterVersion) and command.version > MAX_CLUSTER_VERSION:
        raise files.unsupported_cluster_version(command.version)
    if command.since > cluster_version:  # Members of the previous release stop here as well.
        raise VersionUnsupported(
            f"log entry {entry.index} is a {command_name(command)} command, which cluster version {cluster_version} "
            "does not allow; this node has stopped applying the log"
        )
    return envelope


def _apply_envelope(ctx: ApplyContext, envelope: Envelope[Command]) -> CommandResult:
    log_time_ms = envelope.time_ms
    command = envelope.command
    if ctx.now_ms:
        log_time_ms = max(ctx.now_ms, min(log_time_ms, ctx.now_ms + MAX_TIME_STEP_MS))

    ctx.now_ms = log_time_ms
    ctx.proposed_ms = envelope.time_ms
    ctx.actor = envelope.actor
    ctx.region = envelope.region
    if isinstance(command, RegisterProposer):
        return sessions.register(ctx.connection, ctx.index, ctx.now_ms, command.name)

    result = sessions.check_request(ctx.connection, ctx.index, ctx.now_ms, envelope)
    if result is None:
        result = apply_within_rules(ctx, HANDLERS[type(command)], command)
        sessions.store_result(ctx.connection, envelope, result)
    return result
