"""Checks the responses that clients get against the history of their requests.

The checker knows nothing of intents, pending records or fences. From the log it takes only the indexes of deletions,
because a deletion whose request has failed can still take effect at any later time.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

from chaos.simulation.checker import InvariantViolation
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.base import Command, CommandResult, ResultStatus
from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.images import PurgeImages

FOUND = "acknowledged blobs are found"
STORED = "acknowledged blobs are stored"
STAYS_DELETED = "deleted blobs stay deleted"
COMPLETE = "acknowledged manifests have their blobs"
INTENTS_END = "intents end after faults end"


class BlobKey(NamedTuple):
    """A blob in a repository."""

    repository: RepositoryName
    digest: Digest

    def __str__(self) -> str:
        return f"{self.repository}@{self.digest.hex[:6]}"


@dataclass(slots=True)
class Addition:
    """An upload, or a mount from `source`. If it has failed, it can still take effect at any later time.

    `stable_index` is the stable index at its start. Deletions up to that index precede it, and others may follow it.
    `answered_at` is the time of the response that acknowledged or declined it.
    """

    member: str
    member_id: str
    stable_index: int
    source: RepositoryName | None = None
    acknowledged_at: float = math.inf
    answered_at: float = math.inf


class BlobChecker:
    """The history of one run. Times are simulated seconds. The checks raise InvariantViolation."""

    def __init__(self, is_stored: Callable[[Digest], bool]) -> None:
        self.additions: dict[BlobKey, list[Addition]] = defaultdict(list)
        self._is_stored = is_stored
        self._removed_members: set[str] = set()
        self._deleted_index: dict[BlobKey, int] = {}
        self._deletions: dict[BlobKey, list[tuple[float, float]]] = defaultdict(list)

    def on_result(self, command: Command, result: CommandResult) -> None:
        """Record an entry of the log if it deletes blobs."""
        if result.status is ResultStatus.DONE and isinstance(command, DeleteBlob | PurgeImages):
            for digest in command.blobs if isinstance(command, PurgeImages) else (command.digest,):
                self._deleted_index[BlobKey(command.repository, digest)] = result.index

    def on_deleted(self, key: BlobKey, started_at: float, acknowledged_at: float) -> None:
        """Record an acknowledged deletion or purge."""
        self._deletions[key].append((started_at, acknowledged_at))

    def on_deletion_missed(self, key: BlobKey, started_at: float, answered_at: float) -> None:
        """Record a deletion that did not find its blob, which also tells the client that the blob is gone.

        A mount is exempt, because it can succeed when it is repeated if its source lacked the blob at first. So is the
        blob of a removed member, which that member still reports until its lease expires.
        """
        additions = self.additions[key]
        if not any(addition.source or addition.member_id in self._removed_members for addition in additions):
            self.on_deleted(key, started_at, answered_at)

    def on_member_removed(self, member_id: str) -> None:
        """Record the removal of a member, which may take the blobs that it has acknowledged with it."""
        self._removed_members.add(member_id)

    def was_ever_deleted(self, key: BlobKey) -> bool:
        """Return whether the log has a deletion of the blob."""
        return key in self._deleted_index

    def check_missing(self, key: BlobKey, started_at: float, unreachable: Collection[str] = ()) -> None:
        """Check a request that did not find a blob. It may miss the blobs of the `unreachable` members."""
        for addition in self._lasting_additions(key):
            if addition.acknowledged_at < started_at and addition.member not in unreachable:
                detail = f"{addition.member} acknowledged {key} at {addition.acknowledged_at:.3f}"
                raise InvariantViolation(FOUND, f"{detail}, but a request from {started_at:.3f} missed it")

    def check_found(self, key: BlobKey, started_at: float) -> None:
        """Check a request that found a blob."""
        newest = max((addition.answered_at for addition in self.additions[key]), default=-math.inf)
        for deletion_started_at, deleted_at in self._deletions[key]:
            if newest < deletion_started_at and deleted_at < started_at:
                detail = f"{key} was deleted at {deleted_at:.3f}, but a request from {started_at:.3f} found it"
                raise InvariantViolation(STAYS_DELETED, detail)
        self.check_stored(key)

    def check_stored(self, key: BlobKey) -> None:
        """Check that a store has the blob if its upload has been acknowledged."""
        is_uploaded = any(addition.source is None for addition in self._lasting_additions(key))
        if is_uploaded and not self._is_stored(key.digest):
            raise InvariantViolation(STORED, f"no store has {key}")

    def check_reference(self, key: BlobKey, *, is_linked: bool) -> None:
        """Check a blob of an acknowledged manifest.

        With or without intents, an upload that fails because its blob was erased meanwhile leaves a link without data.
        """
        if not is_linked:
            raise InvariantViolation(COMPLETE, f"{key} is not linked")
        has_unacknowledged_upload = any(
            addition.source is None and addition.acknowledged_at == math.inf
            for other, additions in self.additions.items()
            if other.digest == key.digest
            for addition in additions
        )
        if not (self._is_stored(key.digest) or has_unacknowledged_upload):
            raise InvariantViolation(COMPLETE, f"no store has {key}")

    def _lasting_additions(self, key: BlobKey) -> list[Addition]:
        """Return the acknowledged additions of a blob that nothing may have undone."""
        return [
            addition
            for addition in self.additions[key]
            if addition.acknowledged_at < math.inf
            and addition.member_id not in self._removed_members
            and self._deleted_index.get(key, 0) <= addition.stable_index
            and not (addition.source and self._has_lost_source(key, addition.member_id))
        ]

    def _has_lost_source(self, key: BlobKey, member_id: str) -> bool:
        """Return whether the blob was deleted from the source of one of a member's mounts, which can undo it."""
        return any(
            self._deleted_index.get(BlobKey(mount.source, key.digest), 0) > mount.stable_index
            for mount in self.additions[key]
            if mount.source and mount.member_id == member_id
        )
