"""Makes the copies that `plan_copies` asks for, and records them in the log."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

from consensus.model.names import StoreId
from consensus.state.commands.blobs import BlobCopy
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS
from consensus.system.tasks import run_all
from consensus.system.turns import in_turns
from node.cluster.copy_records import CopyRecorder
from node.cluster.keeping import blob_sizes, request_copies
from node.features.placement.copies.metrics import COPY_TIMEOUTS
from node.features.placement.copies.queries import load_blobs
from node.management.controllers import ControllerContext
from replication.copies.messages import CopyPriority, KeepRequest, KeepResponse
from replication.copies.targets import is_left_to_push
from replication.placement.planner import Blob, ClusterMember, Layout, plan_copies

BATCH_SIZE = 256  # The number of blobs in one request to a member.
STEP_SIZE = 8 * BATCH_SIZE  # The number of blobs that are handled in one step, whose requests are concurrent.
MAX_UNRECORDED = 2 * STEP_SIZE  # No step starts while the records of this many copies are on their way to the log.
REQUEUE_SECONDS = 2.0  # In a step of several requests, a member is asked to fetch a blob only this often.
MAX_POLL_SECONDS = 2.0  # The longest interval between two requests about the same blob.
STALL_SECONDS = 30.0  # Other members are preferred to one that has received nothing for this long.
GIVE_UP_SECONDS = 120.0  # A blob is then left to the next scan, although its transfer continues.


class _Pending(NamedTuple):
    """The monotonic times at which a blob was queued, and at which it is examined next.

    `project` is "" for the older blobs that a scan has found, which together take one turn. The member `target` was
    last asked to fetch the blob at `queued_at`.
    """

    added_at: float
    due_at: float
    project: str = ""
    target: str = ""
    queued_at: float = 0.0


class _Progress(NamedTuple):
    """The number of bytes that a member has reported as received since the monotonic time `since`."""

    received_bytes: int
    since: float


class Copier:
    """The blobs that may need a copy. `has_skipped` is set when one is dropped although it still needs a copy."""

    def __init__(self, context: ControllerContext, recorder: CopyRecorder) -> None:
        self._context = context
        self._recorder = recorder
        self._read_index = 0  # An index that had been applied before the current step asked any member.
        self.pending: dict[int, _Pending] = {}  # By row id.
        self.has_skipped = False
        self._progress: dict[str, _Progress] = {}  # By member.
        self._stalled_at: dict[str, float] = {}

    @property
    def older_blobs(self) -> int:
        """The number of pending blobs that came from `add`."""
        return sum(not pending.project for pending in self.pending.values())

    def add(self, ids: Sequence[int]) -> None:
        """Queue blobs that a scan has found, by their row ids."""
        now = clock.monotonic()
        self.pending |= dict.fromkeys(ids, _Pending(added_at=now, due_at=now))

    def add_changed(self, projects: Mapping[int, str], max_pending: int) -> None:
        """Queue blobs, given their projects by row id. The largest projects' blobs beyond `max_pending` are skipped."""
        now = clock.monotonic()
        self.pending |= {blob_id: _Pending(now, now, project) for blob_id, project in projects.items()}
        for blob_id in self._in_turns(self.pending)[max_pending:]:
            del self.pending[blob_id]
            self.has_skipped = True

    def _in_turns(self, ids: Iterable[int]) -> list[int]:
        return in_turns(ids, lambda blob_id: self.pending[blob_id].project)

    async def step(self, layout: Layout) -> None:
        """Request the next copy of each blob that is due, and record the copies that are complete."""
        if not self.pending or len(self._recorder.unrecorded) >= MAX_UNRECORDED:
            return
        now = clock.monotonic()
        due = self._take_due(now)
        # A record that is applied during the read may be missing from its result.
        unrecorded = set(self._recorder.unrecorded)
        may_be_waiting = {
            blob_id for blob_id, pending in due.items() if pending.project and now < pending.added_at + HOLD_SECONDS
        }

        def read(txn: ReadTxn) -> tuple[int, list[Blob], set[int]]:
            blobs = load_blobs(txn, list(due), layout.may_need_copy)
            new = [blob for blob in blobs if blob.id in may_be_waiting and is_left_to_push(layout, blob)]
            return txn.applied, blobs, {blob.id for blob in new if not txn.manifests_referencing(blob.digest, 1)}

        self._read_index, blobs, left_to_push = await self._context.read_local(read)

        batches = defaultdict[tuple[ClusterMember, bool], list[Blob]](list)  # By member, and whether it fetches.
        unreadable: list[Blob] = []
        plan = cache(partial(plan_copies, layout))
        turns = {blob_id: turn for turn, blob_id in enumerate(due)}
        for blob in sorted(blobs, key=lambda blob: turns[blob.id]):
            targets = plan(blob.stores, blob.repositories).targets
            pending = due[blob.id]

            if blob.digest in unrecorded:
                self.pending[blob.id] = pending
            elif not layout.is_readable(blob.stores):
                if targets or layout.is_lost(blob.stores):
                    unreadable.append(blob)
            elif targets and blob.id in left_to_push:  # Its manifest queues it again.
                self.pending[blob.id] = pending._replace(due_at=pending.added_at + HOLD_SECONDS)
            elif targets and now - pending.added_at > GIVE_UP_SECONDS:
                self.has_skipped = True
                COPY_TIMEOUTS.inc()
            elif targets:
                target = min(targets, key=lambda target: self._stalled_at.get(target.name, 0.0))
                is_queued = pending.target == target.name and now - pending.queued_at < REQUEUE_SECONDS
                fetch = not is_queued or len(due) <= BATCH_SIZE  # The member may not have known a new blob yet.
                batches[target, fetch].append(blob)
                self.pending[blob.id] = pending._replace(
                    due_at=now + min(MAX_POLL_SECONDS, (now - pending.added_at) / 8),
                    target=target.name,
                    queued_at=now if fetch else pending.queued_at,
                )

        await run_all(self._request(member, batch, fetch=fetch) for (member, fetch), batch in batches.items())
        await self._record_cached_copies(layout, unreadable)
        if not self.pending:
            self._progress.clear()

    def _take_due(self, now: float) -> dict[int, _Pending]:
        due_ids = [blob_id for blob_id, pending in self.pending.items() if pending.due_at <= now]
        due_ids.sort(key=lambda blob_id: (self.pending[blob_id].due_at, blob_id))
        return {blob_id: self.pending.pop(blob_id) for blob_id in self._in_turns(due_ids)[:STEP_SIZE]}

    async def _record_cached_copies(self, layout: Layout, unreadable: list[Blob]) -> None:
        """Record a cached copy of each blob, which may be all that is left of it. It is then never evicted."""
        for member in layout.available:
            if unreadable:
                unreadable = await self._request(member, unreadable, fetch=False)
        if unreadable:
            self.has_skipped = True

    async def _request(self, member: ClusterMember, batch: list[Blob], *, fetch: bool) -> list[Blob]:
        """Ask a member about the blobs, queue the records of those that it has confirmed, and return the others."""
        priority: CopyPriority = "background" if fetch else "none"
        parts = (blob_sizes(batch[start : start + BATCH_SIZE]) for start in range(0, len(batch), BATCH_SIZE))
        cluster = self._context.cluster
        results = await run_all(request_copies(cluster, member, KeepRequest(part, priority)) for part in parts)
        replies = [reply for reply in results if isinstance(reply, KeepResponse)]  # A failure is a lack of progress.
        stored = {digest for reply in replies for digest in reply.stored}
        if fetch or stored:
            received_bytes = sum(reply.received_bytes for reply in replies)
            self._track_progress(member.name, received_bytes, has_stored=bool(stored))

        unconfirmed = []
        for blob in batch:
            if str(blob.digest) in stored:
                self._recorder.add([BlobCopy(blob.digest, StoreId(member.store), self._read_index)])
            else:
                unconfirmed.append(blob)
        return unconfirmed

    def _track_progress(self, member: str, received_bytes: int, *, has_stored: bool) -> None:
        now = clock.monotonic()
        previous = self._progress.get(member)
        if has_stored:
            self._stalled_at.pop(member, None)
        if has_stored or previous is None or received_bytes != previous.received_bytes:
            self._progress[member] = _Progress(received_bytes, since=now)
        elif now - previous.since > STALL_SECONDS:
            self._stalled_at[member] = now
            del self._progress[member]
